package collect_test

import (
	"bytes"
	"context"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/buckettest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// bucketFixture holds a bucket, the clock of the aggregators that share it, and the audit log of one node.
// Under `make e2e-apps`, the bucket is in a real SeaweedFS.
type bucketFixture struct {
	*buckettest.Storage
	t             *testing.T
	bucket        collect.Bucket
	log           *writtenRun
	clockOffset   atomic.Int64
	departedNodes sync.Map
}

func newBucketFixture(t *testing.T) *bucketFixture {
	t.Helper()
	s := &bucketFixture{Storage: buckettest.Start(t), t: t, log: &writtenRun{node: "n1",
		run: audit.Run(time.Now().UnixMilli() << 16)}}
	s.bucket = collect.Bucket{URL: "s3://" + buckettest.Bucket + "/mesh", Endpoint: s.Endpoint}
	s.bucket.AccessKeyID.File, s.bucket.SecretAccessKey.File = s.KeyFile, s.SecretFile

	for i, r := range decisions(0, 600) {
		r.Time, r.Actor.ProvisioningKey = time.Now().Add(time.Duration(i-600)*time.Millisecond), "key-n1"
		s.log.bodies = append(s.log.bodies, r.AppendJSON(nil))
	}
	return s
}

// bucketAggregator is an aggregator that uses the bucket of a bucketFixture.
type bucketAggregator struct {
	*archiveFixture
	*bucketFixture
	change func(*collect.Config)
}

// join starts an aggregator that uses the bucket. The name must begin with "agg".
func (s *bucketFixture) join(name string, change func(*collect.Config)) *bucketAggregator {
	s.t.Helper()
	m := &bucketAggregator{bucketFixture: s, change: change}
	m.archiveFixture = newArchiveFixture(s.t, func(c *collect.Config) {
		c.Node, c.Signer, c.Bucket = name, audit.SignWith(key(name)), s.bucket
		c.Now = func() time.Time { return time.Now().Add(time.Duration(s.clockOffset.Load())) }
		c.Left = func(node string) bool {
			_, left := s.departedNodes.Load(node)
			return left
		}
		if m.change != nil {
			m.change(c)
		}
	})

	m.convert.Store(true)
	return m
}

func (m *bucketAggregator) restart(change func(*collect.Config)) {
	m.t.Helper()
	m.change = change
	m.reopen(m.t)
}

// advanceAndSync advances the clock by d, and then runs archiving and retention on the aggregators until
// each has seen the others' changes.
func (s *bucketFixture) advanceAndSync(d time.Duration, members ...*bucketAggregator) {
	s.t.Helper()
	s.clockOffset.Add(int64(d))
	for range 3 {
		s.clockOffset.Add(int64(31 * time.Second))
		for _, m := range members {
			if err := m.Archive(s.t.Context()); err != nil {
				s.t.Fatal(err)
			}
			if err := m.DeleteOld(); err != nil {
				s.t.Fatal(err)
			}
		}
	}
}

func (m *bucketAggregator) receive(from, to int) {
	m.t.Helper()
	m.log.send(m.t, m.Aggregator, from, to)
}

// copyFrom copies the records that the other aggregator currently stores.
func (m *bucketAggregator) copyFrom(other *bucketAggregator) {
	m.t.Helper()
	cfg := collect.CopierConfig{Interval: 2 * time.Millisecond, AggregatorKey: public,
		Admit: func(context.Context) error { return nil }, Peers: func() []string { return []string{"peer"} }}
	l := &peerLink{peer: &copyingAggregator{copier: other.NewCopier(cfg)}}
	cfg.Connect = func(string) (iapmeshv1.AuditCopyServiceClient, func(), error) { return l, func() {}, nil }

	ctx, cancel := context.WithCancel(m.t.Context())
	var group sync.WaitGroup
	defer group.Wait()
	defer cancel()
	group.Go(func() { _ = m.NewCopier(cfg).Run(ctx) })
	l.settle(m.t)
}

// checkRecords fails the test unless this aggregator alone finds and proves the records with from ≤ seq <
// to. Earlier records must be reported as deleted.
func (m *bucketAggregator) checkRecords(from, to int) {
	m.t.Helper()
	for _, f := range []collect.Filter{{}, {User: "ana@example.com", Newest: true, Limit: 1000}} {
		if got := paths(m.t, m.Aggregator, f); !slices.Equal(got, numbers(from, to)) {
			m.t.Errorf("search %+v found %d records, want the records from %d to %d", f, len(got), from, to)
		}
	}

	report := prove(m.t, listen(m.t, m.Aggregator))
	var deleted uint64
	for _, f := range report.Findings() {
		if f.Kind == audit.FindingDeleted {
			deleted = f.To
		} else if f.Kind != audit.FindingClock {
			m.t.Errorf("unexpected verification finding: %v", f)
		}
	}

	if len(report.Runs) != 1 || int(report.Runs[0].Proved) != to-from || int(deleted) != from {
		m.t.Errorf("runs = %+v, want a proof of the records from %d to %d", report.Runs, from, to)
	}
}

// checkSearchFails fails the test unless a search ends with an error that contains text.
func (m *bucketAggregator) checkSearchFails(text string) {
	m.t.Helper()
	var err error
	for _, err = range m.Records(m.t.Context(), collect.Filter{}) {
	}
	if err == nil || !strings.Contains(err.Error(), text) {
		m.t.Errorf("search: got error %v, want one that contains %q", err, text)
	}
}

// checkBucketWarning fails the test unless BucketTrouble returns an error that contains text. If text is
// empty, it expects no error.
func (m *bucketAggregator) checkBucketWarning(text string) {
	m.t.Helper()
	if _, err := m.BucketTrouble(); (err == nil) != (text == "") || err != nil && !strings.Contains(err.Error(), text) {
		m.t.Errorf("BucketTrouble: got error %v, want %q", err, text)
	}
}

// recordsOnDisk counts the local files that contain records.
func (m *bucketAggregator) recordsOnDisk() int {
	m.t.Helper()
	n := len(m.files(m.t, ".parquet")) + len(m.files(m.t, ".index"))
	for _, path := range m.files(m.t, ".segment") {
		if bytes.Contains(must.Get(os.ReadFile(path)), []byte("billing")) {
			n++
		}
	}
	return n
}

func (s *bucketFixture) client() *objects.Bucket {
	b := must.Get(objects.NewBucket(s.bucket))
	s.t.Cleanup(b.Close)
	return b
}

// objects lists the objects in the bucket whose names contain all of the given texts.
func (s *bucketFixture) objects(texts ...string) []objects.Object {
	return slices.DeleteFunc(must.Get(s.client().List(s.t.Context(), "")), func(o objects.Object) bool {
		return slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(o.Name, text) })
	})
}

func (s *bucketFixture) put(name string, content []byte) {
	s.t.Helper()
	o := objects.Object{Name: name, Size: int64(len(content))}
	if err := s.client().Put(s.t.Context(), o, bytes.NewReader(content)); err != nil {
		s.t.Fatal(err)
	}
}
