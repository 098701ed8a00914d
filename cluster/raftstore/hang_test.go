package raftstore_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// newGroupWithHangingDisk starts a group of three. After hold is called for a member, that member's writes
// block until the end of the test.
func newGroupWithHangingDisk(t *testing.T) (g *group, hold func(*member) (held <-chan struct{})) {
	var victim atomic.Pointer[string]
	repaired, held := make(chan struct{}), make(chan struct{}, 1)
	g = newGroup(t, 3, func(_ int, c *raftstore.Config) {
		id := c.NodeID
		c.DiskStall = 16 * time.Second
		c.Writing = func() func() {
			if v := victim.Load(); v != nil && *v == id {
				select {
				case held <- struct{}{}:
				default:
				}
				<-repaired
			}
			return func() {}
		}
	})

	t.Cleanup(func() { close(repaired) })
	return g, func(m *member) <-chan struct{} {
		victim.Store(&m.cfg.NodeID)
		return held
	}
}

func TestLeaderStepsDownIfItCannotPersistNextTerm(t *testing.T) {
	t.Parallel()
	g, hold := newGroupWithHangingDisk(t)
	old := g.leader()

	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	_ = old.RunAsLeader(ctx, func(leading context.Context, _ store.Term) error {
		defer cancel()
		hold(old)
		go old.TransferLeadership(ctx)
		<-leading.Done()
		if ctx.Err() != nil {
			t.Error("the old leader's RunAsLeader context was not canceled in time, want it canceled when the disk hangs")
		}
		return nil
	})
}

func TestStoppingLeaderWithHangingDiskSendsNoHeartbeats(t *testing.T) {
	t.Parallel()
	g, hold := newGroupWithHangingDisk(t)
	old := g.leader()

	held := hold(old)
	go old.Commit(t.Context(), txntest.Put("k", "v"))
	<-held
	old.stop()
	g.awaitSilenceOf(old)
}

// awaitSilenceOf waits until the other members no longer get heartbeats from the leader, which normally
// sends two per second.
func (g *group) awaitSilenceOf(leader *member) {
	g.t.Helper()
	for _, m := range g.others(leader) {
		waittest.Eventually(g.t, m.cfg.NodeID+" hears no leader", func() bool {
			return m.State().LastContact > 2*time.Second
		})
	}
}

func TestSoleMemberToleratesSlowDisk(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) {
		c.DiskStall = 16 * time.Millisecond
		c.Writing = func() func() {
			<-time.After(100 * time.Millisecond)
			return func() {}
		}
	})
	g.commit(txntest.Put("k", "v"))
	g.commit(txntest.Put("k", "w"))
}
