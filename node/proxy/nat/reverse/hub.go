package reverse

import (
	"context"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const forgetEvery = 10 * time.Minute

// Hub handles sites on a node that is not a site itself. It holds their spare connections, dials them, and
// relays connections for other nodes.
type Hub struct {
	*Caller
	pool    Pool
	relayer *Relayer // nil if the node does not relay

	spares, forProxy, forMesh net.Listener
}

// NewHub returns a Hub and registers its protocols on the node's port. The registerer may be nil.
func NewHub(n Node, relays bool, r prometheus.Registerer) (h *Hub, err error) {
	h = &Hub{pool: Pool{Patience: n.Patience}}
	h.Caller = &Caller{Self: n.ID, Views: n.Views, Planner: n.Planner, Pool: &h.pool, Dial: n.dial,
		Shake: func(ctx context.Context, relayed net.Conn, proto, site string) (net.Conn, error) {
			c, err := n.Dialer.DialOver(ctx, relayed, proto, site)
			if err != nil {
				return nil, err // avoid a non-nil net.Conn that holds a nil *peer.Conn
			}
			return c, nil
		}}

	if h.spares, err = n.Port.Listen(peer.ProtoReverse, peer.DialOut); err != nil || !relays {
		return h, err
	}

	h.relayer = NewRelayer(&h.pool, func(id string) bool {
		v := n.Views.Load()
		if v == nil { // the port admits control nodes before the first view
			return false
		}
		site := v.Keyring.Nodes[id]
		return site != nil && site.Trusted() && site.Addresses.DialOut
	}, r)

	if h.forProxy, err = n.Port.Listen(peer.ProtoRelay, peer.Entrance); err != nil {
		return nil, err
	}
	h.forMesh, err = n.Port.Listen(peer.ProtoRelayMesh, peer.ControlNode)
	return h, err
}

// Run serves until ctx is canceled. It then closes the connections that it relays, but leaves open the
// connections that this node has taken for itself.
func (h *Hub) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		return h.pool.Run(ctx, h.spares, func(c net.Conn) string {
			if n := nodeOf(c); n != nil {
				return n.ID
			}
			return ""
		})
	})

	g.Go(func() error {
		for range wait.Ticks(ctx, forgetEvery) {
			h.forgetFormer()
		}
		return nil
	})

	if h.relayer != nil {
		g.Go(func() error { return h.relayer.Run(ctx, h.forProxy, h.forMesh) })
	}
	return g.Wait()
}

// Relayer returns the hub's Relayer, or nil if the node does not relay.
func (h *Hub) Relayer() *Relayer { return h.relayer }
