package reverse

import (
	"context"
	"net"

	"github.com/iapmesh/iapmesh/node/state"
)

type Chooser struct{ chooser }

// Plan returns the site's plan, and how many proxies it had to rank again.
func (c *Chooser) Plan(p *Planner, v *state.View, site string) (_ *Plan, read int) {
	known := map[*choice]bool{}
	for _, r := range c.regions {
		known[r] = true
	}
	plan := c.plan(p, v, site)
	for _, r := range c.regions {
		if !known[r] {
			read += len(r.proxies)
		}
	}
	return plan, read
}

var ReadRequest = readRequest

func (k *Connector) Fails(node string) bool { return k.fails(node) }

func (r *Relayer) Limit(all, perSite int) { r.limit, r.limitPerSite = all, perSite }

func Framed(c net.Conn, retire func()) net.Conn { return &framed{Conn: c, retire: retire} }

func Join(caller, site net.Conn) {
	j := &splice{caller: caller, site: site, count: func(float64) {}}
	j.run()
	j.abort()
}

// ServeRelayed serves a connection that the port has admitted for peer.ProtoRelayMesh.
func (h *Hub) ServeRelayed(ctx context.Context, c net.Conn) { h.relayer.serve(ctx, c, passMesh) }

// Entries returns the number of entries that the hub keeps for sites.
func (h *Hub) Entries() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pool.mu.Lock()
	defer h.pool.mu.Unlock()
	return len(h.known) + len(h.pool.proxies)
}

// DialProxy takes a connection for peer.ProtoProxy from the proxy with this ID. It waits for a connection
// until ctx is done, unless that proxy is known to be gone. Errors are Unavailable.
func (p *Pool) DialProxy(ctx context.Context, node string) (net.Conn, error) {
	return p.of(node).take(ctx, 0, takeProxy)
}

// DialMesh is like DialProxy, but for peer.ProtoMesh.
func (p *Pool) DialMesh(ctx context.Context, node string) (net.Conn, error) {
	return p.of(node).take(ctx, 0, takeMesh)
}
