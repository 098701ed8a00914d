package peer

import (
	"context"
	"fmt"
)

// DialUnverified connects to addr with ProtoJoin, without presenting a certificate or verifying the server.
// The server proves only that it holds its certificate's private key. The caller must not send secrets, and
// must not trust any response until it has verified that certificate.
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
