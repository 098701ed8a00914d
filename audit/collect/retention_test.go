package collect_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/testkit/clocktest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const day = 24 * time.Hour

// storeWithTwoRuns creates a store that has two runs of n1, with several segments each.
func storeWithTwoRuns(t *testing.T) (store string) {
	t.Helper()
	store = t.TempDir()
	agg := serve(t, store)
	spool := t.TempDir()

	for run := range 2 {
		n := start(t, "n1", spool, func() *server { return agg })
		for batch := range 3 {
			from := 1000*run + 300*batch
			n.append(t, decisions(from, from+300)...)
			if err := n.shipper.Drain(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
		n.stop()
	}
	agg.stop()
	return store
}

// agedCopy copies a store and dates its segments one day apart. The returned clock is 100 days after the
// first segment.
func agedCopy(t *testing.T, store string) (dir string, files []string, now func() time.Time) {
	t.Helper()
	dir = t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(store)); err != nil {
		t.Fatal(err)
	}

	begun := time.Now()
	files = segmentsOf(t, dir, "n1")
	for i, file := range files {
		written := begun.Add(time.Duration(i) * day)
		if err := os.Chtimes(file, written, written); err != nil {
			t.Fatal(err)
		}
	}
	return dir, files, func() time.Time { return begun.Add(100*day + time.Hour) }
}

// keepAllBut returns the retention period that expires only the given number of oldest files of an
// agedCopy.
func keepAllBut(files int) time.Duration { return 100*day - time.Duration(files-1)*day }

// recordSegments returns the segments of n1 that contain records, without the deletion markers.
func recordSegments(t *testing.T, dir string) []string {
	t.Helper()
	return slices.DeleteFunc(segmentsOf(t, dir, "n1"),
		func(f string) bool { return strings.HasSuffix(f, ".deleted.segment") })
}

func deleteOld(t *testing.T, a *collect.Aggregator) {
	t.Helper()
	if err := a.DeleteOld(); err != nil {
		t.Fatal(err)
	}
}

func TestVerificationDistinguishesDeletedFromMissingRecords(t *testing.T) {
	t.Parallel()
	store := storeWithTwoRuns(t)
	all := segmentsOf(t, store, "n1")
	firstRun := 0
	for _, f := range all {
		if filepath.Dir(f) == filepath.Dir(all[0]) {
			firstRun++
		}
	}
	if firstRun < 2 || len(all) < firstRun+2 {
		t.Fatalf("segments = %v, want at least two in each run", all)
	}

	for name, tc := range map[string]struct {
		files  int // number of files that retention deletes
		bySize bool
	}{
		"the first file by age":         {files: 1},
		"the first run by age":          {files: firstRun},
		"a part of the next run by age": {files: firstRun + 1},
		"everything by age":             {files: len(all)},
		"the first run by size":         {files: firstRun, bySize: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir, files, now := agedCopy(t, store)
			r := retention{keep: keepAllBut(tc.files), now: now}
			if tc.bySize {
				r = retention{now: now}
				for _, f := range files[tc.files:] {
					info, err := os.Stat(f)
					if err != nil {
						t.Fatal(err)
					}
					r.bytes += info.Size()
				}
			}

			agg := listen(t, openWithRetention(t, dir, nil, r))
			before := paths(t, agg.Aggregator, collect.Filter{})
			for range 2 {
				deleteOld(t, agg.Aggregator)
			}

			if got := recordSegments(t, dir); !slices.Equal(got, files[tc.files:]) {
				t.Errorf("remaining segments = %v, want the last %d of %v", got, len(files)-tc.files, files)
			}
			after := paths(t, agg.Aggregator, collect.Filter{})
			if !slices.Equal(after, before[len(before)-len(after):]) || len(after) == len(before) {
				t.Errorf("%d of %d records remain, want some deleted and only the newest left", len(after), len(before))
			}

			report := prove(t, agg)
			var deleted uint64
			for _, f := range report.Findings() {
				if f.Kind != audit.FindingDeleted || f.From != 0 || !strings.Contains(f.Text, "were deleted after 100 days") {
					t.Errorf("unexpected finding: %s", f)
				}
				deleted += f.To
			}

			var records uint64
			for _, run := range report.Runs {
				records += run.Records
				if run.Proved != run.Records {
					t.Errorf("run %s: %d of %d records are proved, want all", run.Run, run.Proved, run.Records)
				}
			}
			if records+deleted != 1802 { // includes the start record of each run
				t.Errorf("%d stored and %d deleted records, want 1802 in total", records, deleted)
			}

			// Without the deletion marker, the same records count as missing.
			agg.stop()
			markers, err := filepath.Glob(filepath.Join(dir, "n1", "*", "*.deleted.segment"))
			if err != nil || len(markers) == 0 {
				t.Fatalf("deletion markers = %v, error %v; want at least one", markers, err)
			}
			if err := os.Remove(markers[len(markers)-1]); err != nil {
				t.Fatal(err)
			}
			if tc.files < len(all) && prove(t, serve(t, dir)).OK() {
				t.Error("verification succeeded without the deletion marker, want the records reported as missing")
			}
		})
	}
}

// The test simulates a process that stopped in the middle of a deletion, after it had removed the first
// file.
func TestInterruptedDeletionResumesAfterRestart(t *testing.T) {
	t.Parallel()
	dir, files, now := agedCopy(t, storeWithTwoRuns(t))
	between, err := os.ReadFile(files[1])
	if err != nil {
		t.Fatal(err)
	}

	r := retention{keep: keepAllBut(2), now: now}
	a := openWithRetention(t, dir, nil, r)
	deleteOld(t, a)

	if err := errors.Join(a.Close(), os.WriteFile(files[1], between, 0o600),
		os.Chtimes(files[1], time.Time{}, time.Now())); err != nil {
		t.Fatal(err)
	}

	agg := listen(t, openWithRetention(t, dir, nil, r))
	for _, want := range [][]string{files[1:], files[2:]} {
		if got := recordSegments(t, dir); !slices.Equal(got, want) {
			t.Errorf("remaining segments = %v, want %v", got, want)
		}
		if report := prove(t, agg); !report.OK() {
			t.Errorf("verification failed with the findings %v", report.Findings())
		}
		deleteOld(t, agg.Aggregator)
	}
}

func TestUnexportedRecordsAreDeletedOnlyBySizeLimit(t *testing.T) {
	t.Parallel()
	store := storeWithTwoRuns(t)
	dir, files, now := agedCopy(t, store)
	a := openWithRetention(t, dir, nil, retention{keep: keepAllBut(len(files)), now: now})
	r := &receiver{failing: true}
	export(t, a, r.send)
	waittest.Eventually(t, "the exporter has made an attempt", func() bool { return r.attempts() > 0 })

	deleteOld(t, a)
	if got := recordSegments(t, dir); !slices.Equal(got, files) {
		t.Errorf("segments while the export fails = %v, want all of them kept", got)
	}

	r.fail(false)
	waittest.Eventually(t, "all old files are deleted", func() bool {
		deleteOld(t, a)
		return len(recordSegments(t, dir)) == 0
	})
	if got, want := r.paths("n1"), append(numbers(0, 900), numbers(1000, 1900)...); !slices.Equal(got, want) {
		t.Errorf("%d records were sent, want %d", len(got), len(want))
	}

	dir, _, now = agedCopy(t, store)
	registry := prometheus.NewRegistry()
	a = openWithRetention(t, dir, registry, retention{bytes: 1, now: now})
	if _, err := a.NewExporter("siem", r.send); err != nil {
		t.Fatal(err)
	}
	deleteOld(t, a)

	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var deleted float64
	for _, f := range families {
		if f.GetName() == "iapmesh_audit_aggregator_deleted_unexported_total" {
			deleted = f.Metric[0].GetCounter().GetValue()
		}
	}
	if deleted != 1802 {
		t.Errorf("deleted_unexported_total = %v, want 1802", deleted)
	}
}

// A node keeps shipping after retention has deleted its records, even if it restarts from a spool that is
// older than the deletion.
func TestNodeKeepsShippingAfterItsRecordsAreDeleted(t *testing.T) {
	t.Parallel()
	agg := listen(t, openWithRetention(t, t.TempDir(), nil, retention{bytes: 1}))
	current := func() *server { return agg }
	spool := t.TempDir()
	n := start(t, "n1", spool, current)
	n.append(t, decisions(0, 100)...)

	var copied string
	waittest.Eventually(t, "the spool has been copied without a concurrent rename", func() bool {
		copied = t.TempDir()
		return exec.CommandContext(t.Context(), "cp", "-a", spool+"/.", copied).Run() == nil
	})
	if err := os.Remove(copied + "/acks"); err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}

	n.append(t, decisions(100, 200)...)
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })
	deleteOld(t, agg.Aggregator)
	n.append(t, decisions(200, 300)...)
	waittest.Eventually(t, "the records after the deletion are acknowledged",
		func() bool { return n.Depth() == 0 })
	checkStoredOnce(t, agg.Aggregator, numbers(200, 300))

	n.stop()
	n = start(t, "n1", spool, current)
	n.append(t, decisions(300, 310)...)
	waittest.Eventually(t, "the next run is acknowledged", func() bool { return n.Depth() == 0 })
	checkStoredOnce(t, agg.Aggregator, numbers(200, 310))
	if r := prove(t, agg); !r.OK() {
		t.Errorf("verification failed with the findings %v", r.Findings())
	}

	n.stop()
	n = start(t, "n1", copied, current)
	n.append(t, decisions(400, 410)...)
	waittest.Eventually(t, "all records of the copied spool are acknowledged",
		func() bool { return n.Depth() == 0 })
}

// A segment is closed after a day, so that its records can expire without waiting for later ones. If
// retention deletes a segment that has no records, the segment is created again, and the exporter must read
// it.
func TestExportReadsRecreatedSegment(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	dir := t.TempDir()
	now := func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	agg := listen(t, openWithRetention(t, dir, nil, retention{keep: 1000 * day, bytes: 1, now: now}))
	current := func() *server { return agg }
	// With this clock, the idle node signs a new checkpoint at once instead of after a minute.
	n1 := startWithClock(t, "n1", t.TempDir(), shippingTo("n1", current), now)
	n2 := start(t, "n2", t.TempDir(), current)
	var r receiver
	export(t, agg.Aggregator, r.send)

	n1.append(t, decisions(0, 10)...)
	waittest.Eventually(t, "the first 10 records are exported", func() bool { return len(r.paths("n1")) == 10 })

	ahead.Store(int64(25 * time.Hour))
	waittest.Eventually(t, "the aggregator has started a second segment",
		func() bool { return len(segmentsOf(t, dir, "n1")) == 2 })
	n2.append(t, decisions(0, 1)...)
	waittest.Eventually(t, "the exporter has made another pass", func() bool { return len(r.paths("n2")) == 1 })

	deleteOld(t, agg.Aggregator)
	n1.append(t, decisions(10, 30)...)
	waittest.Eventually(t, "the last record is exported",
		func() bool { return slices.Contains(r.paths("n1"), "29") })
	if got := r.paths("n1"); !slices.Equal(got, numbers(0, 30)) {
		t.Errorf("exported paths = %v, want 0 to 29", got)
	}
}

func TestRetentionWaitsUntilClockJumpIsConfirmed(t *testing.T) {
	t.Parallel()
	dir, wall := t.TempDir(), clocktest.New()
	agg := listen(t, openWithRetention(t, dir, nil, retention{keep: 30 * day, now: wall.Now}))
	n := start(t, "n1", t.TempDir(), func() *server { return agg })
	store := func(from int) {
		n.append(t, decisions(from, from+3)...)
		if err := n.shipper.Drain(t.Context()); err != nil {
			t.Fatal(err)
		}
	}

	store(0)
	for _, jump := range []time.Duration{400 * day, -400 * day} {
		wall.Jump(jump)
		deleteOld(t, agg.Aggregator)
		if len(recordSegments(t, dir)) == 0 {
			t.Fatalf("all records were deleted after a clock jump of %s, want them kept", jump)
		}
	}

	// The file system dates files by the machine's clock, which the test cannot change. Instead, the test
	// makes the machine's clock lag 45 days behind the aggregator's correct time.
	wall.Run(45 * day)
	wall.Jump(-45 * day)
	store(3)
	n.stop()
	wall.Jump(45 * day)
	deleteOld(t, agg.Aggregator)
	if left := paths(t, agg.Aggregator, collect.Filter{}); len(left) < 3 {
		t.Errorf("remaining records = %v, want at least the 3 that were stored while the clock was behind", left)
	}

	wall.Jump(45 * day)
	deleteOld(t, agg.Aggregator)
	wall.Run(clock.Hold)
	deleteOld(t, agg.Aggregator)
	if left := paths(t, agg.Aggregator, collect.Filter{}); len(left) > 0 {
		t.Errorf("remaining records after the time was confirmed = %v, want none", left)
	}
}
