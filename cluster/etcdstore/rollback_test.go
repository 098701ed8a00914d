package etcdstore_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/testkit/txntest"
	"github.com/iapmesh/iapmesh/internal/testkit/waittest"
)

// restorable is an etcd whose machine can be put back, and the ways of two control nodes to it.
type restorable struct {
	dir, copied string
	stop        func()
	ways        []*way
	nodes       []member
}

func startRestorable(t *testing.T) *restorable {
	t.Helper()
	r := &restorable{dir: filepath.Join(t.TempDir(), "etcd"), copied: filepath.Join(t.TempDir(), "copy")}
	addr := r.start(t)
	for _, node := range []string{"control-1", "control-2"} {
		w := newWay(t, addr)
		r.ways = append(r.ways, w)
		r.nodes = append(r.nodes, open(t, config(w.addr, "/m/", node)))
	}
	return r
}

func (r *restorable) start(t *testing.T) (addr string) {
	t.Helper()
	addr, r.stop = startEtcdIn(t, r.dir)
	t.Cleanup(func() { r.heal("") }) // an etcd that ends waits for its clients
	return addr
}

func (r *restorable) heal(addr string) {
	for _, w := range r.ways {
		w.Heal(addr)
	}
}

// save keeps a copy of the machine's disk.
func (r *restorable) save(t *testing.T) {
	t.Helper()
	r.heal("")
	r.stop()
	if err := os.CopyFS(r.copied, os.DirFS(r.dir)); err != nil {
		t.Fatal(err)
	}
	r.heal(r.start(t))
}

// putBack starts the etcd from that copy; no node reaches it yet.
func (r *restorable) putBack(t *testing.T) (addr string) {
	t.Helper()
	r.heal("")
	r.stop()
	r.dir = r.copied
	return r.start(t)
}

func commitAll(t *testing.T, r *restorable, txns ...store.Txn) (at store.Revision) {
	t.Helper()
	for _, txn := range txns {
		at = txntest.Commit(t, r.nodes[0], txn)
	}
	for _, n := range r.nodes {
		txntest.Wait(t, n, at)
	}
	return at
}

// The mesh goes on by itself with what etcd has, under a later epoch: no node keeps a commit that is gone.
func TestEtcdRollbackIsDetected(t *testing.T) {
	t.Parallel()
	for name, overtake := range map[string]int{"behind": 0, "as far": 4, "ahead": 9} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := startRestorable(t)
			commitAll(t, r, txntest.Put("k", "kept"))
			r.save(t)
			lost := commitAll(t, r, txntest.Put("k", "lost"), txntest.Put("lost", "1"), txntest.Put("lost", "2"), txntest.Put("lost", "3"))

			addr := r.putBack(t)
			if overtake > 0 {
				other := open(t, config(addr, "/m/", "control-3")) // it was away, and knows no better
				for range overtake {
					txntest.Commit(t, other, txntest.Put("new", "history"))
				}
			}

			r.heal(addr)
			for _, n := range r.nodes {
				txntest.Wait(t, n, store.Revision{Epoch: 2})
				if got := value(t, n, "k"); got != "kept" {
					t.Errorf("k = %q", got)
				}
				if _, err := n.Get(t.Context(), "lost"); !fault.Is(err, fault.NotFound) {
					t.Errorf("a key that etcd does not have: %v", err)
				}
				for c, err := range n.Watch(t.Context(), lost) {
					if err != nil || !c.Reset {
						t.Errorf("a watch from the lost history: %+v, %v; want a reset", c, err)
					}
					break
				}
			}

			if at := commitAll(t, r, txntest.Put("k", "new")); at.Epoch != 2 {
				t.Errorf("the next commit is %v: want one later epoch, not one from each node", at)
			}
		})
	}
}

// All control nodes are stopped while etcd is restored: nobody has the lost commits in memory.
func TestEtcdRollbackIsDetectedAfterRestart(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	cfg := config(r.ways[0].addr, "/m/", "control-3")
	cfg.SeenFile = filepath.Join(t.TempDir(), "seen.json")
	node := open(t, cfg)

	kept := commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	lost := commitAll(t, r, txntest.Put("k", "lost"), txntest.Put("k", "lost too"))
	txntest.Wait(t, node, lost)

	for _, n := range append(r.nodes, node) {
		n.stop()
	}

	r.heal(r.putBack(t))
	node = open(t, cfg)
	txntest.Wait(t, node, store.Revision{Epoch: 2})
	if got := value(t, node, "k"); got != "kept" {
		t.Errorf("k = %q", got)
	}
	if !node.Lacks(lost) || node.Lacks(kept) {
		t.Errorf("lacks %v: %v, lacks %v: %v", lost, node.Lacks(lost), kept, node.Lacks(kept))
	}

	node.stop()
	node = open(t, cfg)
	if at := node.Revision(); at.Epoch != 2 {
		t.Errorf("started again, it is at %v: want no other epoch", at)
	}
}

// What a node had read and etcd has forgotten, the node still tells.
func TestStateLostInRollbackIsReported(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	cfg := config(r.ways[0].addr, "/m/", "control-3")
	forgotten := make(chan []store.Entry, 1)
	cfg.Forgotten = func(lost []store.Entry) { forgotten <- lost }
	node := open(t, cfg)

	commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	txntest.Wait(t, node, commitAll(t, r, txntest.Put("revocation", "lost")))
	r.heal(r.putBack(t))

	select {
	case lost := <-forgotten:
		if len(lost) != 2 || string(lost[1].Value) != "lost" {
			t.Errorf("forgotten: %+v", lost)
		}
	case <-time.After(patience):
		t.Fatal("nothing was handed over")
	}
}

// What a node commits by what it has read goes into no history that lacks it.
func TestCommitsFailAfterEtcdRollback(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	commitAll(t, r, txntest.Put("k", "kept"))
	r.save(t)
	commitAll(t, r, txntest.Put("k", "lost"), txntest.Put("k", "lost too"))

	r.heal(r.putBack(t))
	var at store.Revision
	waittest.Eventually(t, "a commit", func() bool {
		var err error
		at, err = r.nodes[0].Commit(t.Context(), txntest.Put("j", "1"))
		return err == nil
	})
	if at.Epoch != 2 {
		t.Errorf("committed at %v, before the node had read what etcd has", at)
	}
}

// An etcd that lost everything is no state of the mesh: everybody would be let in again, or nobody.
func TestWipedEtcdIsNotTrusted(t *testing.T) {
	t.Parallel()
	r := startRestorable(t)
	have := commitAll(t, r, txntest.Put("k", "kept"))

	r.heal("")
	r.stop()
	r.dir = t.TempDir()
	addr := r.start(t)
	firstNode := open(t, config(addr, "/m/", "control-3")) // a node that starts anew creates an empty mesh there

	r.heal(addr)
	for _, n := range r.nodes {
		waittest.Eventually(t, "a refusal", func() bool {
			_,
				err := n.Commit(t.Context(), txntest.Put("j", "1"))
			return fault.Is(err, fault.Unavailable)
		})
		if got := value(t, n, "k"); got != "kept" || n.Revision() != have {
			t.Errorf("k = %q at %v", got, n.Revision())
		}
	}

	if at := firstNode.Revision(); at.Epoch != 1 {
		t.Errorf("the empty mesh is at %v", at)
	}
}
