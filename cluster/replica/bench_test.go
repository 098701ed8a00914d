package replica_test

import (
	"fmt"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// BenchmarkVisible measures the time from the engine's acknowledgement of a commit until the replica serves
// it durably. Both share one disk and one machine.
func BenchmarkVisible(b *testing.B) {
	s := newStore(b)
	r, _ := open(b, config(b.TempDir(), dial(b, serve(b, replica.ServerConfig{Reader: s}))))
	i := 0
	for b.Loop() {
		b.StopTimer()
		rev := txntest.Commit(b, s, txntest.Put("k", fmt.Sprint(i)))
		b.StartTimer()
		txntest.Wait(b, r, rev)
		i++
	}
}

// BenchmarkFollow measures commits from many writers until the replica serves the last one. Changes that
// arrive during a disk write are written as one batch.
func BenchmarkFollow(b *testing.B) {
	s := newStore(b)
	r, _ := open(b, config(b.TempDir(), dial(b, serve(b, replica.ServerConfig{Reader: s}))))

	var mu sync.Mutex
	var last store.Revision
	b.SetParallelism(64)
	b.RunParallel(func(p *testing.PB) {
		for p.Next() {
			rev := txntest.Commit(b, s, txntest.Put("k", "v"))
			mu.Lock()
			if last.Before(rev) {
				last = rev
			}
			mu.Unlock()
		}
	})

	txntest.Wait(b, r, last)
}
