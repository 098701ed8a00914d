package raftstore_test

import (
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// BenchmarkDurableCommit measures commits including their syncs. With one writer, ns/op is the latency of a
// commit. All members share the disk of TMPDIR.
func BenchmarkDurableCommit(b *testing.B) {
	var disk unix.Statfs_t
	if err := unix.Statfs(os.TempDir(), &disk); err != nil {
		b.Fatal(err)
	}
	if disk.Type == unix.TMPFS_MAGIC {
		b.Skip("syncs are free on tmpfs: set TMPDIR to a directory on a disk")
	}

	for _, members := range []int{1, 3} {
		g := newGroup(b, members, nil)
		for _, writers := range []int{1, 256} {
			b.Run(fmt.Sprintf("members=%d/writers=%d", members, writers), func(b *testing.B) {
				commitConcurrently(b, g, writers)
			})
		}
		if err := g.end(); err != nil {
			b.Fatal(err)
		}
	}
}

// commitConcurrently makes b.N commits, and waits until every member has applied them.
func commitConcurrently(b *testing.B, g *group, writers int) {
	leader := g.leader()
	b.ResetTimer()

	var started atomic.Int64
	var writing sync.WaitGroup
	for i := range writers {
		writing.Go(func() {
			for key := fmt.Sprint("k/", i); started.Add(1) <= int64(b.N); {
				if _, err := leader.Commit(b.Context(), txntest.Put(key, "value")); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	writing.Wait()

	for _, m := range g.members {
		txntest.Wait(b, m, leader.Revision())
	}
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "commits/s")
}
