package storetest

import (
	"context"
	"errors"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// leaderRun controls a RunAsLeader call that runs in the background.
type leaderRun struct {
	terms chan store.Term // receives the term each time the leader function starts
	again chan struct{}   // a send makes the running leader function return
	stop  context.CancelFunc
	done  chan error
}

func lead(t *testing.T, s store.Store) *leaderRun {
	ctx, cancel := context.WithCancel(testContext(t))
	l := &leaderRun{terms: make(chan store.Term), again: make(chan struct{}), stop: cancel,
		done: make(chan error, 1)}
	go func() {
		l.done <- s.RunAsLeader(ctx, func(ctx context.Context, term store.Term) error {
			select {
			case l.terms <- term:
			case <-ctx.Done():
				return ctx.Err()
			}
			return wait.For(ctx, l.again)
		})
	}()
	t.Cleanup(cancel)
	return l
}

func (l *leaderRun) term(t *testing.T) store.Term {
	t.Helper()
	select {
	case term := <-l.terms:
		if term == 0 {
			t.Fatal("RunAsLeader passed term 0, want a non-zero term that can fence commits")
		}
		return term
	case err := <-l.done:
		t.Fatalf("RunAsLeader returned before it ran the leader function: %v", err)
	case <-testContext(t).Done():
		t.Fatal("timed out waiting until RunAsLeader runs the leader function")
	}
	return 0
}

// end cancels the RunAsLeader call and waits for it to return.
func (l *leaderRun) end(t *testing.T) {
	t.Helper()
	l.stop()
	select {
	case err := <-l.done:
		if !errors.Is(err, context.Canceled) {
			t.Errorf("RunAsLeader returned %v, want context.Canceled", err)
		}
	case <-testContext(t).Done():
		t.Fatal("RunAsLeader did not return after its context was canceled")
	}
}

func testLeadCommits(t *testing.T, h Harness) {
	l := lead(t, h.Store)
	term := l.term(t)
	txn := put("k", "v")
	txn.Term = term
	mustWait(t, h.Store, mustCommit(t, h.Store.Commit, txn))

	for _, other := range []store.Term{term + 1, term + 1000, 1 << 62} {
		txn := put("k", "fenced")
		txn.Term = other
		_, err := h.Store.Commit(testContext(t), txn)
		wantKind(t, "commit under a term that nobody won", err, fault.Conflict)
	}

	if got := string(get(t, h.Store, "k").Value); got != "v" {
		t.Errorf("k = %q, want \"v\": fenced commits must not be applied", got)
	}
	l.end(t)
}

func testLeadEnds(t *testing.T, h Harness) {
	l := lead(t, h.Store)
	l.term(t)
	l.end(t)
	again := lead(t, h.Store)
	again.term(t)
	again.end(t)
}

func testLeadRestartsAfterReturn(t *testing.T, h Harness) {
	l := lead(t, h.Store)
	l.term(t)
	l.again <- struct{}{}
	txn := put("k", "v")
	txn.Term = l.term(t)
	mustCommit(t, h.Store.Commit, txn)
	l.end(t)
}

func testOldTermIsFenced(t *testing.T, h Harness) {
	l := lead(t, h.Store)
	old := l.term(t)
	l.end(t)

	s := h.Reopen(t)
	l = lead(t, s)
	term := l.term(t)
	if term <= old {
		t.Fatalf("term after a restart = %d, want it greater than %d", term, old)
	}

	stale := put("k", "stale")
	stale.Term = old
	_, err := s.Commit(testContext(t), stale)
	wantKind(t, "commit under an old term", err, fault.Conflict)

	fresh := put("k", "fresh")
	fresh.Term = term
	mustWait(t, s, mustCommit(t, s.Commit, fresh))
	if got := string(get(t, s, "k").Value); got != "fresh" {
		t.Errorf("k = %q, want \"fresh\"", got)
	}
	l.end(t)
}
