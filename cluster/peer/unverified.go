package peer

import (
	"context"
	"fmt"
)

// DialUnverified connects under ProtoJoin to whoever answers at an address, and presents no certificate. The
// server has only proved that it holds the key of its certificate. The caller sends nothing secret, and
// believes nothing before it has verified this certificate.
func (d *Dialer) DialUnverified(ctx context.Context, addr string) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.config.Timeout)
	defer cancel()
	raw, err := Pinned{NetDial: d.config.NetDial, Via: d.config.Via}.connect(ctx, addr)
	if err != nil {
		return nil, err
	}
	c, err := handshake(ctx, raw, ProtoJoin, nil, func(*credential) (Info, error) { return Info{}, nil })
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", addr, err)
	}
	return c, nil
}
