package etcdstore_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/cluster/storetest"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestEtcdStorePassesConformanceSuite(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address // shared, as a user's etcd may be; each harness has its own prefix
	var meshes atomic.Int32
	t.Run("suite", func(t *testing.T) {
		storetest.Run(t, func(t *testing.T) storetest.Harness {
			cfg := config(etcd, fmt.Sprintf("/mesh-%d/", meshes.Add(1)), "control-1")
			m := open(t, cfg)
			return storetest.Harness{
				Store: m,
				Reopen: func(t *testing.T) store.Store {
					m.stop()
					m = open(t, cfg)
					return m
				},
				Forget: func(t *testing.T) {
					var rev store.Revision
					for range history + 1 {
						rev = txntest.Commit(t, m, txntest.Put("forget/it", "now"))
					}
					txntest.Wait(t, m, rev)
				},
			}
		})
	})
}

// rawClient returns a plain etcd client.
func rawClient(t *testing.T, etcd string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{etcd}, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// The changes that a node missed may already be compacted. It must then reload the whole state and reset
// its watches.
func TestStateIsReloadedAfterCompaction(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	w := newTCPProxy(t, etcd)
	near, far := open(t, config(etcd, "/m/", "control-1")), open(t, config(w.addr, "/m/", "control-2"))
	rev := txntest.Commit(t, near, txntest.Put("k", "before", "gone", "x"))
	txntest.Wait(t, far, rev)

	w.Cut()
	if got := value(t, far, "k"); got != "before" {
		t.Errorf("while cut off: k = %q, want \"before\"", got)
	}

	txntest.Commit(t, near, store.Txn{Deletes: []string{"gone"}})
	rev2 := txntest.Commit(t, near, txntest.Put("k", "after"))
	if _, err := rawClient(t, etcd).Compact(t.Context(), int64(rev2.Index)); err != nil {
		t.Fatal(err)
	}

	w.Heal(etcd)
	txntest.Wait(t, far, rev2)
	for c, err := range far.Watch(t.Context(), rev) {
		if err != nil || !c.Reset || len(c.Entries) != 1 || string(c.Entries[0].Value) != "after" {
			t.Errorf("first change = %+v, %v; want a reset that contains only k", c, err)
		}
		break
	}

	rev3 := txntest.Commit(t, far, txntest.Put("k", "later"))
	txntest.Wait(t, far, rev3)
	txntest.Wait(t, near, rev3)
}

// A leader that is cut off from etcd loses its lease and is notified. The next leader's term fences off its
// commits.
func TestPartitionedLeaderIsFenced(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	w := newTCPProxy(t, etcd)
	openWithShortLease := func(addr, node string) runningStore {
		cfg := config(addr, "/m/", node)
		cfg.LeaseTTL = 10 * time.Second // the test waits this long after the cut; it must also outlast a pause of the machine
		return open(t, cfg)
	}
	old, next := openWithShortLease(w.addr, "control-1"), openWithShortLease(etcd, "control-2")

	lead := func(m runningStore) (terms chan store.Term, lost chan struct{}) {
		terms, lost = make(chan store.Term), make(chan struct{}, 8)
		go m.RunAsLeader(t.Context(), func(ctx context.Context, term store.Term) error {
			select {
			case terms <- term:
			case <-ctx.Done():
			}
			<-ctx.Done()
			lost <- struct{}{}
			return ctx.Err()
		})
		return terms, lost
	}

	terms, lost := lead(old)
	term := <-terms
	nextTerms, _ := lead(next)
	txn := txntest.Put("k", "old")
	txn.Term = term
	txntest.Wait(t, next, txntest.Commit(t, old, txn))
	waittest.Eventually(t, "both nodes know the leader", func() bool {
		a, _ := old.Leader()
		b, addr := next.Leader()
		return a == "control-1" && b == "control-1" && addr == "control-1.example:7443"
	})

	w.Cut()
	newTerm := <-nextTerms
	<-lost
	if newTerm <= term {
		t.Errorf("new term = %d, want it greater than the old term %d", newTerm, term)
	}
	if got := value(t, next, "k"); got != "old" {
		t.Errorf("k at the new leader = %q, want the old leader's last commit \"old\"", got)
	}

	w.Heal(etcd)
	txn = txntest.Put("k", "stale")
	txn.Term = term
	waittest.Eventually(t, "the old leader's commit is refused", func() bool {
		_, err := old.Commit(t.Context(), txn)
		return fault.Is(err, fault.Conflict)
	})

	txn = txntest.Put("k", "new")
	txn.Term = newTerm
	txntest.Wait(t, old, txntest.Commit(t, next, txn))
	if got := value(t, old, "k"); got != "new" {
		t.Errorf("k at the old leader = %q, want \"new\"", got)
	}
}

func TestAdvanceEpochResetsWatchesAndKeepsRevisions(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	m, other := open(t, config(etcd, "/m/", "control-1")), open(t, config(etcd, "/m/", "control-2"))
	written := txntest.Commit(t, m, txntest.Put("k", "1"))
	txntest.Wait(t, m, written)

	if _, err := m.AdvanceEpoch(t.Context(), 1); !fault.Is(err, fault.Conflict) {
		t.Errorf("AdvanceEpoch to the current epoch: got error %v, want Conflict", err)
	}

	began, err := m.AdvanceEpoch(t.Context(), 3)
	if err != nil || began.Epoch != 3 {
		t.Fatalf("AdvanceEpoch(3) = %v, %v; want a revision in epoch 3", began, err)
	}

	for _, s := range []runningStore{m, other} {
		txntest.Wait(t, s, began)
		for c, err := range s.Watch(t.Context(), written) {
			if err != nil || !c.Reset || c.Revision != began {
				t.Errorf("first change of the new epoch = %+v, %v; want a reset at the epoch's first revision", c, err)
			}
			break
		}
		if e, err := s.Get(t.Context(), "k"); err != nil || e.Revision != written {
			t.Errorf("want k at revision %v, got %v (error %v)", written, e.Revision, err)
		}
	}

	txn := txntest.Put("k", "2")
	txn.Guards = []store.Guard{{Key: "k", Revision: store.Revision{Epoch: 3, Index: written.Index}}}
	if _, err := other.Commit(t.Context(), txn); !fault.Is(err, fault.Conflict) {
		t.Errorf("commit guarded by an old index in the new epoch: got error %v, want Conflict", err)
	}

	txn.Guards[0].Revision = written
	rev := txntest.Commit(t, other, txn)
	if rev.Epoch != 3 || !began.Before(rev) {
		t.Errorf("commit revision = %v, want one in epoch 3 after %v", rev, began)
	}

	// A store that starts later must also assign revisions to the right epochs.
	third := open(t, config(etcd, "/m/", "control-3"))
	txntest.Wait(t, third, txntest.Commit(t, m, txntest.Put("j", "1")))
	if e, err := third.Get(t.Context(), "k"); err != nil || e.Revision != rev {
		t.Errorf("want k at revision %v in the new store, got %v (error %v)", rev, e.Revision, err)
	}
}

// If the store reaches a different etcd cluster that is ahead, it must replace its whole state instead of
// applying changes on top of it.
func TestDifferentClusterTriggersFullReload(t *testing.T) {
	t.Parallel()
	first, second := etcdtest.Start(t, etcdtest.Config{}).Address, etcdtest.Start(t, etcdtest.Config{}).Address
	w := newTCPProxy(t, first)
	m, there := open(t, config(w.addr, "/m/", "control-1")), open(t, config(second, "/m/", "control-2"))
	have := txntest.Commit(t, m, txntest.Put("k", "first", "first", ""))
	txntest.Wait(t, m, have)

	behind := txntest.Commit(t, there, txntest.Put("k", "second"))
	for behind.Before(have) || behind == have {
		behind = txntest.Commit(t, there, txntest.Put("second", ""))
	}
	rev := txntest.Commit(t, there, txntest.Put("third", ""))

	// m begins a new epoch in the second cluster, and a commit that races with that is refused.
	w.Heal(second)
	waittest.Eventually(t, "the store has loaded the second cluster's state", func() bool {
		_, err := m.Sync(t.Context())
		return err == nil && !m.Revision().Before(rev)
	})
	txntest.Wait(t, there, m.Revision())

	txntest.Wait(t, m, txntest.Commit(t, there, txntest.Put("fourth", "")))
	_, err := m.Get(t.Context(), "first")
	if !fault.Is(err, fault.NotFound) || value(t, m, "k") != "second" {
		t.Errorf("Get(first) returned error %v and k = %q, want NotFound and \"second\": the clusters' states must not mix",
			err, value(t, m, "k"))
	}
}

func TestStoreIsUnavailableUntilStateIsLoadedFromEtcd(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	w := newTCPProxy(t, "")
	cfg := config(w.addr, "/m/", "control-1")
	cfg.Bootstrap = false
	s, err := etcdstore.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()

	if _, err := s.Get(t.Context(), "k"); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Get before the state is loaded: got error %v, want Unavailable", err)
	}
	if _, err := s.Commit(t.Context(), txntest.Put("k", "v")); !fault.Is(err, fault.Unavailable) ||
		errors.Is(err, store.ErrInDoubt) {
		t.Errorf("Commit before the state is loaded: got error %v, want Unavailable and not in doubt", err)
	}

	w.Heal(etcd)
	waittest.Eventually(t, "the store reports that etcd has no mesh", func() bool {
		err := s.Healthy()
		return err != nil && strings.Contains(err.Error(), "has no mesh")
	})
	open(t, config(etcd, "/m/", "control-2")).stop() // bootstraps a mesh
	txntest.Wait(t, s, store.Revision{Epoch: 1})
	txntest.Wait(t, s, txntest.Commit(t, s, txntest.Put("k", "v")))

	w.Cut()
	if got := value(t, s, "k"); got != "v" {
		t.Errorf("k while etcd is unreachable = %q, want the cached value \"v\"", got)
	}

	cancel()
	if err := <-done; err != nil {
		t.Errorf("Run returned an unexpected error: %v", err)
	}
	if err := s.Wait(t.Context(), store.Revision{Epoch: 9}); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Wait after Run has returned: got error %v, want Unavailable", err)
	}
}
