package etcdstore_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// restorableEtcd is an etcd that can be restored from a copy of its disk, with two control nodes that reach
// it through proxies.
type restorableEtcd struct {
	dir, copied string
	stop        func()
	proxies     []*tcpProxy
	nodes       []runningStore
}

func startRestorable(t *testing.T) *restorableEtcd {
	t.Helper()
	r := &restorableEtcd{dir: filepath.Join(t.TempDir(), "etcd"), copied: filepath.Join(t.TempDir(), "copy")}
	addr := r.start(t)
	for _, node := range []string{"control-1", "control-2"} {
		w := newTCPProxy(t, addr)
		r.proxies = append(r.proxies, w)
		r.nodes = append(r.nodes, open(t, config(w.addr, "/m/", node)))
	}
	return r
}

func (r *restorableEtcd) start(t *testing.T) (addr string) {
	t.Helper()
	server := etcdtest.Start(t, etcdtest.Config{Dir: r.dir})
	addr, r.stop = server.Address, server.Stop
	t.Cleanup(func() { r.heal("") }) // disconnect first, because a stopping etcd waits for its clients
	return addr
}

func (r *restorableEtcd) heal(addr string) {
	for _, w := range r.proxies {
		w.Heal(addr)
	}
}

// save makes a backup copy of etcd's data directory.
func (r *restorableEtcd) save(t *testing.T) {
	t.Helper()
	r.heal("")
	r.stop()
	if err := os.CopyFS(r.copied, os.DirFS(r.dir)); err != nil {
		t.Fatal(err)
	}
	r.heal(r.start(t))
}

// restore restarts etcd from the backup copy. The nodes cannot reach it until heal is called.
func (r *restorableEtcd) restore(t *testing.T) (addr string) {
	t.Helper()
	r.heal("")
	r.stop()
	r.dir = r.copied
	return r.start(t)
}

func commitAll(t *testing.T, r *restorableEtcd, txns ...store.Txn) (at store.Revision) {
	t.Helper()
	for _, txn := range txns {
		at = txntest.Commit(t, r.nodes[0], txn)
	}
	for _, n := range r.nodes {
		txntest.Wait(t, n, at)
	}
	return at
}

// After a rollback, the mesh automatically continues from etcd's state in a later epoch. No node keeps a
// commit that was lost.
func TestEtcdRollbackIsDetected(t *testing.T) {
	t.Parallel()
	for name, overtake := range map[string]int{"behind": 0, "as far": 4, "ahead": 9} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := startRestorable(t)
			commitAll(t, r, txntest.Put("k", "kept"))
			r.save(t)
			lost := commitAll(t, r, txntest.Put("k", "lost"), txntest.Put("lost", "1"), txntest.Put("lost", "2"), txntest.Put("lost", "3"))

			addr := r.restore(t)
			if overtake > 0 {
				other := open(t, config(addr, "/m/", "control-3")) // this node was down, so it does not notice the rollback
				for range overtake {
					txntest.Commit(t, other, txntest.Put("new", "history"))
				}
			}

			r.heal(addr)
			for _, n := range r.nodes {
				txntest.Wait(t, n, store.Revision{Epoch: 2})
				if got := value(t, n, "k"); got != "kept" {
					t.Errorf("k after the rollback = %q, want \"kept\"", got)
				}
				if _, err := n.Get(t.Context(), "lost"); !fault.Is(err, fault.NotFound) {
					t.Errorf("Get of a key that was lost in the rollback: got error %v, want NotFound", err)
				}
				for c, err := range n.Watch(t.Context(), lost) {
					if err != nil || !c.Reset {
						t.Errorf("watch from a lost revision = %+v, %v; want a reset", c, err)
					}
					break
				}
			}

			if at := commitAll(t, r, txntest.Put("k", "new")); at.Epoch != 2 {
				t.Errorf("revision of the next commit = %v, want epoch 2: the nodes must not each begin a new epoch", at)
			}
		})
	}
}

// All control nodes are stopped while etcd is restored, so no node has the lost commits in memory.
func TestEtcdRollbackIsDetectedAfterRestart(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	cfg := config(r.proxies[0].addr, "/m/", "control-3")
	cfg.SeenFile = filepath.Join(t.TempDir(), "seen.json")
	node := open(t, cfg)

	kept := commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	lost := commitAll(t, r, txntest.Put("k", "lost"), txntest.Put("k", "lost too"))
	txntest.Wait(t, node, lost)

	for _, n := range append(r.nodes, node) {
		n.stop()
	}

	r.heal(r.restore(t))
	node = open(t, cfg)
	txntest.Wait(t, node, store.Revision{Epoch: 2})
	if got := value(t, node, "k"); got != "kept" {
		t.Errorf("k after the rollback = %q, want \"kept\"", got)
	}
	if !node.Lacks(lost) || node.Lacks(kept) {
		t.Errorf("Lacks(%v) = %v, want true; Lacks(%v) = %v, want false", lost, node.Lacks(lost), kept, node.Lacks(kept))
	}

	node.stop()
	node = open(t, cfg)
	if at := node.Revision(); at.Epoch != 2 {
		t.Errorf("revision after another restart = %v, want it to stay in epoch 2", at)
	}
}

// After a rollback, the node passes the state that it had read before to the Forgotten callback.
func TestStateLostInRollbackIsReported(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	cfg := config(r.proxies[0].addr, "/m/", "control-3")
	forgotten := make(chan []store.Entry, 1)
	cfg.Forgotten = func(lost []store.Entry) { forgotten <- lost }
	node := open(t, cfg)

	commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	txntest.Wait(t, node, commitAll(t, r, txntest.Put("revocation", "lost")))
	r.heal(r.restore(t))

	select {
	case lost := <-forgotten:
		if len(lost) != 2 || string(lost[1].Value) != "lost" {
			t.Errorf("forgotten entries = %+v, want two, the second with the value \"lost\"", lost)
		}
	case <-time.After(patience):
		t.Fatal("timed out waiting until Forgotten is called")
	}
}

// A node must not commit a decision that is based on its old state into a history that lacks that state.
func TestCommitAfterRollbackSucceedsOnlyInNewEpoch(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	commitAll(t, r, txntest.Put("k", "lost"), txntest.Put("k", "lost too"))

	r.heal(r.restore(t))
	var at store.Revision
	waittest.Eventually(t, "a commit succeeds", func() bool {
		var err error
		at, err = r.nodes[0].Commit(t.Context(), txntest.Put("j", "1"))
		return err == nil
	})
	if at.Epoch != 2 {
		t.Errorf("commit revision = %v, want epoch 2: the node must reload the state before it commits", at)
	}
}

// An etcd that has lost all data must not be taken as the mesh's state. Otherwise the mesh would either
// admit everyone again or admit nobody.
func TestNodeKeepsItsStateWhenEtcdIsWiped(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	have := commitAll(t, r, txntest.Put("k", "kept"))

	r.heal("")
	r.stop()
	r.dir = t.TempDir()
	addr := r.start(t)
	firstNode := open(t, config(addr, "/m/", "control-3")) // a new node creates an empty mesh in the wiped etcd

	r.heal(addr)
	for _, n := range r.nodes {
		waittest.Eventually(t, "commits fail with Unavailable", func() bool {
			_,
				err := n.Commit(t.Context(), txntest.Put("j", "1"))
			return fault.Is(err, fault.Unavailable)
		})
		if got := value(t, n, "k"); got != "kept" || n.Revision() != have {
			t.Errorf("k = %q at revision %v, want \"kept\" at the revision from before the wipe", got, n.Revision())
		}
	}

	if at := firstNode.Revision(); at.Epoch != 1 {
		t.Errorf("revision of the empty mesh = %v, want it to stay in epoch 1", at)
	}
}
