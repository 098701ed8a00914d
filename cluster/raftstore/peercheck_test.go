package raftstore_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// peerCheckGroup is a group of three whose members check with their peers before they take part in Raft.
type peerCheckGroup struct {
	*group
	mu sync.Mutex
	up map[string]*member // the members that respond to peer checks; guarded by mu
}

func newPeerCheckGroup(t *testing.T, adjust func(int, *raftstore.Config)) *peerCheckGroup {
	t.Helper()
	c := &peerCheckGroup{up: map[string]*member{}}
	c.group = newGroup(t, 3, func(i int, cfg *raftstore.Config) {
		adjust(i, cfg)
		own := cfg.NodeID
		for other := range 3 {
			cfg.Known = append(cfg.Known, raftstore.Server{ID: fmt.Sprintf("node-%d", other)})
		}

		cfg.Ask = func(ctx context.Context, who raftstore.Server, _ uint64) (raftstore.Answer, error) {
			c.mu.Lock()
			m, bootstrap := c.up[who.ID], len(c.up) == 0
			c.mu.Unlock()
			if m == nil {
				return raftstore.Answer{Leads: bootstrap}, map[bool]error{false: errors.New("it is down")}[bootstrap]
			}

			id, addr := m.Leader()
			a := raftstore.Answer{Leader: raftstore.Server{ID: id, Addr: addr}, Leads: id == who.ID &&
				m.Barrier(ctx) == nil}
			if e, err := m.Get(ctx, "reached/"+own); err == nil {
				a.Reached, _ = strconv.ParseUint(string(e.Value), 10, 64)
			}
			return a, nil
		}
	})

	c.mu.Lock() // a member may still be asking its peers
	for _, m := range c.members {
		c.up[m.cfg.NodeID] = m
	}
	c.mu.Unlock()

	c.waitAll(c.commit(txntest.Put("before", "all")))
	return c
}

// waitAll waits until every member has applied the revision.
func (c *peerCheckGroup) waitAll(at store.Revision) {
	c.t.Helper()
	for _, m := range c.members {
		txntest.Wait(c.t, m, at)
	}
}

// stopMembers stops the given members, which then no longer respond to peer checks.
func (c *peerCheckGroup) stopMembers(members ...*member) {
	c.mu.Lock()
	for _, m := range members {
		delete(c.up, m.cfg.NodeID)
	}
	c.mu.Unlock()
	for _, m := range members {
		_ = m.wait() // ignore the error: a leader may find no member to hand over to
		c.members = c.others(m)
	}
}

// restartMember starts a member from a data directory, at the address of an earlier member.
func (c *peerCheckGroup) restartMember(cfg raftstore.Config, addr string) *member {
	c.t.Helper()
	cfg.Bootstrap = false
	m := c.start(cfg, addr)
	c.mu.Lock()
	c.up[cfg.NodeID] = m
	c.mu.Unlock()
	c.members = append(c.members, m)
	return m
}

// recordLogPosition commits to the replicated state how far a member's log has reached.
func (c *peerCheckGroup) recordLogPosition(m *member) {
	c.t.Helper()
	c.commit(txntest.Put("news", "for all"))
	waittest.Eventually(c.t, "the member's log has grown since it started", func() bool { return m.Reached() > 0 })
	c.waitAll(c.commit(txntest.Put("reached/"+m.cfg.NodeID, strconv.FormatUint(m.Reached(), 10))))
}

// A commit that two of three members acknowledged must survive if one of them loses it while the other is
// down. This holds as long as the group can tell that the member's log is outdated, or the member has no
// state at all.
func TestVoterWithLostLogDoesNotVote(t *testing.T) {
	t.Parallel()
	for name, restoreDisk := range map[string]func(c *peerCheckGroup, old raftstore.Config, addr string) *member{
		"its disk was put back": func(c *peerCheckGroup, old raftstore.Config, addr string) *member {
			m := c.restartMember(old, addr)
			err := <-m.done
			m.done <- nil
			if !errors.Is(err, raftstore.ErrOutdated) {
				c.t.Fatalf("Run with an outdated disk: got error %v, want ErrOutdated", err)
			}
			c.stopMembers(m)
			return c.restartMember(old, addr)
		},
		"its disk is new": func(c *peerCheckGroup, old raftstore.Config, addr string) *member {
			old.Dir = c.t.TempDir() + "/new"
			return c.restartMember(old, addr)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newPeerCheckGroup(t, fastTiming)
			a := g.leader()
			b, c := g.others(a)[0], g.others(a)[1]

			old := crashCopy(t, b)
			g.stopMembers(b)
			b = g.restartMember(b.cfg, b.addr)
			g.recordLogPosition(b)
			g.stopMembers(c)
			g.waitAll(g.commit(txntest.Put("denied/u001", "blocked")))
			g.stopMembers(b, a)

			behind := g.restartMember(c.cfg, c.addr)
			forgetful := restoreDisk(g, old, b.addr)
			waittest.Eventually(t, "the member with the restored disk waits for a leader", forgetful.Waiting)
			waittest.Eventually(t, "the lagging member is a candidate that cannot win",
				func() bool { return behind.State().Role == "candidate" })

			g.restartMember(a.cfg, a.addr)
			g.waitAll(g.commit(txntest.Put("after", "all")))
			for _, m := range g.members {
				if got := value(t, m, "denied/u001"); got != "blocked" {
					t.Errorf("value at %s = %q, want \"blocked\"", m.cfg.NodeID, got)
				}
			}
		})
	}
}

// Two of three disks are restored from old copies, and no member knows. New revisions must still be later
// than the lost ones, even though the copies know nothing of the leaders that wrote those.
func TestNewRevisionsExceedLostRevisions(t *testing.T) {
	t.Parallel()
	g := newPeerCheckGroup(t, fastTiming)
	a := g.leader()
	b, c := g.others(a)[0], g.others(a)[1]
	oldB, oldC := crashCopy(t, b), crashCopy(t, c)

	for range 3 {
		g.retryAtLeader(nil, func(leader *member) error { return leader.TransferLeadership(t.Context()) })
	}
	lost := g.commit(txntest.Put("denied/u001", "blocked"))
	g.waitAll(lost)

	g.stopMembers(b, c, a)
	g.restartMember(oldB, b.addr)
	g.restartMember(oldC, c.addr)
	if next := g.commit(txntest.Put("denied/u002", "blocked")); !lost.Before(next) {
		t.Errorf("lost revision = %s, next revision = %s; want the next one to be later", lost.Exact(), next.Exact())
	}
}

// A restarted member must not take leadership from the current leader.
func TestRestartDoesNotChangeLeader(t *testing.T) {
	t.Parallel()
	g := newPeerCheckGroup(t, func(int, *raftstore.Config) {})
	a := g.leader()
	b, term := g.others(a)[0], a.State().Term
	g.recordLogPosition(b)

	g.stopMembers(b)
	g.restartMember(b.cfg, b.addr)
	g.waitAll(txntest.Commit(t, a, txntest.Put("one", "restarted")))
	if now := a.State(); now.Term != term || now.Role != "leader" {
		t.Errorf("the leader is now a %s in term %d, want it still the leader in term %d", now.Role, now.Term, term)
	}
}

// After a power cut, two of the three members resume without intervention, and the third joins them later.
func TestClusterRecoversFromPowerLossUnattended(t *testing.T) {
	t.Parallel()
	g := newPeerCheckGroup(t, fastTiming)
	members := slices.Clone(g.members)
	for _, m := range members {
		g.recordLogPosition(m)
	}

	var crashed []raftstore.Config
	for _, m := range members {
		crashed = append(crashed, crashCopy(t, m))
	}

	g.stopMembers(members...)
	for i, m := range members {
		g.restartMember(crashed[i], m.addr)
		if i > 0 {
			g.waitAll(g.commit(txntest.Put("k", fmt.Sprint(i+1, " of three"))))
		}
	}
}

func TestStaleResponseFromDeadMemberDoesNotBlockVoting(t *testing.T) {
	t.Parallel()
	g := newPeerCheckGroup(t, fastTiming)
	members := slices.Clone(g.members)
	g.stopMembers(members...)
	first, second, dead := members[0].cfg, members[1].cfg, members[2].cfg.NodeID

	var spoke atomic.Bool
	ask := first.Ask
	first.Ask = func(ctx context.Context, who raftstore.Server, last uint64) (raftstore.Answer, error) {
		if who.ID == dead && !spoke.Swap(true) {
			return raftstore.Answer{Leader: raftstore.Server{ID: dead}}, nil
		}
		if !spoke.Load() {
			return raftstore.Answer{}, errors.New("it is down")
		}
		return ask(ctx, who, last)
	}

	g.restartMember(first, members[0].addr)
	waittest.Eventually(t, "the third has answered once", spoke.Load)
	g.restartMember(second, members[1].addr)
	g.waitAll(g.commit(txntest.Put("k", "two of three")))
}

// A member that knows no current address of its peers checks with the leader at the address that the leader
// connects from.
func TestMemberFindsLeaderFromInboundConnection(t *testing.T) {
	t.Parallel()
	g := newPeerCheckGroup(t, fastTiming)
	members := slices.Clone(g.members)
	late := members[2]
	g.stopMembers(late)

	cfg := late.cfg
	cfg.Dir = t.TempDir()
	cfg.Ask = func(ctx context.Context, who raftstore.Server, last uint64) (raftstore.Answer, error) {
		if !slices.ContainsFunc(members, func(m *member) bool { return m.addr == who.Addr }) {
			return raftstore.Answer{}, errors.New("nobody is there")
		}
		return late.cfg.Ask(ctx, who, last)
	}

	g.restartMember(cfg, late.addr)
	g.waitAll(g.commit(txntest.Put("k", "three of three")))
}

// The only member of a group has no peers to check with.
func TestSingleMemberSkipsPeerCheck(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) {
		c.Heartbeat = 100 * time.Millisecond
		c.Ask = func(context.Context, raftstore.Server, uint64) (raftstore.Answer, error) {
			return raftstore.Answer{}, errors.New("nobody is there")
		}
	})
	m := g.leader()
	before := g.commit(txntest.Put("k", "v"))

	m.end(t)
	m.cfg.Bootstrap = false
	g.members = []*member{g.start(m.cfg, m.addr)}
	if next := g.commit(txntest.Put("k", "w")); next.Term < before.Term+1000 {
		t.Errorf("term went from %d to %d, want a jump of at least 1000 so that a copy of the disk cannot have used the same term",
			before.Term, next.Term)
	}
}
