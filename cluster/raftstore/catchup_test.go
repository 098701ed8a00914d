package raftstore_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// gatedLogStore blocks the write of the entry at index from, and of all later entries, until the gate
// channel is closed.
type gatedLogStore struct {
	raft.LogStore
	from    uint64
	gate    <-chan struct{}
	stalled *atomic.Bool
}

func (d gatedLogStore) StoreLogs(logs []*raft.Log) error {
	if logs[len(logs)-1].Index >= d.from {
		d.stalled.Store(true)
		<-d.gate
	}
	return d.LogStore.StoreLogs(logs)
}

func TestEmptyMemberHidesStaleStateDuringCatchUp(t *testing.T) {
	t.Parallel()
	for name, bySnapshot := range map[string]bool{"from the log": false, "from a snapshot": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newPeerCheckGroup(t, func(_ int, c *raftstore.Config) { c.TrailingLogs = 1 })
			leader := g.leader()
			old := g.others(leader)[0]
			g.stopMembers(old)

			allowed := g.commit(txntest.Put("ana", "allowed"))
			for i := range raft.DefaultConfig().MaxAppendEntries { // keeps the entry that blocks ana out of the first AppendEntries message
				g.commit(txntest.Put("other", fmt.Sprint(i)))
			}
			if bySnapshot {
				if err := leader.Snapshot(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			blocked := g.commit(txntest.Put("ana", "blocked"))
			for _, up := range g.others(old) { // ensures that the next leader knows that the entry is committed
				txntest.Wait(t, up, blocked)
			}

			gate, stalled := make(chan struct{}), new(atomic.Bool)
			open := sync.OnceFunc(func() { close(gate) })
			defer open()
			cfg := old.cfg
			cfg.Dir = t.TempDir()
			m := g.restartMember(raftstore.WithDisk(cfg, func(disk raft.LogStore) raft.LogStore {
				return gatedLogStore{disk, blocked.Index, gate, stalled}
			}), old.addr)

			first := make(chan store.Change, 1)
			go func() {
				for c := range m.Watch(t.Context(), store.Revision{}) {
					first <- c
					return
				}
			}()

			waittest.Eventually(t, "the member has applied the state from before ana was blocked",
				func() bool { return stalled.Load() && !m.Revision().Before(allowed) })
			if e, err := m.Get(t.Context(), "ana"); !fault.Is(err, fault.Unavailable) {
				t.Errorf("Get during catch-up = %q, %v; want Unavailable", e.Value, err)
			}
			crashed := crashCopy(t, m)

			open()
			if c := <-first; !slices.ContainsFunc(c.Entries,
				func(e store.Entry) bool { return string(e.Value) == "blocked" }) {
				t.Errorf("the watch began at %s, want it to include the block at %s", c.Revision, blocked)
			}

			// After a restart without a leader, the member serves a state that has caught up, but not an
			// intermediate one.
			txntest.Wait(t, m, blocked)
			g.stopMembers(append(g.others(leader), leader)...)
			// Simulate a kill after the member applied the catch-up target, but before it removed the catch-up file.
			if err := os.WriteFile(filepath.Join(cfg.Dir, "catch-up"), []byte("1"), 0o600); err != nil {
				t.Fatal(err)
			}
			if got := value(t, g.restartMember(cfg, m.addr), "ana"); got != "blocked" {
				t.Errorf("ana after a restart = %q, want \"blocked\"", got)
			}
			if left := raftstore.CatchUpFile(cfg.Dir); left != "" {
				t.Errorf("the catch-up file %s still exists after a restart, want it removed", left)
			}

			m = g.start(crashed, "")
			if entries, _, err := m.List(t.Context(), ""); !fault.Is(err, fault.Unavailable) {
				t.Errorf("List after a crash during catch-up returned %d entries and error %v, want Unavailable",
					len(entries), err)
			}
			waittest.Eventually(t, "the member waits for a leader", m.Waiting)
		})
	}
}

// The first entry after a start does not carry the commit index, so without the marker file no entry is
// known to be committed.
func TestSingleMemberStartsWithoutCommitMarkerFile(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) {
		c.Heartbeat = 100 * time.Millisecond
		c.Ask = func(context.Context, raftstore.Server, uint64) (raftstore.Answer, error) {
			return raftstore.Answer{}, errors.New("nobody is there")
		}
	})
	m := g.leader()
	g.commit(txntest.Put("ana", "allowed"))
	blocked := g.commit(txntest.Put("ana", "blocked"))

	m.end(t)
	m.cfg.Bootstrap = false
	m = g.start(m.cfg, m.addr)
	waittest.Eventually(t, "the member has begun a new term as leader",
		func() bool { return m.State().Role == "leader" && m.LastIndex() > blocked.Index })

	m.end(t)
	if err := os.Truncate(filepath.Join(m.cfg.Dir, "applied"), 0); err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for c, err := range g.start(m.cfg, m.addr).Watch(ctx, store.Revision{}) {
		if err != nil || c.Revision != blocked {
			t.Errorf("the watch began at %s, want %s; error: %v", c.Revision, blocked, err)
		}
		break
	}
}
