package nodetest

import (
	"context"
	"sync"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// direction identifies the connections that one node opens to another, by their mesh addresses.
type direction struct{ from, to string }

// CutLink drops all packets of the connections that one region's node opens to another, until heal is called.
// Neither node gets an error, so both must rely on timeouts. Connections in the opposite direction keep
// working; call CutLink twice to cut both directions.
func (m *Mesh) CutLink(from, to string) (heal func()) {
	n, cut := m.network, direction{m.In(from).API(), m.In(to).API()}
	crosses := func(l *link) bool { return direction{l.from, l.to} == cut }
	healed := make(chan struct{})

	n.mu.Lock()
	defer n.mu.Unlock()
	n.silent[cut] = healed
	for l := range n.conns {
		if crosses(l) {
			l.dropped.Store(true)
		}
	}

	return sync.OnceFunc(func() {
		n.mu.Lock()
		delete(n.silent, cut)
		n.mu.Unlock()
		close(healed)

		// Nothing retransmits the dropped data, so these connections cannot continue.
		n.closeLinks(func(l *link) bool { return crosses(l) && l.dropped.Load() })
	})
}

// awaitLink blocks a dial for as long as its packets are dropped.
func (n *network) awaitLink(ctx context.Context, d direction) error {
	n.mu.Lock()
	healed := n.silent[d]
	n.mu.Unlock()
	if healed == nil {
		return nil
	}

	select {
	case <-healed:
		return nil
	case <-ctx.Done():
		return fault.New(fault.Unavailable, "dial %s: %w", d.to, ctx.Err())
	}
}

// Read discards incoming data while the link is cut.
func (l *link) Read(p []byte) (int, error) {
	for {
		n, err := l.Conn.Read(p)
		if !l.dropped.Load() {
			return n, err
		}
		if err != nil {
			return 0, err
		}
	}
}
