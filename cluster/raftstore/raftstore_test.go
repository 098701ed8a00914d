package raftstore_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/cluster/storetest"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// history is small, so that the test suite quickly exceeds it.
const history = 32

func TestSingleMemberPassesStoreConformanceSuite(t *testing.T) {
	t.Parallel()
	storetest.Run(t, func(t *testing.T) storetest.Harness {
		g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.History = history })
		m := g.members[0]
		return storetest.Harness{
			Store: m,
			Reopen: func(t *testing.T) store.Store {
				m.end(t)
				m = g.start(m.cfg, m.addr)
				g.members[0] = m
				return g.elect(m)
			},
			Forget: func(t *testing.T) { txntest.Wait(t, m, overflowHistory(t, m)) },
		}
	})
}

// The suite treats the whole group as one store, regardless of which member is the leader.
func TestThreeMemberGroupPassesStoreConformanceSuite(t *testing.T) {
	t.Parallel()
	storetest.Run(t, func(t *testing.T) storetest.Harness {
		g := newGroup(t, 3, func(_ int, c *raftstore.Config) { c.History = history })
		return storetest.Harness{
			Store: groupStore{Reader: g.members[0], group: g},
			Reopen: func(t *testing.T) store.Store {
				if err := g.end(); err != nil {
					t.Errorf("stopping the group failed: %v", err)
				}
				for i, m := range g.members {
					g.members[i] = g.start(m.cfg, m.addr)
				}
				g.elect(g.members...) // the suite needs a leader before it commits
				return groupStore{Reader: g.members[0], group: g}
			},
			Forget: func(t *testing.T) { txntest.Wait(t, g.members[0], overflowHistory(t, g.leader())) },
		}
	})
}

// groupStore reads at one member, commits at the current leader, and calls RunAsLeader on all members.
type groupStore struct {
	store.Reader
	group *group
}

func (s groupStore) Sync(ctx context.Context) (rev store.Revision, err error) {
	err = s.atLeader(ctx, func(m *member) (err error) { rev, err = m.Sync(ctx); return err })
	return rev, err
}

func (s groupStore) Commit(ctx context.Context, t store.Txn) (rev store.Revision, err error) {
	err = s.atLeader(ctx, func(m *member) (err error) { rev, err = m.Commit(ctx, t); return err })
	return rev, err
}

// atLeader tries the members in turn until one does not return a NotLeaderError.
func (s groupStore) atLeader(ctx context.Context, do func(*member) error) error {
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for {
		var elsewhere *raftstore.NotLeaderError
		for _, m := range s.group.members {
			if err := do(m); !errors.As(err, &elsewhere) {
				return err
			}
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (s groupStore) RunAsLeader(ctx context.Context, f func(context.Context, store.Term) error) error {
	ctx, stop := context.WithCancel(ctx)
	errs := make(chan error)
	for _, m := range s.group.members {
		go func() { errs <- m.RunAsLeader(ctx, f) }()
	}

	err := <-errs
	stop()
	for range s.group.members[1:] {
		<-errs
	}
	return err
}

// The suite reads at a follower and commits at the leader.
func TestFollowerPassesReaderConformanceSuite(t *testing.T) {
	t.Parallel()
	storetest.RunReader(t, func(t *testing.T) storetest.ReaderHarness {
		g := newGroup(t, 3, func(_ int, c *raftstore.Config) { c.History = history })
		leader := g.leader()
		follower := g.others(leader)[0]
		return storetest.ReaderHarness{
			Reader: follower,
			Commit: leader.Commit,
			Reopen: func(t *testing.T) store.Reader {
				follower.end(t)
				return g.start(follower.cfg, follower.addr)
			},
			Forget: func(t *testing.T) {
				txntest.Wait(t, follower, overflowHistory(t, leader)) // the follower must apply the changes before they can push older ones out of its history
			},
		}
	})
}

// overflowHistory commits more changes than the history retains, and returns the last revision.
func overflowHistory(t *testing.T, s store.Store) (last store.Revision) {
	t.Helper()
	for range history + 1 {
		last = txntest.Commit(t, s, txntest.Put("forget/it", "now"))
	}
	return last
}
