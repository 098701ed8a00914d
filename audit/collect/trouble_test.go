package collect_test

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// fullDiskStore fails with ENOSPC for every object whose name ends with suffix.
type fullDiskStore struct {
	objects.Store
	suffix string
}

func (s fullDiskStore) Put(ctx context.Context, o objects.Object, content io.ReaderAt) error {
	if strings.HasSuffix(o.Name, s.suffix) {
		return syscall.ENOSPC
	}
	return s.Store.Put(ctx, o, content)
}

func TestMergedIndexFilesAreDeletedWhileTheDiskIsFull(t *testing.T) {
	t.Parallel()
	a, w := newArchiveFixture(t, nil), numberedRun(1150)
	w.send(t, a.Aggregator, 0, 1000)
	a.archive(t, 0)
	before := len(a.files(t, ".index"))

	w.send(t, a.Aggregator, 1000, 1150)
	a.WrapArchive(func(s objects.Store) objects.Store { return fullDiskStore{s, ""} })
	a.ahead.Add(int64(2 * time.Minute))

	if err := a.Archive(t.Context()); !errors.Is(err, syscall.ENOSPC) || len(a.files(t, ".index")) > before-8 {
		t.Errorf("Archive: error %v, %d of %d index files left; want ENOSPC and at least 8 files deleted",
			err, len(a.files(t, ".index")), before)
	}
}

func TestPackReplacesSegmentEvenIfIndexWriteFails(t *testing.T) {
	t.Parallel()
	a := newArchiveFixture(t, func(c *collect.Config) { c.Keep = time.Hour })
	numberedRun(150).send(t, a.Aggregator, 0, 150)
	a.WrapArchive(func(s objects.Store) objects.Store { return fullDiskStore{s, ".index"} })
	a.convert.Store(true)

	if err := a.Archive(t.Context()); !errors.Is(err, syscall.ENOSPC) || len(a.files(t, ".segment")) != 1 {
		t.Errorf("Archive: error %v, segments %v; want ENOSPC and only the open segment", err, a.files(t, ".segment"))
	}
	a.requireRecords(t, "without an index", 0, 150)

	a.ahead.Add(int64(2 * time.Hour))
	if err := a.DeleteOld(); err != nil || len(a.files(t, ".parquet")) > 0 {
		t.Errorf("DeleteOld: error %v, remaining packs %v; want neither", err, a.files(t, ".parquet"))
	}
}

func TestInMemoryIndexStaysBoundedWhileConversionFails(t *testing.T) {
	t.Parallel()
	a, w := newArchiveFixture(t, func(c *collect.Config) { c.SegmentBytes = 4 << 10 }), numberedRun(200)
	a.WrapArchive(func(s objects.Store) objects.Store { return fullDiskStore{s, ""} })
	a.convert.Store(true)

	for sent := 0; sent < 200; sent += 10 {
		w.send(t, a.Aggregator, sent, sent+10)
		_ = a.Archive(t.Context())
	}

	if n, all := a.IndexedInMemory(), len(a.files(t, ".segment")); n > 15 || all < 18 {
		t.Errorf("%d of %d segments are indexed in memory, want at most 15 of at least 18", n, all)
	}
	a.requireRecords(t, "afterwards", 0, 200)
}

func TestSegmentThatCannotBeClosedIsNotIndexedInMemory(t *testing.T) {
	t.Parallel()
	a := newArchiveFixture(t, nil)
	numberedRun(10).send(t, a.Aggregator, 0, 10)
	next := filepath.Join(filepath.Dir(a.files(t, ".segment")[0]), "00000000000000000010.segment")
	if err := os.Mkdir(next, 0o700); err != nil { // blocks the creation of the next segment, as a full disk would
		t.Fatal(err)
	}

	a.convert.Store(true)
	a.ahead.Add(int64(2 * time.Hour))
	if err := a.Archive(t.Context()); err == nil || a.IndexedInMemory() > 0 {
		t.Errorf("Archive: error %v, %d segments indexed in memory; want an error and none indexed",
			err, a.IndexedInMemory())
	}
}

func TestRetentionDeletesPacksWhoseRunHasNoDirectory(t *testing.T) {
	t.Parallel()
	a := newArchiveFixture(t, func(c *collect.Config) { c.Keep = 72 * time.Hour })
	numberedRun(10).send(t, a.Aggregator, 0, 10)
	a.archive(t, 2*time.Hour)

	if err := os.RemoveAll(filepath.Join(a.dir, "n1")); err != nil { // as if only the archive had been restored
		t.Fatal(err)
	}
	a.reopen(t)

	a.ahead.Add(int64(72 * time.Hour))
	if err := a.DeleteOld(); err != nil || len(a.files(t, ".parquet")) > 0 {
		t.Errorf("DeleteOld: error %v, remaining packs %v; want neither", err, a.files(t, ".parquet"))
	}
}

func packDamages() map[string]func(path string, data []byte) error {
	return map[string]func(path string, data []byte) error{
		"missing":   func(path string, _ []byte) error { return os.Remove(path) },
		"cut short": func(path string, data []byte) error { return os.Truncate(path, int64(len(data)/2)) },
		"one block": func(path string, data []byte) error {
			data = slices.Clone(data)
			f := must.Get(parquet.OpenFile(strings.NewReader(string(data)), int64(len(data))))
			page := f.OffsetIndexes()[10].PageLocations[1] // a page of the column "record"
			data[page.Offset+int64(page.CompressedPageSize)-1] ^= 1
			return os.WriteFile(path, data, 0o600)
		},
	}
}

func TestSearchReportsDamagedPack(t *testing.T) {
	t.Parallel()
	for name, damage := range packDamages() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newArchiveFixture(t, nil)
			numberedRun(150).send(t, a.Aggregator, 0, 150)
			a.archive(t, 0)

			path, index := a.files(t, ".parquet")[0], a.files(t, ".index")[0]
			whole := must.Get(os.ReadFile(path))
			if err := damage(path, whole); err != nil {
				t.Fatal(err)
			}

			search := func(when string) {
				last, failure := "", error(nil)
				for e, err := range a.Records(t.Context(), collect.Filter{Route: "billing"}) {
					if failure = err; err == nil {
						last = e.Record.Path
					}
				}
				if last != "149" || failure == nil || !strings.Contains(failure.Error(), filepath.Base(path)) {
					t.Errorf("%s: search ended with record %q and error %v, want record 149 and an error that names the pack",
						when, last, failure)
				}
			}

			search("with the index")
			if check, err := a.CheckIndex(t.Context(), nil); err != nil || check.Wrong != nil {
				t.Errorf("CheckIndex = %+v, %v; want the index not to be blamed for the damaged pack", check, err)
			}

			if err := os.Remove(index); err != nil {
				t.Fatal(err)
			}
			search("without the index")
			if err := a.Archive(t.Context()); err == nil {
				t.Error("Archive indexed the damaged pack, want an error")
			}

			if err := os.WriteFile(path, whole, 0o600); err != nil {
				t.Fatal(err)
			}
			a.archive(t, 0)
			a.requireRecords(t, "with the pack from a backup", 0, 150)
		})
	}
}

func TestSearchSucceedsDuringConversionAndDeletion(t *testing.T) {
	t.Parallel()
	const records = 400
	a := newArchiveFixture(t, func(c *collect.Config) { c.SegmentBytes, c.KeepBytes = 4<<10, 40<<10 })
	w := numberedRun(records)
	a.convert.Store(true)

	for sent := 0; sent < records; sent += 40 {
		var step sync.WaitGroup
		step.Go(func() {
			if err := errors.Join(a.Archive(t.Context()), a.DeleteOld()); err != nil {
				t.Error(err)
			}
		})
		w.send(t, a.Aggregator, sent, sent+40)

		next := uint64(0)
		for e, err := range a.Records(t.Context(), collect.Filter{Route: "billing"}) {
			if err == nil && next == 0 {
				step.Wait() // makes the deletion happen between the search's first record and the rest
			}
			if err != nil || e.ID.Seq < next {
				t.Errorf("want a record from %d on, got record %d with error %v", next, e.ID.Seq, err)
			}
			next = e.ID.Seq + 1
		}
		step.Wait()
	}

	if len(a.files(t, ".deleted.segment")) == 0 {
		t.Error("retention deleted nothing, want at least one deletion marker")
	}
}
