package peer

import (
	"context"
	"fmt"
	"net"
)

// Destination describes the target of a connection opened by Via, and the caller that opens it.
type Destination struct {
	Node     string // if empty, any control node
	Proto    string
	Identity *Identity // the caller's identity, or nil if it has none
}

// Via returns a connection that another node relays to the destination's mesh port. The caller performs the
// TLS handshake over it, so the relaying node can neither read nor modify the traffic.
type Via func(ctx context.Context, to Destination) (net.Conn, error)

func (d *Dialer) dialVia(ctx context.Context, proto, node string) (*Conn, error) {
	raw, err := d.config.Via(ctx, Destination{Node: node, Proto: proto, Identity: d.config.Identity})
	if err != nil {
		return nil, err
	}
	c, err := d.clientHandshake(ctx, raw, proto, node)
	if err != nil {
		return nil, fmt.Errorf("dial node/%s through %s: %w", node, raw.RemoteAddr(), err)
	}
	return c, nil
}
