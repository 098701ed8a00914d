package etcdstore_test

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// ledTerm is a leadership term that a node has won.
type ledTerm struct {
	number store.Term
	ctx    context.Context
}

// lead makes a node seek leadership until the test ends.
func lead(t *testing.T, m runningStore) <-chan ledTerm {
	terms := make(chan ledTerm, 16)
	go m.RunAsLeader(t.Context(), func(ctx context.Context, term store.Term) error {
		terms <- ledTerm{term, ctx}
		<-ctx.Done()
		return nil
	})
	return terms
}

// The backup contains the leader's lease, so etcd alone would let the term continue.
func TestRestoreEndsLeaderTermBeforeRestoredStateIsVisible(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	terms := lead(t, r.nodes[0])
	old := <-terms
	commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	commitAll(t, r, txntest.Put("revocation", "lost"))

	r.heal(r.restore(t))
	txntest.Wait(t, r.nodes[0], store.Revision{Epoch: 2})

	if old.ctx.Err() == nil {
		t.Error("the old term is still active after the restore, want it ended")
	}
	txn := txntest.Put("k", "decided on the lost history")
	txn.Term = old.number
	if _, err := r.nodes[0].Commit(t.Context(), txn); !fault.Is(err, fault.Conflict) {
		t.Errorf("commit in the old term: got error %v, want Conflict", err)
	}

	txn.Term = (<-terms).number
	txntest.Commit(t, r.nodes[0], txn)
}

// The leader may run a release that does not end its own term after a restore.
func TestFollowerEndsOldLeaderTermAfterEtcdRestore(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	<-lead(t, r.nodes[0])
	commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	commitAll(t, r, txntest.Put("revocation", "lost"))

	etcd := r.restore(t)
	r.proxies[1].Heal(etcd)
	txntest.Wait(t, r.nodes[1], store.Revision{Epoch: 2})

	if found := must.Get(rawClient(t, etcd).Get(t.Context(), "/m/leader")); found.Count != 0 {
		t.Errorf("the leader key still names %s, want it deleted", found.Kvs[0].Value)
	}
}

func TestTermIsNotReusedAfterARestore(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)

	// The first lost commit has the revision that the new epoch will have, so the next terms coincide too.
	commitAll(t, r, txntest.Put("k", "lost"))
	leadOnce := func() (won store.Term) {
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		_ = r.nodes[0].RunAsLeader(ctx, func(_ context.Context, term store.Term) error {
			won = term
			stop()
			return nil
		})
		return won
	}
	old := leadOnce()

	r.heal(r.restore(t))
	txntest.Wait(t, r.nodes[0], store.Revision{Epoch: 2})

	if next := leadOnce(); next == old {
		t.Errorf("term %d was used again after the restore, want a different term", old)
	}
}

func TestNodeKeepsStateDeletedFromEtcdUntilEtcdIsRestored(t *testing.T) {
	t.Parallel()
	for _, deleted := range []string{"/m/", "/m/data/", "/m/head", "/m/epoch"} {
		t.Run(strings.ReplaceAll(deleted, "/", "_"), func(t *testing.T) {
			t.Parallel()
			r := startRestorable(t)
			node := r.nodes[0]
			have := commitAll(t, r, txntest.Put("ca", "kept", "route", "kept"))
			r.save(t)
			terms := lead(t, node)
			old := <-terms

			must.Get(rawClient(t, r.proxies[0].addr).Delete(t.Context(), deleted, clientv3.WithPrefix()))
			waittest.Eventually(t, "the leader's term has ended", func() bool { return old.ctx.Err() != nil })

			if err := node.Healthy(); !strings.Contains(fmt.Sprint(err), "restore etcd from a backup") {
				t.Errorf("Healthy after the deletion: got error %v, want advice to restore etcd from a backup", err)
			}
			if _, err := node.Commit(t.Context(), txntest.Put("k", "v")); !fault.Is(err, fault.Unavailable) {
				t.Errorf("Commit after the deletion: got error %v, want Unavailable", err)
			}
			if value(t, node, "ca") != "kept" || node.Revision() != have {
				t.Errorf("want the node to keep its state at revision %v, got revision %v or a changed value",
					have, node.Revision())
			}

			r.heal(r.restore(t))
			<-terms
			commitAll(t, r, txntest.Put("k", "v"))
		})
	}
}

func TestNodeThatStartedWithoutDataReadsTheRestoredState(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	cfg := config(r.proxies[0].addr, "/m/", "control-3")
	cfg.Bootstrap, cfg.SeenFile = false, filepath.Join(t.TempDir(), "seen.json")
	commitAll(t, r, txntest.Put("ca", "kept"))
	open(t, cfg).stop()
	r.save(t)

	must.Get(rawClient(t, r.proxies[0].addr).Delete(t.Context(), "/m/data/", clientv3.WithPrefix()))
	node := open(t, cfg)
	r.heal(r.restore(t))

	waittest.Eventually(t, "the node has read the restored state", func() bool {
		_, err := node.Get(t.Context(), "ca")
		return err == nil
	})
}

func TestManualDeletionOfSingleKeyIsApplied(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Start(t, etcdtest.Config{}).Address
	node := open(t, config(etcd, "/m/", "control-1"))
	txntest.Commit(t, node, txntest.Put("damaged", "x", "ca", "kept"))

	deleted := must.Get(rawClient(t, etcd).Delete(t.Context(), "/m/data/damaged"))
	txntest.Wait(t, node, store.Revision{Epoch: 1, Index: uint64(deleted.Header.Revision)})

	if _, err := node.Get(t.Context(), "damaged"); !fault.Is(err, fault.NotFound) {
		t.Errorf("Get of the deleted key: got error %v, want NotFound", err)
	}
}
