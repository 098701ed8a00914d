package collect_test

import (
	"context"
	"iter"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const oneDay = 24 * time.Hour

func TestBucketLetsEveryAggregatorServeAllRecords(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a, b := s.join("agg-a", nil), s.join("agg-b", nil)
	s.advanceAndSync(0, a, b)
	var packListings atomic.Int64
	s.Fail(func(r *http.Request) bool {
		if r.URL.Query().Get("prefix") == "mesh/day=" {
			packListings.Add(1)
		}
		return false
	})

	a.receive(0, 300)
	b.receive(300, 400) // the node has switched to another aggregator
	s.advanceAndSync(0, a, b)
	if got := paths(t, b.Aggregator, collect.Filter{RequestID: "r7"}); len(got) != 1 || packListings.Load() != 0 {
		t.Errorf("search found %v after %d listings of all packs, want one record and no listing", got, packListings.Load())
	}

	s.advanceAndSync(time.Hour, a, b)
	a.restart(nil)
	c := s.join("agg-c", nil)
	s.advanceAndSync(0, a, b, c)
	for _, m := range []*bucketAggregator{a, b, c} {
		m.checkRecords(0, 400)
		m.checkBucketWarning("")
		if n := m.recordsOnDisk(); n != 0 {
			t.Errorf("files with records on disk = %d, want 0", n)
		}
	}

	if own := s.objects("/agg-c/"); len(own) != 1 {
		t.Errorf("the new aggregator has stored %v, want it to use the packs and the index of the others", own)
	}

	before := s.Requests()
	s.advanceAndSync(0, c)
	if n := s.Requests() - before; n != 3*3 {
		t.Errorf("three polls of an idle bucket took %d requests, want 3 per poll", n)
	}

	// An aggregator exports only the records in its own packs, even after a restart.
	a.receive(400, 410)
	exported := make(chan int, 600)
	e := must.Get(a.NewExporter("all", func(_ context.Context, batch []collect.Entry) error {
		for _, e := range batch {
			exported <- int(e.ID.Seq)
		}
		return nil
	}))

	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- e.Run(ctx) }()
	waittest.Eventually(t, "the aggregator has exported its 310 records",
		func() bool { return len(exported) == 310 })
	cancel()
	<-done
}

func TestBucketIndexSurvivesMergeAndDeletion(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	small := func(c *collect.Config) { c.SegmentBytes = 1 }
	a, b := s.join("agg-a", small), s.join("agg-b", small)
	a.receive(0, 200)
	s.advanceAndSync(0, a, b)

	before := s.objects("index/")
	a.receive(200, 600)
	s.advanceAndSync(time.Hour, a)
	if slices.Contains(s.objects("index/"), before[0]) {
		t.Fatal("the first index file still exists, want it replaced by a merged index")
	}

	s.advanceAndSync(0, b)
	b.checkRecords(0, 600)
	if own := s.objects("index/agg-b/"); len(own) != 0 {
		t.Errorf("agg-b built the index files %v, want it to use the merged index", own)
	}

	for _, o := range s.objects("index/") {
		s.client().Delete(t.Context(), o.Name)
	}
	s.advanceAndSync(0, b, a)
	if check, err := a.CheckIndex(t.Context(), nil); err != nil || check.Checked != len(s.objects(".parquet")) ||
		check.Wrong != nil {
		t.Errorf("CheckIndex after the index was deleted = %+v, %v; want all packs checked and none wrong", check, err)
	}
	a.checkRecords(0, 600)
}

func TestBucketUploadsReplicaOnlyIfOriginalRecordsAreMissing(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		then     func(s *bucketFixture, a *bucketAggregator)
		uploaded bool
	}{
		"the owner stores them":  {then: func(s *bucketFixture, a *bucketAggregator) { s.advanceAndSync(0, a) }},
		"the owner has left":     {func(s *bucketFixture, _ *bucketAggregator) { s.departedNodes.Store("agg-a", true) }, true},
		"the owner stays silent": {func(s *bucketFixture, _ *bucketAggregator) { s.advanceAndSync(26 * time.Hour) }, true},
		"the owner's pack is damaged": {func(s *bucketFixture, a *bucketAggregator) {
			s.advanceAndSync(0, a)
			o := s.objects(".parquet")[0]
			s.put(o.Name, make([]byte, o.Size))
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newBucketFixture(t)
			a, b := s.join("agg-a", nil), s.join("agg-b", nil)
			s.advanceAndSync(0, a, b)

			a.receive(0, 200)
			b.copyFrom(a)
			s.advanceAndSync(time.Hour, b)
			if early := s.objects(".parquet"); len(early) != 0 || b.recordsOnDisk() == 0 {
				t.Errorf("the bucket has %v, want the copy to wait on the disk", early)
			}

			c.then(s, a)
			s.advanceAndSync(0, b)
			if copies := s.objects("/agg-b/", ".parquet"); (len(copies) > 0) != c.uploaded || b.recordsOnDisk() != 0 {
				t.Errorf("copies in the bucket = %v, record files on disk = %d; want uploaded = %v and no files on disk",
					copies, b.recordsOnDisk(), c.uploaded)
			}
			b.checkRecords(0, 200)
		})
	}
}

func TestBucketSearchSurvivesDeletionOfLocalCopy(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a, b := s.join("agg-a", nil), s.join("agg-b", nil)
	s.advanceAndSync(0, a, b)
	for from := 0; from < 600; from += 200 {
		a.receive(from, from+200)
		b.copyFrom(a)
	}

	begin := func() (finish func() (n int, err error)) {
		next, stop := iter.Pull2(b.Records(t.Context(), collect.Filter{}))
		t.Cleanup(stop)
		_, _, ok := next()
		return func() (n int, err error) {
			for ; ok && err == nil; n++ {
				_, err, ok = next()
			}
			return n, err
		}
	}

	soon, late := begin(), begin()
	s.advanceAndSync(time.Hour, a, b)
	if n, err := soon(); n != 600 || err != nil || b.recordsOnDisk() != 0 {
		t.Errorf("search found %d records with error %v, and %d record files remain on disk; want 600, no error and no files",
			n, err, b.recordsOnDisk())
	}

	s.advanceAndSync(time.Hour, b)
	if n, err := late(); !fault.Is(err, fault.Unavailable) {
		t.Errorf("search resumed an hour later ended after %d records with error %v, want Unavailable", n, err)
	}
}

func TestBucketMigrationUploadsLocalArchives(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	disk := func(c *collect.Config) { c.Bucket = collect.Bucket{} }
	a, b := s.join("agg-a", disk), s.join("agg-b", disk)
	a.receive(0, 300)
	b.copyFrom(a)
	s.advanceAndSync(2*oneDay, a, b)
	packs := len(a.files(t, ".parquet"))
	if packs == 0 || len(b.files(t, ".parquet")) == 0 {
		t.Fatal("an aggregator has no packs on disk before the migration, want packs on both")
	}

	b.restart(nil)
	s.advanceAndSync(0, b)

	a.restart(nil)
	var puts atomic.Int64
	s.Fail(func(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, ".parquet") && puts.Add(1) > 3 })
	if err := a.Archive(t.Context()); err == nil {
		t.Error("Archive succeeded although the bucket failed during the upload, want an error")
	}

	s.SetDown(false)
	a.checkRecords(0, 300)

	a.restart(nil)
	s.advanceAndSync(time.Hour, a, b)
	for _, m := range []*bucketAggregator{a, b} {
		if m.checkRecords(0, 300); m.recordsOnDisk() != 0 {
			t.Errorf("files with records on disk after the migration = %d, want 0", m.recordsOnDisk())
		}
	}
	if got := s.objects(".parquet"); len(got) != packs {
		t.Errorf("the bucket has %v, want %d packs and no copy", got, packs)
	}

	// To migrate back to local disks, add a new aggregator without a bucket and let it copy the records.
	c := s.join("agg-c", disk)
	c.copyFrom(b)
	s.SetDown(true)
	c.checkRecords(0, 300)
}

func TestBucketKeepsRecordsForLongestRetentionOfAnyAggregator(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	keep := func(days int) func(*collect.Config) {
		return func(c *collect.Config) { c.Keep = time.Duration(days) * oneDay }
	}
	a, b := s.join("agg-a", func(c *collect.Config) { c.Keep, c.KeepBytes = 2*oneDay, 1 }), s.join("agg-b", keep(5))
	forever := s.join("agg-c", nil)
	s.advanceAndSync(0, a, b, forever)

	a.receive(0, 200)
	forever.receive(200, 400)
	s.advanceAndSync(time.Hour, a, b, forever)
	s.advanceAndSync(6*oneDay, a, b)
	a.checkRecords(0, 400) // agg-c keeps records forever, and it is only down, not removed

	b.restart(keep(10))
	s.advanceAndSync(0, b)
	s.departedNodes.Store("agg-c", true)
	s.advanceAndSync(0, a, b)
	a.checkRecords(0, 400)

	s.advanceAndSync(5*oneDay, a, b)
	b.checkRecords(400, 400)
	a.receive(400, 410)
	a.checkRecords(400, 410)

	b.restart(keep(20)) // keeps the last ten records; the deletion that has already begun still finishes
	s.advanceAndSync(0, b, a)
	s.advanceAndSync(5*time.Minute, b, a)
	if left := s.objects(".parquet"); len(left) != 1 || !strings.Contains(left[0].Name, "_400_410_") {
		t.Errorf("packs in the bucket = %v, want only the last pack", left)
	}

	fresh := s.join("agg-d", nil)
	a.restart(nil)
	s.advanceAndSync(0, fresh, a)
	fresh.checkRecords(400, 410)
	a.checkRecords(400, 410)
}

func TestBucketOutageOfOneHourLosesNoRecords(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a := s.join("agg-a", nil)
	a.receive(0, 200)
	s.advanceAndSync(time.Hour, a)
	a.restart(nil) // empties the aggregator's cache
	s.advanceAndSync(0, a)

	s.SetDown(true)
	began := time.Now().Add(time.Duration(s.clockOffset.Load()))
	for i := range 4 {
		if i == 2 {
			a.checkSearchFails("bucket s3://")
			fetch := must.Get(iapmeshv1.NewAuditServiceClient(listen(t, a.Aggregator).dial(t)).Fetch(t.Context(),
				&iapmeshv1.FetchRequest{}))
			if _, err := fetch.Recv(); !fault.Is(fault.FromStatus(err), fault.Unavailable) {
				t.Errorf("Fetch during the outage: got error %v, want Unavailable", err)
			}
			if since, _ := a.BucketTrouble(); since.Sub(began).Round(time.Minute) > 20*time.Minute {
				t.Errorf("BucketTrouble dates the outage from %v, want at most 20 minutes after its start at %v", since, began)
			}
			a.restart(nil)
		}
		a.receive(200+100*i, 300+100*i)
		s.clockOffset.Add(int64(15 * time.Minute))
		if err := a.Archive(t.Context()); err == nil || a.Healthy() != nil {
			t.Errorf("during the outage: Archive returned %v and Healthy returned %v, want an error from Archive only",
				err, a.Healthy())
		}
		a.checkBucketWarning("bucket s3://")
	}
	a.checkSearchFails("does not know which audit records are stored")

	s.SetDown(false)
	s.advanceAndSync(time.Hour, a)
	a.checkBucketWarning("")
	if a.checkRecords(0, 600); a.recordsOnDisk() != 0 {
		t.Errorf("files with records on disk after the outage = %d, want 0", a.recordsOnDisk())
	}
}

func TestBucketMisconfigurationIsDetected(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a := s.join("agg-a", nil)
	a.convert.Store(false)
	a.receive(0, 200)
	s.advanceAndSync(time.Hour, a)
	if a.checkBucketWarning("audit-store"); s.Requests() != 0 {
		t.Error("the bucket received requests while the audit-store feature was off, want none")
	}

	a.convert.Store(true)
	s.advanceAndSync(0, a)
	a.receive(200, 210)

	other := s.join("agg-x", func(c *collect.Config) { c.Mesh = "other" })
	a.restart(func(c *collect.Config) { c.Bucket.URL += "-typo" })
	for m, text := range map[*bucketAggregator]string{other: `the audit log of mesh "m"`, a: "is missing objects that this aggregator stored"} {
		if err := m.Archive(t.Context()); err == nil {
			t.Errorf("Archive with the wrong bucket succeeded, want the error %q", text)
		}
		m.checkBucketWarning(text)
		m.checkSearchFails(text)
	}
	if written := s.objects("agg-x"); len(written) != 0 {
		t.Errorf("the aggregator of another mesh wrote %v to the bucket, want nothing", written)
	}

	a.Close()
	_, err := collect.Open(collect.Config{Dir: a.dir, Mesh: "m", Node: "agg-a", Signer: audit.SignWith(key("agg-a")),
		NodeKey: public, Peer: func(context.Context) (string, error) { return "", nil }})
	if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), s.bucket.URL) {
		t.Errorf("Open without the bucket configured: got error %v, want Invalid with the bucket's URL", err)
	}

	found := 0
	for _, err = range collect.ReadStore(t.Context(), a.dir, collect.Filter{}) {
		found++
	}
	if found != 10+1 || err == nil || !strings.Contains(err.Error(), s.bucket.URL) {
		t.Errorf("ReadStore returned %d results, the last with error %v; want 10 records and then an error that names the bucket",
			found, err)
	}

	stray := strings.NewReplacer("agg-a", "agg-y", "n1_", "n7_").Replace(s.objects(".parquet")[0].Name)
	s.put(stray, []byte("of another mesh"))
	a.restart(nil)
	s.advanceAndSync(0, a)
	a.checkBucketWarning("no aggregator of this mesh has written")
	a.checkRecords(0, 210)

	// An aggregator that has lost its local records still serves the records in the bucket.
	s.advanceAndSync(time.Hour, a)
	a.Close()
	os.RemoveAll(filepath.Join(a.dir, "n1"))
	a.restart(nil)
	s.advanceAndSync(0, a)
	a.receive(210, 220)
	a.checkRecords(0, 220)
}

func TestBucketCanBeMovedOrReplacedAfterLoss(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a := s.join("agg-a", nil)
	a.receive(0, 200)
	s.advanceAndSync(time.Hour, a)

	for _, o := range s.objects() {
		content := make([]byte, o.Size)
		must.Get(must.Get(s.client().Open(t.Context(), o)).ReadAt(content, 0))
		s.put("copy/"+o.Name, content)
	}

	a.restart(func(c *collect.Config) { c.Bucket.URL += "/copy" })
	s.advanceAndSync(0, a)
	a.checkRecords(0, 200)

	for _, o := range s.objects("copy/") {
		s.client().Delete(t.Context(), o.Name)
	}
	s.clockOffset.Add(int64(time.Minute))
	a.Archive(t.Context())
	a.checkSearchFails("is missing objects that this aggregator stored")

	a.receive(200, 210)
	os.Remove(filepath.Join(a.dir, ".bucket"))
	a.reopen(t)
	s.advanceAndSync(time.Hour, a)

	got := prove(t, listen(t, a.Aggregator))
	if lost := got.Findings()[0]; lost.Kind != audit.FindingMissing || lost.To != 200 || got.Runs[0].Proved != 10 {
		t.Errorf("runs = %+v, want 200 records missing and 10 proved", got.Runs)
	}
}

func TestBucketReportsMissingObjects(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	a, b := s.join("agg-a", nil), s.join("agg-b", nil)
	a.receive(0, 200)
	s.advanceAndSync(time.Hour, a, b)

	o := s.objects(".parquet")[0]
	content := make([]byte, o.Size)
	must.Get(must.Get(s.client().Open(t.Context(), o)).ReadAt(content, 0))

	s.client().Delete(t.Context(), o.Name)
	b.checkSearchFails(o.Name)
	s.advanceAndSync(0, b)
	b.checkBucketWarning("objects are missing")

	s.put(o.Name, content)
	s.advanceAndSync(time.Hour, b)
	b.checkBucketWarning("")
	b.checkRecords(0, 200)
}
