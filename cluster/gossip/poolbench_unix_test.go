//go:build unix

package gossip_test

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/gossip"
)

// BenchmarkLargePool is run by `make bench-gossip`. It runs one region in a single process, with production
// intervals, and measures 20 idle seconds and a broadcast at each size. The pool doubles until it has
// IAPMESH_GOSSIP_MEMBERS members, or until this machine cannot run a larger one.
func BenchmarkLargePool(b *testing.B) {
	most, err := strconv.Atoi(cmp.Or(os.Getenv("IAPMESH_GOSSIP_MEMBERS"), "25"))
	if err != nil {
		b.Fatalf("IAPMESH_GOSSIP_MEMBERS: %v", err)
	}

	p := &largePool{cluster: newTestCluster(b)}
	defer p.stop()
	for size := min(25, most); ; size = min(2*size, most) {
		if !p.growTo(size) {
			b.Logf("a pool of %d members did not form within %s on this machine", size, patience)
			return
		}

		var cores float64
		b.Run(fmt.Sprintf("members=%d", size), func(b *testing.B) {
			for b.Loop() {
				cores = p.measure(b)
			}
		})
		if size == most || cores > float64(runtime.NumCPU())/2 {
			return
		}
	}
}

// largePool is the gossip pool of one region, with production intervals.
type largePool struct {
	cluster  *testCluster
	members  []*node
	sent     atomic.Int64 // bytes sent by all members
	received atomic.Int64 // messages received by all members
}

// stop kills all members at once. If they stopped one by one, the remaining members would be busy handling
// each departure.
func (p *largePool) stop() {
	var all sync.WaitGroup
	for _, n := range p.members {
		all.Go(n.kill)
	}
	all.Wait()
}

func (p *largePool) growTo(size int) (formed bool) {
	for i := len(p.members); i < size; i++ {
		p.members = append(p.members, p.cluster.start(fmt.Sprintf("n-%016d", i), "r1", p.configure))
	}
	complete := 0 // number of members that have seen all the others
	return poll(func() bool {
		for complete < size && countAlive(p.members[complete]) == size {
			complete++
		}
		return complete == size
	})
}

func (p *largePool) configure(c *gossip.Config) {
	c.ProbeInterval, c.RejoinInterval, c.ReclaimTime, c.LeaveTimeout = 0, 0, 0, time.Millisecond
	c.PacketConn = countedPackets{c.PacketConn, &p.sent}
	c.NetDial = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return countedStream{conn, &p.sent}, nil
	}
	c.Receive = func([]byte) bool {
		p.received.Add(1)
		return true
	}
}

// measure reports the benchmark's metrics, and returns the number of CPU cores that the idle pool uses.
func (p *largePool) measure(b *testing.B) (cores float64) {
	const settles, idle = 10 * time.Second, 20 * time.Second // settles is the time for the latest joins to propagate
	<-time.After(settles)
	began, cpu, sent := time.Now(), usedCPU(b), p.sent.Load()
	<-time.After(idle)
	seconds, size := time.Since(began).Seconds(), len(p.members)
	cores = (usedCPU(b) - cpu).Seconds() / seconds

	b.ReportMetric(0, "ns/op")
	b.ReportMetric(1000*cores/float64(size), "cpu-ms/member/s")
	b.ReportMetric(float64(p.sent.Load()-sent)/seconds/float64(size), "B/member/s")
	b.ReportMetric(float64(size-countAlive(p.members[0])), "taken-for-dead")

	began, want := time.Now(), p.received.Load()+int64(size-1)
	if err := p.members[0].Broadcast([]byte(began.String())); err != nil {
		b.Fatal(err)
	}
	if !poll(func() bool { return p.received.Load() >= want }) {
		b.Fatalf("the broadcast did not reach %d members in time", want-p.received.Load())
	}
	b.ReportMetric(time.Since(began).Seconds(), "s-to-reach-all")
	return cores
}

func countAlive(n *node) (alive int) {
	for _, m := range n.Members() {
		if m.Alive {
			alive++
		}
	}
	return alive
}

// poll reports whether the condition becomes true within patience.
func poll(holds func() bool) bool {
	for began := time.Now(); !holds(); <-time.After(10 * time.Millisecond) {
		if time.Since(began) > patience {
			return false
		}
	}
	return true
}

func usedCPU(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

type countedPackets struct {
	net.PacketConn
	sent *atomic.Int64
}

func (c countedPackets) WriteTo(p []byte, to net.Addr) (int, error) {
	c.sent.Add(int64(len(p)))
	return c.PacketConn.WriteTo(p, to)
}

// countedStream counts the bytes in both directions, because the bytes that it reads were sent by another
// member.
type countedStream struct {
	net.Conn
	sent *atomic.Int64
}

func (c countedStream) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.sent.Add(int64(n))
	return n, err
}

func (c countedStream) Write(p []byte) (int, error) {
	c.sent.Add(int64(len(p)))
	return c.Conn.Write(p)
}
