package peer

import (
	"context"
	"fmt"
	"net"
)

// Destination is to whom a connection shall lead, and for whom.
type Destination struct {
	Node     string // empty: any control node
	Proto    string
	Identity *Identity // of the caller; nil: it has none
}

// Via returns a connection whose bytes another node passes on to the destination's mesh port. The caller does
// the handshake over it, so that node can neither read nor change anything.
type Via func(ctx context.Context, to Destination) (net.Conn, error)

func (d *Dialer) dialVia(ctx context.Context, proto, node string) (*Conn, error) {
	raw, err := d.config.Via(ctx, Destination{Node: node, Proto: proto, Identity: d.config.Identity})
	if err != nil {
		return nil, err
	}
	c, err := d.shake(ctx, raw, proto, node)
	if err != nil {
		return nil, fmt.Errorf("dial node/%s through %s: %w", node, raw.RemoteAddr(), err)
	}
	return c, nil
}
