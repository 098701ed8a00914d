package raftstore_test

import (
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// slowConn delays both directions of a dialed connection. Data arrives in order, delay after it was
// written, no matter how much is in flight.
type slowConn struct {
	net.Conn
	delay    time.Duration
	out      chan delayedData
	in       *io.PipeReader
	once     sync.Once
	finished chan struct{}
}

type delayedData struct {
	at    time.Time
	bytes []byte
}

func newSlowConn(c net.Conn, delay time.Duration) *slowConn {
	in, arrived := io.Pipe()
	s := &slowConn{Conn: c, delay: delay, out: make(chan delayedData, 4096), in: in, finished: make(chan struct{})}

	read := make(chan delayedData, 4096)
	go func() { // reads from the socket into the queue
		defer close(read)
		for {
			b := make([]byte, 64<<10)
			n, err := c.Read(b)
			if err != nil {
				return
			}
			read <- delayedData{time.Now().Add(delay), b[:n]}
		}
	}()
	go func() { // delivers queued data to Read after the delay
		defer arrived.Close()
		for l := range read {
			s.until(l.at)
			arrived.Write(l.bytes)
		}
	}()
	go func() { // sends written data to the socket after the delay
		for {
			select {
			case l := <-s.out:
				s.until(l.at)
				c.Write(l.bytes)
			case <-s.finished:
				return
			}
		}
	}()
	return s
}

func (s *slowConn) until(at time.Time) {
	select {
	case <-time.After(time.Until(at)):
	case <-s.finished:
	}
}

func (s *slowConn) Read(b []byte) (int, error) { return s.in.Read(b) }

func (s *slowConn) Write(b []byte) (int, error) {
	select {
	case s.out <- delayedData{time.Now().Add(s.delay), slices.Clone(b)}:
		return len(b), nil
	case <-s.finished:
		return 0, net.ErrClosed
	}
}

func (s *slowConn) SetDeadline(time.Time) error      { return nil }
func (s *slowConn) SetReadDeadline(time.Time) error  { return nil }
func (s *slowConn) SetWriteDeadline(time.Time) error { return nil }

func (s *slowConn) Close() error {
	s.once.Do(func() { close(s.finished); s.in.Close() })
	return s.Conn.Close()
}

// regionDelays returns the one-way delays between three regions: leader–B 20 ms, leader–C 37.5 ms, B–C 60
// ms.
func regionDelays(g *group) func(from, to string) time.Duration {
	return func(from, to string) time.Duration {
		ends := map[string]bool{from: true, to: true}
		switch {
		case ends[g.members[0].addr] && ends[g.members[1].addr]:
			return 20 * time.Millisecond
		case ends[g.members[0].addr]:
			return 37500 * time.Microsecond
		}
		return 60 * time.Millisecond
	}
}

// newRegions starts three members with the default timeouts. The first member is the leader.
func newRegions(b *testing.B) *group {
	g := &group{t: b, net: newNetwork()}
	g.net.delay = func(from, to string) time.Duration { return regionDelays(g)(from, to) }
	dir := b.TempDir()
	for i := range 3 {
		cfg := raftstore.Config{Dir: fmt.Sprint(dir, "/", i), NodeID: fmt.Sprint("node-", i), Seal: newSeal(),
			Bootstrap: i == 0}
		g.members = append(g.members, g.start(cfg, ""))
	}

	leader := g.leader()
	for _, m := range g.members[1:] {
		if err := leader.AddVoter(b.Context(), m.cfg.NodeID, m.addr); err != nil {
			b.Fatal(err)
		}
	}

	warm := txntest.Commit(b, leader, txntest.Put("k", "warm"))
	for _, m := range g.members {
		txntest.Wait(b, m, warm)
	}
	return g
}

// BenchmarkFailover measures the time from the loss of the leader to the next committed write, across three
// regions. It runs ten rounds regardless of -benchtime. The budget is a p50 of at most 3 s.
func BenchmarkFailover(b *testing.B) {
	const rounds = 10
	g := newRegions(b)
	var took []time.Duration
	for b.Loop() {
		for range rounds {
			old := g.leader()
			start := time.Now()
			g.net.Cut(old.addr)
			var rev store.Revision
			waittest.Eventually(b, "another member accepts a commit", func() bool {
				for _, m := range g.others(old) {
					var err error
					if rev, err = m.Commit(b.Context(), txntest.Put("k", "v")); err == nil {
						return true
					}
				}
				return false
			})

			took = append(took, time.Since(start))
			g.net.Heal(old.addr)
			txntest.Wait(b, old, rev)
		}
	}

	slices.Sort(took)
	b.ReportMetric(took[len(took)/2].Seconds(), "p50-s")
	b.ReportMetric(took[len(took)-1].Seconds(), "max-s")
}

// BenchmarkVisible measures how long a commit takes to be acknowledged, and to become visible, across three
// otherwise idle regions. It makes 100 commits, one at a time, regardless of -benchtime.
// The theoretical limits are 40 ms for the acknowledgement (the quorum's round trip), and 60 ms in B and
// 77.5 ms in C (that round trip plus the one-way delay). The budget is 1.15 times the limit.
func BenchmarkVisible(b *testing.B) {
	const rounds = 100
	g := newRegions(b)
	leader := g.members[0]
	var acked []time.Duration
	seen := make([][]time.Duration, 3)

	for b.Loop() {
		for range rounds {
			start := time.Now()
			var wg sync.WaitGroup
			known, took := leader.Revision(), make([]time.Duration, 3)
			next := store.Revision{Epoch: known.Epoch, Index: known.Index + 1}
			for i, m := range g.members {
				wg.Go(func() {
					txntest.Wait(b, m, next)
					took[i] = time.Since(start)
				})
			}

			txntest.Commit(b, leader, txntest.Put("k", "v"))
			acked = append(acked, time.Since(start))
			wg.Wait()
			for i := range took {
				seen[i] = append(seen[i], took[i])
			}
		}
	}

	if leader.State().Role != "leader" {
		b.Fatal("the leader changed during the benchmark, so the results are invalid")
	}

	report := func(name string, d []time.Duration, limit time.Duration) {
		slices.Sort(d)
		b.ReportMetric(float64(d[len(d)/2].Microseconds())/1e3, name+"-p50-ms")
		b.ReportMetric(float64(d[len(d)*99/100].Microseconds())/1e3, name+"-p99-ms")
		b.ReportMetric(float64(d[len(d)/2])/float64(limit), name+"-p50/limit")
	}
	report("ack", acked, 40*time.Millisecond)
	report("B", seen[1], 60*time.Millisecond)
	report("C", seen[2], 77500*time.Microsecond)
}

func BenchmarkCommit(b *testing.B) {
	for _, members := range []int{1, 3} {
		b.Run(fmt.Sprintf("members=%d", members), func(b *testing.B) {
			leader := newGroup(b, members, nil).leader()
			var n atomic.Int64
			b.SetParallelism(128) // 256 writers on two cores
			b.ResetTimer()
			b.RunParallel(func(pb *testing.PB) {
				key := fmt.Sprint("k/", n.Add(1))
				for pb.Next() {
					if _, err := leader.Commit(b.Context(), txntest.Put(key, "value")); err != nil {
						b.Error(err)
						return
					}
				}
			})
			b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "commits/s")
		})
	}
}

func BenchmarkGet(b *testing.B) {
	m := newGroup(b, 1, nil).leader()
	for i := range 1000 {
		txntest.Commit(b, m, txntest.Put(fmt.Sprintf("node/%04d", i), "value"))
	}
	b.ReportAllocs()
	for b.Loop() {
		if _, err := m.Get(b.Context(), "node/0500"); err != nil {
			b.Fatal(err)
		}
	}
}
