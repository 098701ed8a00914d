package collect_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// copyingAggregator is an aggregator with a running copier. It has no peers until copyFromPeer adds one.
type copyingAggregator struct {
	*server
	copier   *collect.Copier
	dir      string
	registry *prometheus.Registry
	ahead    atomic.Int64 // offset of the aggregator's clock
	admitted atomic.Int64 // number of authorization checks that will still succeed
	end      func()

	mu    sync.Mutex
	peers map[string]*peerLink
}

// startCopying starts an aggregator and its copier on the store in dir. The name must begin with "agg".
func startCopying(t testing.TB, name, dir string, r retention) *copyingAggregator {
	t.Helper()
	c := &copyingAggregator{dir: dir, registry: prometheus.NewRegistry()}
	c.admitted.Store(1 << 62)
	if r.now == nil {
		r.now = func() time.Time { return time.Now().Add(time.Duration(c.ahead.Load())) }
	}

	a, err := collect.Open(collect.Config{
		Dir: dir, Mesh: "m", Node: name, Signer: audit.SignWith(key(name)), NodeKey: public, Now: r.now,
		Keep: r.keep, KeepBytes: r.bytes, MaxPending: 1 << 20, Registerer: c.registry,
		Convert: func() bool { return true },
		Peer:    func(context.Context) (string, error) { return "n1", nil },
	})
	if err != nil {
		t.Fatal(err)
	}

	c.server = listen(t, a)
	c.copier = a.NewCopier(collect.CopierConfig{
		Interval: 2 * time.Millisecond,
		Peers: func() (names []string) {
			c.mu.Lock()
			defer c.mu.Unlock()
			for name := range c.peers {
				names = append(names, name)
			}
			return names
		},
		Connect: func(name string) (iapmeshv1.AuditCopyServiceClient, func(), error) {
			c.mu.Lock()
			defer c.mu.Unlock()
			if c.peers[name] == nil {
				return nil, nil, fault.New(fault.NotFound, "no node %s", name)
			}
			return c.peers[name], func() {}, nil
		},
		Admit: func(context.Context) error {
			if c.admitted.Add(-1) < 0 {
				return fault.New(fault.Denied, "revoked")
			}
			return nil
		},
		AggregatorKey: func(name string) (ed25519.PublicKey, error) {
			if name == "unknown" {
				return nil, fault.New(fault.NotFound, "no node %s", name)
			}
			if !strings.HasPrefix(name, "agg") {
				return nil, fault.New(fault.Denied, "node %s is no aggregator", name)
			}
			return public(name)
		},
	})

	ctx, cancel := context.WithCancel(context.Background())
	var group sync.WaitGroup
	group.Go(func() { _ = c.copier.Run(ctx) })
	c.end = func() {
		cancel()
		group.Wait()
		c.stop()
	}
	t.Cleanup(c.end)
	return c
}

// peerLink is an in-memory connection to a peer's copy service.
type peerLink struct {
	peer                 *copyingAggregator
	name                 string
	lists, runs, fetches atomic.Int64
	bytes                atomic.Int64
	fakeReply            func(n int) []byte // if set, supplies the nth message in place of the peer; a nil message ends the stream
}

func (l *peerLink) ListRanges(
	ctx context.Context, req *iapmeshv1.ListRangesRequest, _ ...grpc.CallOption,
) (*iapmeshv1.ListRangesResponse, error) {
	defer l.lists.Add(1)
	resp, err := l.peer.copier.ListRanges(ctx, req)
	l.runs.Add(int64(len(resp.GetRuns())))
	return resp, err
}

func (l *peerLink) FetchRanges(
	ctx context.Context, req *iapmeshv1.FetchRangesRequest, _ ...grpc.CallOption,
) (iapmeshv1.AuditCopyService_FetchRangesClient, error) {
	l.fetches.Add(1)
	if l.fakeReply != nil {
		return &rangesStream{next: l.fakeReply, end: io.EOF}, nil
	}

	answer := &rangesServerStream{ctx: ctx}
	end := l.peer.copier.FetchRanges(req, answer)
	if end == nil {
		end = io.EOF
	}
	l.bytes.Add(int64(len(slices.Concat(answer.messages...))))
	return &rangesStream{next: messages(answer.messages...), end: end}, nil
}

func messages(all ...[]byte) func(int) []byte {
	return func(n int) []byte {
		if n < len(all) {
			return all[n]
		}
		return nil
	}
}

// rangesServerStream is the server side of a FetchRanges call, and rangesStream is the client side.
type rangesServerStream struct {
	grpc.ServerStream
	ctx      context.Context
	messages [][]byte
}

func (f *rangesServerStream) Context() context.Context { return f.ctx }

func (f *rangesServerStream) Send(m *iapmeshv1.FetchRangesResponse) error {
	f.messages = append(f.messages, m.Frames)
	return nil
}

type rangesStream struct {
	grpc.ClientStream
	n    int
	next func(n int) []byte
	end  error
}

func (f *rangesStream) Recv() (*iapmeshv1.FetchRangesResponse, error) {
	frames := f.next(f.n)
	if f.n++; frames == nil {
		return nil, f.end
	}
	return &iapmeshv1.FetchRangesResponse{Frames: frames}, nil
}

// copyFromPeer adds a peer for the aggregator to copy from, and waits until the copier has tried it.
func (c *copyingAggregator) copyFromPeer(t testing.TB, l *peerLink) *peerLink {
	t.Helper()
	c.mu.Lock()
	if c.peers == nil {
		c.peers = map[string]*peerLink{}
	}
	l.name = fmt.Sprint("peer-", len(c.peers))
	c.peers[l.name] = l
	c.mu.Unlock()
	return l.settle(t)
}

// settle waits until the copier has started and finished a new comparison with the peer.
func (l *peerLink) settle(t testing.TB) *peerLink {
	t.Helper()
	until := l.lists.Load() + 3
	waittest.Eventually(t, "the copier has finished a comparison with its peer",
		func() bool { return l.lists.Load() >= until })
	return l
}

// receive ships the frames to the aggregator as node n1, and fails the test unless every checkpoint is
// acknowledged.
func (c *copyingAggregator) receive(t testing.TB, s runFrames) {
	t.Helper()
	var in []*iapmeshv1.ShipRequest
	checkpoints := 0
	for _, f := range s {
		m := &iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Frames{
			Frames: &iapmeshv1.ShipFrames{Run: f.Run.String(), Frames: audit.AppendFrame(nil, f)}}}
		if f.Kind == audit.CheckpointFrame {
			checkpoints++
			m.Message = &iapmeshv1.ShipRequest_Checkpoint{
				Checkpoint: &iapmeshv1.ShipCheckpoint{Run: f.Run.String(), Note: f.Body}}
		}
		in = append(in, m)
	}

	if _, acks, err := shipMessages(c.Aggregator, "n1", in...); len(acks) != checkpoints {
		t.Fatalf("acknowledged checkpoints = %d, want %d; error: %v", len(acks), checkpoints, err)
	}
}

// archive advances the clock by two hours and converts all segments into packs.
func (c *copyingAggregator) archive(t testing.TB) {
	t.Helper()
	c.ahead.Add(int64(2 * time.Hour))
	if err := c.Archive(t.Context()); err != nil {
		t.Fatal(err)
	}
	if len(must.Get(filepath.Glob(filepath.Join(c.dir, "archive", "*", "*", "*.parquet")))) == 0 {
		t.Fatal("Archive created no pack, want at least one")
	}
}

// checkProved fails the test unless this aggregator alone proves the given number of records, with exactly
// the given kinds of findings.
func (c *copyingAggregator) checkProved(t testing.TB, records uint64, kinds ...audit.FindingKind) {
	t.Helper()
	report := prove(t, c.server)
	var proved uint64
	for _, run := range report.Runs {
		proved += run.Proved
	}

	var found []audit.FindingKind
	for _, f := range report.Findings() {
		if f.Kind != audit.FindingClock { // expected, because the test records are dated 1970
			found = append(found, f.Kind)
		}
	}

	if proved != records || !slices.Equal(found, kinds) {
		t.Errorf("proved %d records with the findings %v, want %d with %v", proved, report.Findings(), records, kinds)
	}
}

// metric returns the value of the metric iapmesh_audit_aggregator_<name>.
func (c *copyingAggregator) metric(name string) float64 {
	for _, f := range must.Get(c.registry.Gather()) {
		if m := f.GetMetric()[0]; f.GetName() == "iapmesh_audit_aggregator_"+name {
			return m.GetCounter().GetValue() + m.GetGauge().GetValue()
		}
	}
	return -1
}

// countersigned returns the frames as the named aggregator would have stored them at the given time.
func (s runFrames) countersigned(by string, at time.Time) runFrames {
	out := slices.Clone(s)
	for i, f := range out {
		if f.Kind == audit.CheckpointFrame {
			out[i].Body = must.Get(audit.Countersign(f.Body, by, audit.SignWith(key(by)), at))
		}
	}
	return out
}

func (s runFrames) frames() (raw []byte) {
	for _, f := range s {
		raw = audit.AppendFrame(raw, f)
	}
	return raw
}
