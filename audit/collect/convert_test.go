package collect_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// numberedRun returns a run of n decisions whose paths are their sequence numbers. About 100 of them fill
// one segment of an archiveFixture.
func numberedRun(n int) *writtenRun {
	w := &writtenRun{node: "n1", run: audit.Run(time.Now().UnixMilli() << 16)}
	for _, r := range decisions(0, n) {
		r.Time, r.Actor.ProvisioningKey, r.Reason = time.Now(), "", veryLong[:150]
		w.bodies = append(w.bodies, r.AppendJSON(nil))
	}
	return w
}

// requireRecords fails the test unless the store contains and proves the records of numberedRun with from ≤
// seq < to, each exactly once.
func (a *archiveFixture) requireRecords(t *testing.T, when string, from, to int) {
	t.Helper()
	if got := paths(t, a.Aggregator, collect.Filter{User: "ana@example.com"}); !slices.Equal(got, numbers(from, to)) {
		t.Fatalf("%s: found %d records, want the records from %d to %d", when, len(got), from, to)
	}
	report := must.Get(collect.VerifyStore(a.dir, verifier()))
	if !report.OK() || report.Runs[0].Proved != uint64(to-from) {
		t.Fatalf("%s: verification = %+v, want an OK report with the records from %d to %d proved", when, report, from, to)
	}
}

// hookedStore calls step before and after each change to the store. If step returns an error, the change
// fails.
type hookedStore struct {
	objects.Store
	step func() error
}

func (w hookedStore) Put(ctx context.Context, o objects.Object, content io.ReaderAt) error {
	if err := w.step(); err != nil {
		return err
	}
	return errors.Join(w.Store.Put(ctx, o, content), w.step())
}

func (w hookedStore) Delete(ctx context.Context, name string) error {
	if err := w.step(); err != nil {
		return err
	}
	return errors.Join(w.Store.Delete(ctx, name), w.step())
}

func TestStoreConvertsToPacksOnlyOnceEnabled(t *testing.T) {
	t.Parallel()
	a, w := newArchiveFixture(t, nil), numberedRun(400)
	w.send(t, a.Aggregator, 0, 300)

	format := func() string { return string(must.Get(os.ReadFile(filepath.Join(a.dir, ".format")))) }
	if err := a.Archive(t.Context()); err != nil || len(a.files(t, ".parquet")) > 0 || format() != "{\"version\":1}\n" {
		t.Fatalf("Archive with conversion off: error %v, format %s; want no error, no packs and version 1", err, format())
	}

	before := must.Get(collect.VerifyStore(a.dir, verifier()))
	a.archive(t, 0)
	if after := must.Get(collect.VerifyStore(a.dir, verifier())); fmt.Sprint(after) != fmt.Sprint(before) ||
		len(a.files(t, ".segment")) != 1 || format() != "{\"version\":2}\n" {
		t.Fatalf("after conversion: report = %+v, want %+v; format = %s, want version 2; segments = %v, want one",
			after, before, format(), a.files(t, ".segment"))
	}

	// Turn conversion off again, as happens when a snapshot from before it was enabled is restored. The node
	// has also forgotten an acknowledgement and sends its records again.
	a.convert.Store(false)
	a.reopen(t)
	w.send(t, a.Aggregator, 0, 400)
	a.ahead.Add(int64(2 * time.Hour))
	if err := a.Archive(t.Context()); err != nil {
		t.Fatal(err)
	}

	a.requireRecords(t, "after a restart", 0, 400)
	if open := a.files(t, ".segment"); len(open) != 1 || must.Get(os.Stat(open[0])).Size() > 500 {
		t.Errorf("segments = %v, want one of at most 500 bytes: the stopped node's last segment should be converted", open)
	}

	a.Close()
	found := 0
	for _, err := range collect.ReadStore(t.Context(), a.dir, collect.Filter{Route: "billing"}) {
		if found++; err != nil {
			t.Fatal(err)
		}
	}
	if found != 400 {
		t.Errorf("ReadStore returned %d records, want 400", found)
	}
}

func TestConversionSurvivesCrashOrFullDiskAtAnyStep(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	const records = 1000 // enough segments for a merge
	a, w := newArchiveFixture(t, nil), numberedRun(records+1)
	w.send(t, a.Aggregator, 0, records)

	steps, fails := 0, 1
	a.WrapArchive(func(s objects.Store) objects.Store {
		return hookedStore{s, func() error {
			// Every pack goes through the same steps, so only a sample of the later steps is checked.
			if steps++; steps < 12 || steps%9 == 0 {
				crashed := &archiveFixture{dir: t.TempDir()}
				if err := os.CopyFS(crashed.dir, os.DirFS(a.dir)); err != nil {
					t.Fatal(err)
				}
				crashed.reopen(t)
				defer crashed.Close()
				crashed.requireRecords(t, fmt.Sprint("after a crash at step ", steps), 0, records)
				if steps < 12 && steps%2 == 0 {
					w.send(t, crashed.Aggregator, records, records+1)
					crashed.archive(t, 0)
					crashed.requireRecords(t, fmt.Sprint("converted after a crash at step ", steps), 0, records+1)
				}
			}
			if steps == fails*(fails+1)/2 { // each attempt fails one step later than the previous one
				fails++
				return syscall.ENOSPC
			}
			return nil
		}}
	})

	a.convert.Store(true)
	for err := error(syscall.ENOSPC); err != nil; {
		a.ahead.Add(int64(2 * time.Minute))
		if err = a.Archive(t.Context()); err != nil && !errors.Is(err, syscall.ENOSPC) {
			t.Fatal(err)
		}
		a.requireRecords(t, fmt.Sprint("after a full disk at step ", steps), 0, records)
	}

	if fails < 6 || len(a.files(t, ".segment")) != 1 {
		t.Errorf("injected %d failures and left the segments %v, want at least 5 failures and one segment",
			fails-1, a.files(t, ".segment"))
	}
}

// corruptingStore flips a bit in the record column of each pack that it stores.
type corruptingStore struct{ objects.Store }

func (g corruptingStore) Put(ctx context.Context, o objects.Object, content io.ReaderAt) error {
	data := must.Get(io.ReadAll(io.NewSectionReader(content, 0, o.Size)))
	f := must.Get(parquet.OpenFile(content, o.Size))
	for _, column := range f.Metadata().RowGroups[0].Columns {
		if m := column.MetaData; m.PathInSchema[0] == "record" {
			data[m.DataPageOffset+m.TotalCompressedSize-1] ^= 1
		}
	}
	return g.Store.Put(ctx, o, bytes.NewReader(data))
}

func TestConversionKeepsSegmentIfPackIsCorrupted(t *testing.T) {
	t.Parallel()
	a := newArchiveFixture(t, nil)
	numberedRun(150).send(t, a.Aggregator, 0, 150)
	a.WrapArchive(func(s objects.Store) objects.Store { return corruptingStore{s} })
	a.convert.Store(true)

	if err := a.Archive(t.Context()); err == nil || len(a.files(t, ".parquet")) > 0 {
		t.Errorf("Archive: error %v, packs %v; want an error and no packs", err, a.files(t, ".parquet"))
	}
	a.requireRecords(t, "afterwards", 0, 150)
}

func TestSearchFollowAndExportWorkDuringConversion(t *testing.T) {
	t.Parallel()
	const records = 1200
	a, w := newArchiveFixture(t, nil), numberedRun(records)
	w.send(t, a.Aggregator, 0, 400)
	a.convert.Store(true)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()

	var group sync.WaitGroup
	var followed, exported []string
	group.Go(func() {
		for e, err := range a.Records(ctx, collect.Filter{Route: "billing", Follow: true, Limit: records}) {
			if followed = append(followed, e.Record.Path); err != nil {
				t.Error(err)
			}
		}
	})

	exporting, done := context.WithCancel(ctx)
	exporter := must.Get(a.NewExporter("siem", func(_ context.Context, batch []collect.Entry) error {
		for _, e := range batch {
			if exported = append(exported, e.Record.Path); len(exported) == records {
				done()
			}
		}
		return nil
	}))
	group.Go(func() { _ = exporter.Run(exporting) })

	for sent := 400; sent < records; sent += 100 {
		var step sync.WaitGroup
		step.Go(func() {
			if err := a.Archive(ctx); err != nil {
				t.Error(err)
			}
		})
		w.send(t, a.Aggregator, sent, sent+100)
		if got := entries(t, a.Aggregator, collect.Filter{Route: "billing", Newest: true, Limit: 150}); len(got) != 150 ||
			got[0].Matches != uint64(sent+100) || got[0].Record.Path != fmt.Sprint(sent-50) {
			t.Errorf("after %d records, the search for the newest returned %v; want the last 150 and the total as the match count",
				sent+100, summarizeEntries(got))
		}
		step.Wait()
	}

	group.Wait()
	if done(); !slices.Equal(followed, numbers(0, records)) || !slices.Equal(exported, followed) {
		t.Errorf("followed %d records and exported %d, want all %d in order from both",
			len(followed), len(exported), records)
	}
}

func TestRetentionDeletesPacksAndTheirIndexEntries(t *testing.T) {
	t.Parallel()
	a, w := newArchiveFixture(t, func(c *collect.Config) { c.Keep = 72 * time.Hour }), numberedRun(1100)
	w.bodies[0] = bytes.Replace(w.bodies[0], []byte("okta/1"), []byte("zzz/has-left"), 1)
	w.send(t, a.Aggregator, 0, 1100)
	old := a.files(t, ".segment")[:3]
	for _, path := range old {
		if err := os.Chtimes(path, time.Time{}, time.Now().Add(-73*time.Hour)); err != nil {
			t.Fatal(err)
		}
	}

	indexContainsUser := func() bool {
		return slices.ContainsFunc(a.files(t, ".index"), func(path string) bool {
			return bytes.Contains(must.Get(os.ReadFile(path)), []byte("has-left"))
		})
	}

	a.archive(t, 0)
	packs := len(a.files(t, ".parquet"))
	if a.reopen(t); !indexContainsUser() {
		t.Fatal("the index does not contain the user before the deletion, want it to")
	}

	if err := a.DeleteOld(); err != nil || len(a.files(t, ".parquet")) != packs-len(old) {
		t.Fatalf("DeleteOld: error %v, %d of %d packs left; want the 3 expired packs deleted",
			err, len(a.files(t, ".parquet")), packs)
	}
	first := int(entries(t, a.Aggregator, collect.Filter{Limit: 1})[0].ID.Seq)
	a.requireRecords(t, "after the deletion", first, 1100)

	a.archive(t, 0) // updates the index at once, because it was written before the restart
	if a.archive(t, 2*time.Minute); indexContainsUser() || first < 200 {
		t.Errorf("first remaining record = %d, want at least 200 and the deleted record's user removed from the index",
			first)
	}

	a.reopen(t)
	a.requireRecords(t, "after a restart", first, 1100)
}

func TestFullCheckDetectsIndexThatHidesRecord(t *testing.T) {
	t.Parallel()
	// Create two stores whose packs have the same name but differ in the user of one record.
	honest, other, w, written := newArchiveFixture(t, nil), newArchiveFixture(t, nil), numberedRun(50), time.Now()
	for _, a := range []*archiveFixture{honest, other} {
		w.send(t, a.Aggregator, 0, 50)
		if err := os.Chtimes(a.files(t, ".segment")[0], time.Time{}, written); err != nil {
			t.Fatal(err)
		}
		a.archive(t, 2*time.Hour)
		w.bodies[7] = bytes.Replace(w.bodies[7], []byte("ana@"), []byte("eve@"), 1)
	}

	if check, err := honest.CheckIndex(t.Context(), nil); err != nil || check.Checked != 1 || check.Wrong != nil {
		t.Fatalf("CheckIndex with a correct index = %+v, %v; want 1 pack checked and none wrong", check, err)
	}

	if err := os.Rename(other.files(t, ".index")[0], honest.files(t, ".index")[0]); err != nil {
		t.Fatal(err)
	}
	honest.reopen(t)
	if n := len(paths(t, honest.Aggregator, collect.Filter{User: "ana@example.com"})); n != 49 {
		t.Fatalf("search with the wrong index found %d records, want 49 (one hidden)", n)
	}

	if p := fullCheck(t, honest).Prove(t.Context()); p.OK || len(p.Searches) != 1 || len(p.Searches[0].Wrong) != 1 {
		t.Fatalf("full check with the wrong index: error %v, searches %+v; want a failure with one wrong entry",
			p.Err, p.Searches)
	}

	honest.requireRecords(t, "without the wrong index", 0, 50)
	honest.archive(t, 0)
	if check, err := honest.CheckIndex(t.Context(), nil); err != nil || check.Checked != 1 || check.Wrong != nil {
		t.Errorf("CheckIndex after the rebuild = %+v, %v; want 1 pack checked and none wrong", check, err)
	}
}

// An old record from one node does not prove that the other nodes' records from that time still exist.
func TestLastOpenedReportsLogCompleteOnlySinceLastDeletion(t *testing.T) {
	t.Parallel()
	a, w := newArchiveFixture(t, func(c *collect.Config) { c.KeepBytes = 50 << 10 }), numberedRun(300)
	w.send(t, a.Aggregator, 0, 300)
	if err := os.Chtimes(a.files(t, ".segment")[0], time.Time{}, time.Now().Add(-time.Minute)); err != nil {
		t.Fatal(err)
	}

	old := audit.Record{Kind: audit.KindRun, Time: time.Now().AddDate(0, -2, 0)}
	(&writtenRun{"n3", w.run, [][]byte{old.AppendJSON(nil)}}).send(t, a.Aggregator, 0, 1)
	if err := os.Chtimes(a.files(t, ".segment")[len(a.files(t, ".segment"))-1], time.Time{},
		time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}

	if err := a.DeleteOld(); err != nil {
		t.Fatal(err)
	}
	a.archive(t, 0)

	if _, since, err := a.LastOpened(t.Context(), "", "", false); err != nil || time.Since(since) > time.Hour {
		t.Errorf("LastOpened reports the log as complete since %s, error %v; want a time within the last hour", since, err)
	}
}
