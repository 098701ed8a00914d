package nodetest

import (
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"testing"
)

// ports is a block of ports reserved for one mesh. The blocks are below the ephemeral port range, so that a
// restarted node finds its ports still free. Listening on a block's first port reserves it against other
// meshes, including those in other processes.
//
// Other tests run concurrently and use other ranges: cmd/iapmesh's scripts from 18000, dev/mesh from
// 26000, and e2e below 10000.
type ports struct {
	t        testing.TB
	ip       string
	base, at int
}

const (
	portsFrom  = 10000
	portBlocks = 100
	blockSize  = 80 // enough for 19 nodes
)

func reservePorts(t testing.TB, ip string) *ports {
	t.Helper()
	start := rand.IntN(portBlocks)
	for i := range portBlocks {
		base := portsFrom + (start+i)%portBlocks*blockSize
		lock, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", base))
		if err != nil {
			continue
		}
		t.Cleanup(func() { lock.Close() })
		return &ports{t: t, ip: ip, base: base}
	}
	t.Fatalf("every block of %d ports from %d is taken", blockSize, portsFrom)
	return nil
}

// Addresses reserves a block of ports for a test that runs nodes without a Mesh. It returns a function that
// hands out the block's addresses one at a time.
func Addresses(t testing.TB) (next func() string) {
	t.Helper()
	return reservePorts(t, "127.0.0.1").next
}

// next returns the next address in the block that is free for both TCP and UDP.
func (p *ports) next() string {
	p.t.Helper()
	for p.at < blockSize-1 {
		p.at++
		addr := net.JoinHostPort(p.ip, strconv.Itoa(p.base+p.at))
		l, err := net.Listen("tcp", addr)
		if err != nil {
			continue // the port is used by another program
		}
		l.Close()
		packets, err := net.ListenPacket("udp", addr)
		if err != nil {
			continue
		}
		packets.Close()
		return addr
	}

	*p = *reservePorts(p.t, p.ip) // a large mesh needs several blocks
	return p.next()
}
