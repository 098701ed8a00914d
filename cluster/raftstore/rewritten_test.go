package raftstore_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// unusedTransport returns a transport for a member that is only read and never runs.
func unusedTransport(t *testing.T, g *group) raftstore.Transport {
	t.Helper()
	transport, err := g.net.listen("")
	if err != nil {
		t.Fatal(err)
	}
	return transport
}

// One of three voters is restored from an old disk while another is down, so an acknowledged commit is
// lost. The third voter still has that commit, and must not keep its diverging state.
func TestMemberWithLostCommitsIsReset(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		lost, later int  // numbers of lost commits and of commits after the loss
		snapshot    bool // the new leader takes a snapshot, so its log no longer reaches back to the lost commits
	}{
		"the logs differ":                          {1, 1, false},
		"the others' snapshot is from before":      {40, 5, true},
		"the others' snapshot is from after these": {5, 40, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newGroup(t, 3, func(_ int, c *raftstore.Config) { c.TrailingLogs = 1 })
			a := g.leader()
			b, c := g.others(a)[0], g.others(a)[1]
			before := txntest.Commit(t, a, txntest.Put("before", "all"))
			for _, m := range g.members {
				txntest.Wait(t, m, before)
			}

			old := crashCopy(t, b) // the old disk that is restored later
			c.end(t)
			var lost store.Revision
			for i := range tc.lost {
				lost = txntest.Commit(t, a, txntest.Put(fmt.Sprint("lost/", i), "blocked"))
			}
			txntest.Wait(t, b, lost)

			ahead := crashCopy(t, a)
			b.end(t)
			_ = a.wait() // ignore the error: the leader finds no member to hand over to

			g.members = []*member{g.start(old, b.addr), g.start(c.cfg, c.addr)}
			leader := g.elect(g.members...)
			for i := range tc.later {
				txntest.Commit(t, leader, txntest.Put(fmt.Sprint("later/", i), "blocked"))
			}

			shared, overwritten := leader.Overwritten(lost)
			if overwritten != (tc.later >= tc.lost) || overwritten && !shared.Same(before) {
				t.Errorf("Overwritten(%s) = %v after %s; want true after %s if and only if the new log has reached it",
					lost, overwritten, shared, before)
			}
			for _, at := range []store.Revision{before, {Epoch: lost.Epoch, Index: lost.Index},
				{Epoch: lost.Epoch + 1, Term: lost.Term, Index: lost.Index}} {
				if _, overwritten := leader.Overwritten(at); overwritten {
					t.Errorf("Overwritten(%s) = true, want false", at.Exact())
				}
			}

			if tc.snapshot {
				if err := leader.Snapshot(t.Context()); err != nil {
					t.Fatal(err)
				}
			}

			ahead.Bootstrap = false
			back := g.start(ahead, a.addr)
			err := <-back.done
			back.done <- nil
			if !errors.Is(err, raftstore.ErrRewritten) {
				t.Fatalf("Run of the member with the lost commits: got error %v, want ErrRewritten", err)
			}

			back = g.start(ahead, a.addr)
			txntest.Wait(t, back, txntest.Commit(t, leader, txntest.Put("after", "all")))
			if got, want := dump(t, back), dump(t, leader); got != want {
				t.Errorf("state of the reset member:\n%s\nwant\n%s", got, want)
			}

			aside, err := raftstore.Lost(ahead.Dir)
			if err != nil || len(aside) != 1 {
				t.Fatalf("directories set aside = %v, error %v; want one", aside, err)
			}

			ahead.Dir, ahead.Transport = aside[0], unusedTransport(t, g)
			kept, err := raftstore.Open(ahead)
			if err != nil {
				t.Fatal(err)
			}
			defer kept.Close()
			if e, err := kept.Get(t.Context(), fmt.Sprint("lost/", tc.lost-1)); err != nil || e.Revision != lost {
				t.Errorf("Get in the directory that was set aside = %v, %v; want the last lost commit", e, err)
			}
		})
	}
}
