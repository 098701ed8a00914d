package raftstore_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestWritesResumeAfterLeaderIsPartitioned(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 3, fastTiming)

	type leadership struct {
		holder *member
		term   store.Term
		over   <-chan struct{}
	}
	leaderships := make(chan leadership)
	for _, m := range g.members {
		go m.RunAsLeader(t.Context(), func(ctx context.Context, term store.Term) error {
			select {
			case leaderships <- leadership{m, term, ctx.Done()}:
			case <-ctx.Done():
			}
			<-ctx.Done()
			return ctx.Err()
		})
	}

	first := <-leaderships
	old := first.holder
	txntest.Wait(t, old, g.commit(txntest.Put("before", "cut")))

	g.net.Cut(old.addr)
	rev := g.commit(txntest.Put("after", "cut"), old)
	<-first.over // the old leader steps down by itself
	if _, err := old.Commit(t.Context(), txntest.Put("lost", "write")); !fault.Is(err, fault.Unavailable) {
		t.Errorf("commit at the partitioned leader: got error %v, want Unavailable", err)
	}
	if got := value(t, old, "before"); got != "cut" {
		t.Errorf("local read at the partitioned member = %q, want \"cut\"", got)
	}

	fenced := txntest.Put("after", "fenced")
	fenced.Term = first.term
	g.retryAtLeader([]*member{old}, func(leader *member) error {
		_, err := leader.Commit(t.Context(), fenced)
		switch {
		case err == nil:
			t.Error("a commit with the old term succeeded, want Conflict")
		case fault.Is(err, fault.Conflict):
			err = nil
		}
		return err
	})

	g.net.Heal(old.addr)
	for _, m := range g.members {
		txntest.Wait(t, m, rev)
	}
	for _, m := range g.others(old) {
		if got, want := dump(t, m), dump(t, old); got != want {
			t.Errorf("after the partition healed, %s has the state %s, want %s", m.cfg.NodeID, got, want)
		}
	}
}

func TestRetryRepeatsCallsOnlyAfterBrokenConnections(t *testing.T) {
	t.Parallel()
	// Get a real ECONNREFUSED from a socket file that outlives its listener, where no other process can
	// listen.
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: filepath.Join(t.TempDir(), "s")})
	if err != nil {
		t.Fatal(err)
	}
	l.SetUnlinkOnClose(false)
	l.Close()
	_, refused := net.Dial("unix", l.Addr().String())
	if !errors.Is(refused, syscall.ECONNREFUSED) {
		t.Fatalf("dial of the closed socket: got error %v, want ECONNREFUSED", refused)
	}

	for name, tc := range map[string]struct {
		failing error
		calls   int
	}{
		"connection closed":  {fmt.Errorf("decode: %w", io.EOF), 4},
		"connection reset":   {&net.OpError{Op: "write", Err: syscall.ECONNRESET}, 4},
		"nobody listens":     {refused, 1},
		"refused by a peer":  {errors.New("not now"), 1},
		"reset when dialing": {&net.OpError{Op: "dial", Err: syscall.ECONNRESET}, 1},
	} {
		calls := 0
		err := raftstore.Retry(func() error {
			if calls++; calls <= 3 {
				return tc.failing
			}
			return nil
		})
		if calls != tc.calls || (err == nil) != (tc.calls == 4) {
			t.Errorf("%s: %d calls, error %v, want %d calls", name, calls, err, tc.calls)
		}
	}

	endless := 0
	if err := raftstore.Retry(func() error { endless++; return io.EOF }); !errors.Is(err, io.EOF) ||
		endless > 10 {
		t.Errorf("Retry against a member that closes every connection: %d calls, error %v; want at most 10 and io.EOF",
			endless, err)
	}
}

func TestFollowersReportLeader(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 3, nil)
	leader := g.leader()
	rev := txntest.Commit(t, leader, txntest.Put("k", "v"))

	for _, m := range g.others(leader) {
		txntest.Wait(t, m, rev)
		_, commitErr := m.Commit(t.Context(), txntest.Put("k", "w"))
		_, syncErr := m.Sync(t.Context())
		for what, err := range map[string]error{
			"commit": commitErr, "sync": syncErr,
			"add voter": m.AddVoter(t.Context(), "node-7", "127.0.0.1:1"),
			"transfer":  m.TransferLeadership(t.Context()),
		} {
			var elsewhere *raftstore.NotLeaderError
			if !errors.As(err, &elsewhere) || elsewhere.ID != leader.cfg.NodeID || elsewhere.Addr != leader.addr ||
				!fault.Is(err, fault.Unavailable) {
				t.Errorf("%s at follower %s: got error %v, want a NotLeaderError with the leader's name and address",
					what, m.cfg.NodeID, err)
			}
		}

		if st := m.State(); st.Role != "follower" || m.Revision() != rev ||
			st.LastContact < 0 || st.Term == 0 {
			t.Errorf("state of %s = %+v, want an up-to-date follower with a term and contact to the leader", m.cfg.NodeID, st)
		}
	}
}

func TestLeaderWithoutQuorumNeitherCommitsNorSyncs(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 3, fastTiming)
	leader := g.leader()
	rev := g.commit(txntest.Put("k", "v"))
	txntest.Wait(t, leader, rev)

	for _, m := range g.others(leader) {
		m.end(t)
	}

	// The leader may not have noticed yet. In that case the commit is in doubt, and the quorum round gets no
	// replies.
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if _, err := leader.Commit(ctx, txntest.Put("k", "w")); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Commit without a quorum: got error %v, want Unavailable", err)
	}
	if err := leader.QuorumRound(ctx); !fault.Is(err, fault.Unavailable) || ctx.Err() != nil {
		t.Errorf("QuorumRound without a quorum: got error %v, want Unavailable before the deadline", err)
	}
	if e, err := leader.Get(t.Context(), "k"); err != nil || e.Revision != rev {
		t.Errorf("local read = %+v, %v; want the entry at its committed revision", e, err)
	}
}

func TestCanceledCommitReportsUnknownOutcome(t *testing.T) {
	t.Parallel()
	disk := newFaultyDisk()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { *c = raftstore.WithDisk(*c, disk.wrap) })
	m := g.leader()

	disk.stalls.Store(true)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() {
		<-disk.stalled // the entry is about to be written
		cancel()
	}()

	_, err := m.Commit(ctx, txntest.Put("k", "v"))
	if !errors.Is(err, store.ErrInDoubt) || !errors.Is(err, context.Canceled) {
		t.Errorf("Commit: got error %v, want both ErrInDoubt and context.Canceled", err)
	}

	disk.stalls.Store(false)
	close(disk.gate)
	waittest.Eventually(t, "the commit that was in doubt is applied", func() bool {
		_, err := m.Get(t.Context(), "k")
		return err == nil
	})
}

func TestGracefulStopTransfersLeadership(t *testing.T) {
	t.Parallel()
	// With this heartbeat timeout, only a leadership transfer can produce a new leader in time.
	g := newGroup(t, 3, func(_ int, c *raftstore.Config) { c.Heartbeat = time.Hour })
	old := g.leader()
	rev := txntest.Commit(t, old, txntest.Put("k", "v"))
	for _, m := range g.members {
		txntest.Wait(t, m, rev)
	}

	old.end(t)
	txntest.Commit(t, g.leader(old), txntest.Put("k", "w"))
}

// faultyDisk is a log store whose writes stall or fail on demand.
type faultyDisk struct {
	raft.LogStore
	stalls, fails atomic.Bool
	gate          chan struct{} // closing it releases stalled writes
	stalled       chan struct{} // signals that a write has stalled; capacity 1
}

func newFaultyDisk() *faultyDisk {
	return &faultyDisk{gate: make(chan struct{}), stalled: make(chan struct{}, 1)}
}

func (d *faultyDisk) wrap(inner raft.LogStore) raft.LogStore {
	d.LogStore = inner
	return d
}

func (d *faultyDisk) StoreLogs(logs []*raft.Log) error {
	if d.fails.Load() {
		return errors.New("input/output error")
	}
	if d.stalls.Load() {
		select {
		case d.stalled <- struct{}{}:
		default:
		}
		<-d.gate
	}
	return d.LogStore.StoreLogs(logs)
}

// diskStallLimit is the write timeout in tests that inject a disk failure. It is longer than a write takes
// on a loaded machine.
const diskStallLimit = 10 * time.Second

func TestStalledDiskStopsLeader(t *testing.T) {
	t.Parallel()
	disks := make([]*faultyDisk, 3)
	g := newGroup(t, 3, func(i int, c *raftstore.Config) {
		disks[i] = newFaultyDisk()
		*c = raftstore.WithDisk(*c, disks[i].wrap)
		c.DiskStall = diskStallLimit
	})

	for i, m := range g.members {
		if m != g.leader() {
			continue
		}
		t.Cleanup(func() { close(disks[i].gate) })
		disks[i].stalls.Store(true)
		go m.Commit(t.Context(), txntest.Put("k", "v"))

		select {
		case err := <-m.done:
			m.done <- err
			if !errors.Is(err, raftstore.ErrDiskStalled) {
				t.Errorf("Run: got error %v, want ErrDiskStalled", err)
			}
		case <-time.After(patience):
			t.Fatal("timed out waiting until Run returns after the disk stalled")
		}

		g.awaitSilenceOf(m)
		g.elect(g.others(m)...)
		txntest.Commit(t, g.leader(m), txntest.Put("k", "w"))
		return
	}
}

func TestFailingDiskStopsMember(t *testing.T) {
	t.Parallel()
	disk := newFaultyDisk()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) {
		*c = raftstore.WithDisk(*c,
			disk.wrap)
		c.DiskStall = diskStallLimit
	})
	m := g.leader()

	disk.fails.Store(true)
	if _, err := m.Commit(t.Context(), txntest.Put("k", "v")); !errors.Is(err, store.ErrInDoubt) {
		t.Errorf("Commit on a failing disk: got error %v, want ErrInDoubt", err)
	}

	err := <-m.done
	m.done <- err
	if !errors.Is(err, raftstore.ErrDiskFailed) {
		t.Errorf("Run: got error %v, want ErrDiskFailed", err)
	}
}

// Without the nudge, the followers of an idle group learn of a commit only after one to two times
// CommitTimeout. Here that is longer than the test waits.
func TestFollowersLearnOfCommitImmediately(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 3, func(_ int, c *raftstore.Config) { c.CommitTimeout = 10 * patience })
	leader := g.leader()
	waittest.Eventually(t, "the leader has a pipeline to every follower", func() bool { // a nudge is lost while Raft is still opening a pipeline
		rev := txntest.Commit(t, leader, txntest.Put("k", "warm"))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		return !slices.ContainsFunc(g.members, func(m *member) bool { return m.Wait(ctx, rev) != nil })
	})

	for i := range 5 {
		rev := txntest.Commit(t, leader, txntest.Put("k", fmt.Sprint(i)))
		for _, m := range g.members {
			txntest.Wait(t, m, rev)
		}
	}
}

func TestLaggingFollowerCatchesUpFromSnapshot(t *testing.T) {
	t.Parallel()
	const canary = "canary-77aa"
	g := newGroup(t, 3, func(_ int, c *raftstore.Config) { c.TrailingLogs = 8 })
	leader := g.leader()
	behind := g.others(leader)[0]
	before := txntest.Commit(t, leader, txntest.Put("k", "before"))
	txntest.Wait(t, behind, before)

	g.net.Cut(behind.addr)
	for i := range 40 {
		txntest.Commit(t, leader, txntest.Put(fmt.Sprint(canary, "/", i%30), fmt.Sprint(canary, i)))
	}
	if err := leader.Snapshot(t.Context()); err != nil {
		t.Fatal(err)
	}
	rev := txntest.Commit(t, leader, store.Txn{Deletes: []string{"k"}})

	g.net.Heal(behind.addr)
	for c, err := range behind.Watch(t.Context(), before) {
		if err != nil {
			t.Fatal(err)
		}
		if c.Reset {
			break // a reset is the only way to catch up from here
		}
		t.Fatalf("got an incremental change at %v, want a reset because the log was truncated", c.Revision)
	}

	txntest.Wait(t, behind, rev)
	if got, want := dump(t, behind), dump(t, leader); got != want {
		t.Errorf("follower's state after the snapshot = %s\nwant %s", got, want)
	}

	// The follower stores the snapshot under its own seal, and can restart from it.
	behind.end(t)
	if got := dump(t, g.start(behind.cfg, behind.addr)); got != dump(t, leader) {
		t.Error("the follower's state after a restart differs from the leader's")
	}
}

func TestMembersCanBeAddedPromotedAndRemoved(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, nil)
	first := g.leader()
	cfg := first.cfg
	cfg.Dir, cfg.NodeID, cfg.Bootstrap = t.TempDir(), "node-b", false
	b := g.start(cfg, "")

	if err := first.AddNonvoter(t.Context(), "node-b", b.addr); err != nil {
		t.Fatal(err)
	}
	txntest.Wait(t, b, txntest.Commit(t, first, txntest.Put("k", "v")))
	want := []raftstore.Server{{ID: "node-0", Addr: first.addr, Voter: true}, {ID: "node-b", Addr: b.addr}}
	if got, err := first.Servers(); err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("Servers() = %v, %v; want %v", got, err, want)
	}

	if err := first.AddVoter(t.Context(), "node-b", b.addr); err != nil {
		t.Fatal(err)
	}
	if err := first.TransferLeadershipTo(t.Context(), "node-b", b.addr); err != nil {
		t.Fatal(err)
	}
	g.members = append(g.members, b)
	if leader := g.leader(first); leader != b {
		t.Fatalf("leader after the transfer = %s, want node-b", leader.cfg.NodeID)
	}

	if err := b.RemoveServer(t.Context(), "node-0"); err != nil {
		t.Fatal(err)
	}
	first.end(t)
	txntest.Commit(t, b, txntest.Put("k", "alone again"))
	if got, err := b.Servers(); err != nil || len(got) != 1 {
		t.Errorf("Servers() after the removal = %v, %v; want one member", got, err)
	}
}

func TestNewEpochResetsWatches(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, nil)
	m := g.leader()
	r1 := txntest.Commit(t, m, txntest.Put("k", "v"))

	r2, err := m.AdvanceEpoch(t.Context(), 5)
	if err != nil || r2.Epoch != 5 || !r1.Before(r2) {
		t.Fatalf("AdvanceEpoch(5) = %v, %v; want a later revision in epoch 5", r2, err)
	}
	if _, err := m.AdvanceEpoch(t.Context(), 5); !fault.Is(err, fault.Conflict) {
		t.Errorf("AdvanceEpoch to the same epoch: got error %v, want Conflict", err)
	}

	for c, err := range m.Watch(t.Context(), r1) {
		if err != nil || !c.Reset || c.Revision != r2 || len(c.Entries) != 1 || c.Entries[0].Revision != r1 {
			t.Errorf("watch from the old epoch = %+v, %v; want a reset with one entry that keeps its revision", c, err)
		}
		break
	}

	guarded := txntest.Put("k", "w")
	guarded.Guards = []store.Guard{{Key: "k", Revision: r1}} // entries keep their revisions
	if r3 := txntest.Commit(t, m, guarded); r3.Epoch != 5 {
		t.Errorf("revision of the next commit = %v, want epoch 5", r3)
	}

	want := dump(t, m)
	m.end(t)
	if got := dump(t, g.start(m.cfg, m.addr)); got != want {
		t.Errorf("state after a restart = %s, want %s", got, want)
	}
}

func TestLeaderExportsRaftMetrics(t *testing.T) {
	t.Parallel()
	registry := prometheus.NewRegistry()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.Registerer = registry })
	m := g.leader()
	rev := txntest.Commit(t, m, txntest.Put("k", "v"))

	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]float64{}
	for _, f := range families {
		sample := f.GetMetric()[0]
		got[f.GetName()] = sample.GetGauge().GetValue() + float64(sample.GetHistogram().GetSampleCount())
	}

	if got["iapmesh_raft_is_leader"] != 1 || got["iapmesh_raft_commit_seconds"] != 1 ||
		got["iapmesh_raft_term"] < 1 ||
		got["iapmesh_raft_applied_index"] < float64(rev.Index) || got["iapmesh_raft_last_contact_seconds"] != 0 {
		t.Errorf("metrics = %v, want is_leader 1, one commit, a term, a current applied index and last_contact 0", got)
	}
	if problems, err := testutil.GatherAndLint(registry); err != nil || len(problems) > 0 {
		t.Errorf("metric lint problems = %v, error %v; want neither", problems, err)
	}
}

// Raft's own shutdown would wait for the pending dial to the down member.
func TestShutdownDoesNotWaitForDownMember(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.RPCTimeout = time.Minute })
	leader := g.leader()
	if err := leader.AddNonvoter(t.Context(), "node-down", unreachableAddr); err != nil {
		t.Fatal(err)
	}

	began := time.Now()
	leader.end(t)
	if took := time.Since(began); took > 30*time.Second {
		t.Errorf("shutdown took %v, want at most 30s", took)
	}
}
