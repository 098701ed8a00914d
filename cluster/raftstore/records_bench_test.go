package raftstore_test

import (
	"crypto/rand"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// The number of signed-in users, and the size of each user's record: a sign-in with ten groups and a
// refresh token of 300 bytes. BenchmarkRenew in node/signin/signins reports that size.
const (
	signedIn   = 100_000
	signInSize = 630
)

func signIns(term store.Term, from, n int) store.Txn {
	t := store.Txn{Term: term}
	for i := range n {
		value := make([]byte, signInSize)
		rand.Read(value)
		t.Puts = append(t.Puts, store.Entry{Key: fmt.Sprintf("sign-in/%026d", from+i), Value: value})
	}
	return t
}

func fillSignIns(b *testing.B, leader *member) store.Term {
	b.Helper()
	term := store.Term(txntest.Commit(b, leader, txntest.Put("k", "v")).Term)
	for from := 0; from < signedIn; from += store.MaxOps {
		if err := leader.WriteRecords(b.Context(), signIns(term, from, store.MaxOps)); err != nil {
			b.Fatal(err)
		}
	}
	return term
}

// cpuTime returns the CPU time that the process has used so far.
func cpuTime(b *testing.B) time.Duration {
	b.Helper()
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkSignIns100000 reports what the sign-ins of 100,000 users cost a control node: memory, a
// snapshot, and a start from that snapshot. It runs once, regardless of -benchtime.
func BenchmarkSignIns100000(b *testing.B) {
	heap := func() float64 {
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return float64(m.HeapAlloc) / (1 << 20)
	}

	for b.Loop() {
		g := newGroup(b, 1, nil)
		m, before := g.leader(), heap()
		fillSignIns(b, m)

		began, used := time.Now(), cpuTime(b)
		if err := m.Snapshot(b.Context()); err != nil {
			b.Fatal(err)
		}
		b.ReportMetric((cpuTime(b) - used).Seconds(), "snapshot-cpu-s")
		b.ReportMetric(time.Since(began).Seconds(), "snapshot-s")
		b.ReportMetric(heap()-before, "heap-MB")

		var size int64
		err := filepath.WalkDir(m.cfg.Dir, func(path string, entry fs.DirEntry, err error) error {
			if err == nil && filepath.Base(path) == "state.bin" {
				var info fs.FileInfo
				if info, err = entry.Info(); err == nil {
					size = max(size, info.Size())
				}
			}
			return err
		})
		if err != nil {
			b.Fatal(err)
		}
		b.ReportMetric(float64(size)/(1<<20), "snapshot-MB")

		m.end(b)
		began, used = time.Now(), cpuTime(b)
		again := g.start(m.cfg, m.addr)
		b.ReportMetric((cpuTime(b) - used).Seconds(), "start-cpu-s")
		b.ReportMetric(time.Since(began).Seconds(), "start-s")
		if _, err := again.Record(b.Context(), fmt.Sprintf("sign-in/%026d", signedIn-1)); err != nil {
			b.Fatal(err)
		}
		again.end(b)
	}
}

// BenchmarkCommitBesideSignIns compares the latency of sequential commits on three control nodes that store
// 100,000 sign-ins. It measures them alone, with the 55 renewals per second that so many users cause, and
// with both renewals and a snapshot. A ratio of 1 means that renewals do not slow down other changes.
func BenchmarkCommitBesideSignIns(b *testing.B) {
	const commits = 300
	g := newGroup(b, 3, nil)
	leader := g.leader()
	term := fillSignIns(b, leader)

	measure := func(renews, snapshots bool) (p50, p99 float64) {
		done := make(chan struct{})
		var beside sync.WaitGroup
		if renews {
			beside.Go(func() {
				ticker := time.NewTicker(time.Second / 55)
				defer ticker.Stop()
				for i := 0; ; i++ {
					select {
					case <-done:
						return
					case <-ticker.C:
						if err := leader.WriteRecords(b.Context(), signIns(term, i, 1)); err != nil {
							b.Error(err)
						}
					}
				}
			})
		}
		if snapshots {
			beside.Go(func() {
				if err := leader.Snapshot(b.Context()); err != nil {
					b.Error(err)
				}
			})
		}

		var took []time.Duration
		for range commits {
			began := time.Now()
			txntest.Commit(b, leader, txntest.Put("k", "v"))
			took = append(took, time.Since(began))
		}

		close(done)
		beside.Wait()
		slices.Sort(took)
		return took[commits/2].Seconds() * 1e3, took[commits*99/100].Seconds() * 1e3
	}

	for b.Loop() {
		p50, p99 := measure(false, false)
		b.ReportMetric(p50, "alone-p50-ms")
		b.ReportMetric(p99, "alone-p99-ms")
		p50Beside, p99Beside := measure(true, false)
		b.ReportMetric(p50Beside/p50, "renewals-p50-ratio")
		b.ReportMetric(p99Beside/p99, "renewals-p99-ratio")
		p50Beside, p99Beside = measure(true, true)
		b.ReportMetric(p50Beside/p50, "snapshot-p50-ratio")
		b.ReportMetric(p99Beside/p99, "snapshot-p99-ratio")
	}
}
