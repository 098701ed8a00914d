package statemap_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func at(index uint64) store.Revision { return store.Revision{Epoch: 1, Index: index} }

// write publishes a commit of one key.
func write(m *statemap.Map, index uint64, key string) {
	txn := m.Current().Edit()
	changed := txn.Write([]store.Entry{{Key: key}}, nil, at(index))
	m.Publish(txn.Commit(at(index)), []store.Change{{Revision: at(index), Entries: changed}})
}

// replaceState publishes a whole new state, without a change that leads to it.
func replaceState(m *statemap.Map, index uint64, keys ...string) {
	txn := statemap.NewTxn()
	txn.Write(entries(keys), nil, at(index))
	m.Publish(txn.Commit(at(index)), nil)
}

func entries(keys []string) (list []store.Entry) {
	for _, k := range keys {
		list = append(list, store.Entry{Key: k})
	}
	return list
}

// watch starts a watch, and returns a function that yields its next change as text: "reset" if it is one,
// the revision, and the keys.
func watch(t *testing.T, m *statemap.Map, after store.Revision) (next func() string) {
	changes := make(chan string)
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)

	go func() {
		for c, err := range m.Watch(ctx, after) {
			s := fmt.Sprint(c.Revision)
			if c.Reset {
				s = "reset " + s
			}
			for _, e := range c.Entries {
				s += " " + e.Key
			}
			if err != nil {
				s = fault.KindOf(err).String()
			}
			select {
			case changes <- s:
			case <-ctx.Done():
			}
		}
	}()
	return func() string { return <-changes }
}

func wantNext(t *testing.T, next func() string, want ...string) {
	t.Helper()
	for _, w := range want {
		if got := next(); got != w {
			t.Fatalf("next change = %q, want %q", got, w)
		}
	}
}

func TestReadsAreUnavailableUntilStateIsLoaded(t *testing.T) {
	t.Parallel()
	m := statemap.New(store.Revision{}, 8)
	if _, err := m.Get(t.Context(), "a"); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Get without a state: got error %v, want Unavailable", err)
	}
	if _, _, err := m.List(t.Context(), ""); !fault.Is(err, fault.Unavailable) {
		t.Errorf("List without a state: got error %v, want Unavailable", err)
	}

	next := watch(t, m, store.Revision{})
	replaceState(m, 3, "a", "b")
	wantNext(t, next, "reset 1.3 a b")
}

// If the state is replaced at the same revision, every watch that saw the old state gets the new one
// exactly once.
func TestReplacedStateResetsWatchesAtSameRevision(t *testing.T) {
	t.Parallel()
	m := statemap.New(at(1), 8)
	write(m, 2, "a")
	began, caughtUp := watch(t, m, store.Revision{}), watch(t, m, at(1))
	wantNext(t, began, "reset 1.2 a")
	wantNext(t, caughtUp, "1.2 a")

	replaceState(m, 2, "a", "b")
	wantNext(t, began, "reset 1.2 a b")
	wantNext(t, caughtUp, "reset 1.2 a b")

	write(m, 3, "c")
	wantNext(t, began, "1.3 c")
	wantNext(t, caughtUp, "1.3 c")
}

func TestChangeHistoryIsLimitedByCountAndSize(t *testing.T) {
	t.Parallel()
	m := statemap.New(at(1), 3)
	for i := range uint64(6) {
		write(m, 2+i, fmt.Sprint("k", i))
	}
	wantNext(t, watch(t, m, at(4)), "1.5 k3", "1.6 k4", "1.7 k5")
	wantNext(t, watch(t, m, at(3)), "reset 1.7 k0 k1 k2 k3 k4 k5")
	wantNext(t, watch(t, m, store.Revision{Epoch: 0, Index: 6}), "reset 1.7 k0 k1 k2 k3 k4 k5")

	// Large changes are evicted sooner, because the history keeps at most 32 MiB.
	large := statemap.New(at(1), 100)
	for i := range uint64(4) {
		txn := large.Current().Edit()
		changed := txn.Write([]store.Entry{{Key: "k", Value: make([]byte, 12<<20)}}, nil, at(2+i))
		large.Publish(txn.Commit(at(2+i)), []store.Change{{Revision: at(2 + i), Entries: changed}})
	}
	wantNext(t, watch(t, large, at(2)), "reset 1.5 k")
	wantNext(t, watch(t, large, at(3)), "1.4 k", "1.5 k")
}

func TestCloseEndsWatchesAndWaits(t *testing.T) {
	t.Parallel()
	m := statemap.New(at(1), 8)
	write(m, 2, "a")
	next := watch(t, m, at(2))
	waiting := make(chan error)
	go func() { waiting <- m.Wait(t.Context(), at(9)) }()

	m.Close()
	wantNext(t, next, fault.Unavailable.String())
	if err := <-waiting; !fault.Is(err, fault.Unavailable) {
		t.Errorf("Wait after Close: got error %v, want Unavailable", err)
	}
	if e, err := m.Get(t.Context(), "a"); err != nil || e.Revision != at(2) {
		t.Errorf("Get after Close = %+v, %v; want the entry at revision 1.2", e, err)
	}
}

// Two leaders wrote at the same indexes: the mesh has lost everything that the leader of term 3 wrote after
// index 109.
func TestWatchResumesOnlyWithinSameHistory(t *testing.T) {
	t.Parallel()
	m := statemap.New(store.Revision{Epoch: 1, Term: 3, Index: 99}, 100)
	for i := range uint64(20) {
		at := store.Revision{Epoch: 1, Term: 3 + i/10, Index: 100 + i} // 3.100 to 3.109, then 4.110 to 4.119
		txn := m.Current().Edit()
		changed := txn.Write([]store.Entry{{Key: fmt.Sprint(i)}}, nil, at)
		m.Publish(txn.Commit(at), []store.Change{{Revision: at, Entries: changed}})
	}

	for after, reset := range map[store.Revision]bool{
		{Epoch: 1, Term: 3, Index: 99}:   false,
		{Epoch: 1, Term: 3, Index: 105}:  false,
		{Epoch: 1, Term: 4, Index: 112}:  false,
		{Epoch: 1, Index: 112}:           false, // written before revisions had a term
		{Epoch: 1, Term: 3, Index: 115}:  true,  // this revision is in the lost part of the history
		{Epoch: 1, Term: 3, Index: 5000}: true,
	} {
		for c, err := range m.Watch(t.Context(), after) {
			if err != nil || c.Reset != reset {
				t.Errorf("watch after %s: Reset = %v, error %v; want Reset = %v", after.Exact(), c.Reset, err, reset)
			}
			break
		}
	}
}

func TestListFiltersByPrefixAndSortsByKey(t *testing.T) {
	t.Parallel()
	m := statemap.New(at(1), 8)
	replaceState(m, 2, "node/a", "node/a/b", "node/b", "node0", "node", "nodf", "m", "node/é", "node/\U0010ffff", "node/A",
		"Node/a", "node.x")

	for prefix, want := range map[string]string{
		"":         "[Node/a m node node.x node/A node/a node/a/b node/b node/é node/\U0010ffff node0 nodf]",
		"node/":    "[node/A node/a node/a/b node/b node/é node/\U0010ffff]",
		"node/a":   "[node/a node/a/b]",
		"node":     "[node node.x node/A node/a node/a/b node/b node/é node/\U0010ffff node0]",
		"node/zzz": "[]",
	} {
		list, revision, err := m.List(t.Context(), prefix)
		got := []string{}
		for _, e := range list {
			got = append(got, e.Key)
		}
		if err != nil || revision != at(2) || fmt.Sprint(got) != want {
			t.Errorf("List(%q) at %s = %v, want %s; error: %v", prefix, revision, got, want, err)
		}
	}
}

func TestWatchNeverYieldsOlderState(t *testing.T) {
	t.Parallel()
	m := statemap.New(at(1), 8)
	write(m, 2, "a")
	ahead, later := watch(t, m, at(3)), watch(t, m, store.Revision{Epoch: 2, Index: 1})
	write(m, 3, "b")
	write(m, 4, "c")
	wantNext(t, ahead, "1.4 c")

	next := store.Revision{Epoch: 2, Index: 2}
	txn := m.Current().Edit()
	txn.Put(store.Entry{Key: "d"})
	m.Publish(txn.Commit(next), nil)
	wantNext(t, later, "reset 2.2 a b c d")
}

func TestWatchStopsWhenContextIsDone(t *testing.T) {
	t.Parallel()
	m := statemap.New(at(1), 8)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for c, err := range m.Watch(ctx, at(1)) {
		if !errors.Is(err, context.Canceled) {
			t.Errorf("Watch yielded %+v, %v; want context.Canceled", c, err)
		}
	}
}
