package nodetest

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// network simulates the TCP network between nodes. It identifies nodes by mesh address, and drops connections
// that cross a partition. Traffic to other addresses, such as gossip, always passes, because no test
// assertion depends on gossip.
type network struct {
	mu          sync.Mutex
	partitioned map[string]bool // mesh addresses that are cut off; guarded by mu
	delayed     map[string]bool // mesh addresses whose connections are delayed; guarded by mu
	conns       map[*link]bool  // open connections; guarded by mu

	names map[string]string // host:port → mesh address, for nodes that advertise a name; guarded by mu

	// blocked holds the mesh addresses that reject new connections from other nodes. It is guarded by mu.
	blocked map[string]bool

	// silent holds the directions in which packets are dropped. Each channel is closed when its direction heals.
	// It is guarded by mu.
	silent map[direction]chan struct{}

	noSpares sync.Map // set of mesh addresses that reject spare connections; see CutSpares
}

type link struct {
	net.Conn
	network  *network
	from, to string

	begun, spare atomic.Bool // see Write
	dropped      atomic.Bool // see CutLink
}

// farAway is the connection delay for a node affected by SlowDown.
const farAway = 300 * time.Millisecond

func newNetwork() *network {
	return &network{partitioned: map[string]bool{}, delayed: map[string]bool{}, conns: map[*link]bool{},
		names: map[string]string{}, blocked: map[string]bool{}, silent: map[direction]chan struct{}{}}
}

func (n *network) severed(from, to string) bool {
	return from != to && (n.partitioned[from] || n.partitioned[to] || n.blocked[to])
}

// dialFrom returns the dial function for the node whose mesh address is from. If source is not empty,
// connections originate from that loopback address.
func (n *network) dialFrom(from, source string) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, kind, to string) (net.Conn, error) {
		n.mu.Lock()
		if addr := n.names[to]; addr != "" {
			to = addr
		}
		severed, far := n.severed(from, to), n.delayed[from] || n.delayed[to]
		n.mu.Unlock()

		if far {
			_ = wait.Sleep(ctx, farAway)
		}
		if severed {
			return nil, fault.New(fault.Unavailable, "dial %s: the test has cut the network", to)
		}
		if err := n.awaitLink(ctx, direction{from, to}); err != nil {
			return nil, err
		}

		var d net.Dialer
		if source != "" {
			d.LocalAddr = &net.TCPAddr{IP: net.ParseIP(source)}
		}
		c, err := d.DialContext(ctx, kind, to)
		if err != nil {
			return nil, err
		}

		l := &link{Conn: c, network: n, from: from, to: to}
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.severed(from, to) {
			c.Close()
			return nil, fault.New(fault.Unavailable, "dial %s: the test has cut the network", to)
		}
		l.dropped.Store(n.silent[direction{from, to}] != nil)
		n.conns[l] = true
		return l, nil
	}
}

func (l *link) Close() error {
	l.network.mu.Lock()
	delete(l.network.conns, l)
	l.network.mu.Unlock()
	return l.Conn.Close()
}

func (n *network) cut(addr string) {
	n.mu.Lock()
	n.partitioned[addr] = true
	n.mu.Unlock()

	n.closeLinks(func(l *link) bool { return l.from == addr || l.to == addr })
}

// BlockInbound makes a region's node refuse connections from other nodes until Heal, as a firewall rule on
// its mesh port would. The node can still connect to others, and administrators still reach it. With
// keepEstablished, existing connections keep working.
func (m *Mesh) BlockInbound(region string, keepEstablished bool) {
	n, addr := m.network, m.In(region).config.Listen.Mesh
	n.mu.Lock()
	n.blocked[addr] = true
	n.mu.Unlock()

	if !keepEstablished {
		n.closeLinks(func(l *link) bool { return l.to == addr })
	}
}

// closeLinks closes the matching connections, except a node's connections to itself.
func (n *network) closeLinks(match func(*link) bool) {
	n.mu.Lock()
	var dead []*link
	for l := range n.conns {
		if l.from != l.to && match(l) {
			dead = append(dead, l)
		}
	}
	n.mu.Unlock()

	for _, l := range dead {
		l.Close()
	}
}

func (n *network) isCut(addr string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.partitioned[addr]
}

func (n *network) heal(addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.partitioned, addr)
	delete(n.blocked, addr)
}

func (n *network) slowDown(addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.delayed[addr] = true
}
