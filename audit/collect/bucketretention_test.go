package collect_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
)

func TestBucketSizeLimitIgnoresLocalCopies(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	disk := func(c *collect.Config) { c.Bucket = collect.Bucket{} }
	a, b := s.join("agg-a", disk), s.join("agg-b", disk)

	b.receive(0, 200)
	a.copyFrom(b)
	a.receive(200, 600)
	b.copyFrom(a)
	s.advanceAndSync(2*oneDay, a, b)

	a.restart(nil)
	s.advanceAndSync(0, a)
	var size int64
	for _, o := range s.objects() {
		size += o.Size
	}

	// The limit has room for the whole log, but not for counting the records of agg-a twice.
	limited := func(c *collect.Config) { c.KeepBytes = size * 19 / 10 }
	a.restart(limited)
	s.advanceAndSync(0, a)
	b.restart(limited)
	if err := b.Archive(t.Context()); err != nil { // this pass leaves the copies on disk until the next pass
		t.Fatal(err)
	}
	if err := b.DeleteOld(); err != nil {
		t.Fatal(err)
	}

	if markers := s.objects("deleted/"); len(markers) != 0 {
		t.Errorf("deletion markers in the bucket = %v, want none while the log is within its size limit", markers)
	}
}

func TestBucketDeletesNothingWhileRetentionSettingIsMissing(t *testing.T) {
	t.Parallel()
	s := newBucketFixture(t)
	short := func(c *collect.Config) { c.Keep = oneDay }
	a, forever := s.join("agg-a", short), s.join("agg-b", nil)
	s.advanceAndSync(0, a, forever)
	a.receive(0, 200)
	forever.receive(200, 400)
	s.advanceAndSync(time.Hour, a, forever)

	s.client().Delete(t.Context(), s.objects("aggregators/", "/agg-b/")[0].Name)
	s.advanceAndSync(2*oneDay, a)
	a.restart(short)
	s.advanceAndSync(0, a)
	if markers := s.objects("deleted/"); len(markers) != 0 {
		t.Errorf("deletion markers in the bucket = %v, want none while the retention of agg-b is unknown", markers)
	}

	s.departedNodes.Store("agg-b", true)
	if s.advanceAndSync(0, a); len(s.objects("deleted/")) == 0 {
		t.Error("no deletion markers after agg-b left the mesh, want the old records deleted")
	}
}
