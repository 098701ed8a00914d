package collect_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func isUnavailableForFile(err error, path string) bool {
	return fault.Is(err, fault.Unavailable) && strings.Contains(err.Error(), filepath.Base(path))
}

func TestExportStopsAtDamagedPack(t *testing.T) {
	t.Parallel()
	for name, damage := range packDamages() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, r := newArchiveFixture(t, nil), &receiver{}
			numberedRun(150).send(t, a.Aggregator, 0, 150)
			a.archive(t, 0)

			path := a.files(t, ".parquet")[0]
			whole := must.Get(os.ReadFile(path))
			if err := damage(path, whole); err != nil {
				t.Fatal(err)
			}

			exporter := must.Get(a.NewExporter("siem", r.send))
			for range 2 {
				if err := exporter.Pass(t.Context()); !isUnavailableForFile(err, path) {
					t.Fatalf("export sent %d records with error %v, want Unavailable with the damaged pack's name",
						len(r.taken), err)
				}
			}

			if err := os.WriteFile(path, whole, 0o600); err != nil {
				t.Fatal(err)
			}
			if err := exporter.Pass(t.Context()); err != nil || !slices.Equal(r.paths("n1"), numbers(0, 150)) {
				t.Errorf("export after the pack was restored: paths %v, error %v; want 0 to 149", r.paths("n1"), err)
			}

			// Without a backup, the error advises removing the file and restarting. Check that this advice works.
			r = &receiver{}
			if err := damage(path, whole); err != nil {
				t.Fatal(err)
			}
			if err := must.Get(a.NewExporter("other", r.send)).Pass(t.Context()); !isUnavailableForFile(err, path) {
				t.Fatalf("export with the damaged pack: got error %v, want Unavailable with the pack's name", err)
			}

			if err := os.RemoveAll(path); err != nil {
				t.Fatal(err)
			}
			a.reopen(t)
			err := must.Get(a.NewExporter("other", r.send)).Pass(t.Context())
			if err != nil || !slices.Contains(r.paths("n1"), "149") {
				t.Errorf("export after the pack was removed: paths %v, error %v; want it to reach record 149", r.paths("n1"), err)
			}
		})
	}
}

func TestReadStoreReportsDamagedPackAtEnd(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"cut short", "one block"} { // a missing pack is not tested, because nothing records that it existed
		a := newArchiveFixture(t, nil)
		numberedRun(150).send(t, a.Aggregator, 0, 150)
		a.archive(t, 0)
		a.Close()

		path := a.files(t, ".parquet")[0]
		if err := packDamages()[name](path, must.Get(os.ReadFile(path))); err != nil {
			t.Fatal(err)
		}

		last, failure := "", error(nil)
		for e, err := range collect.ReadStore(t.Context(), a.dir, collect.Filter{}) {
			if failure = err; err == nil {
				last = e.Record.Path
			}
		}
		if last != "149" || !isUnavailableForFile(failure, path) {
			t.Errorf("%s: ReadStore ended with record %q and error %v, want record 149 and Unavailable with the pack's name",
				name, last, failure)
		}
	}
}
