package nodetest

import (
	"bytes"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// spareProtocol appears in plain text in the first message of a spare connection.
const spareProtocol = "iapmesh-reverse/"

// CutSpares closes the spare connections that proxies behind NAT have to this node, and rejects new ones
// until heal is called. The proxies can still follow the node and report to it.
func (r *Region) CutSpares() (heal func()) {
	n, addr := r.mesh.network, r.config.Listen.Mesh
	n.noSpares.Store(addr, nil)

	n.mu.Lock()
	defer n.mu.Unlock()
	for l := range n.conns {
		if l.to == addr && l.spare.Load() {
			l.Conn.Close()
		}
	}
	return func() { n.noSpares.Delete(addr) }
}

func (l *link) Write(p []byte) (int, error) {
	if l.dropped.Load() {
		return len(p), nil
	}
	if !l.begun.Swap(true) && bytes.Contains(p, []byte(spareProtocol)) {
		l.spare.Store(true)
		if _, cut := l.network.noSpares.Load(l.to); cut {
			return 0, fault.New(fault.Unavailable, "the test has cut spare connections to %s", l.to)
		}
	}
	return l.Conn.Write(p)
}
