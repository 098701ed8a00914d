package peer

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// Pinned dials control nodes on behalf of a joining node, which knows only the hash of the mesh's root CA.
type Pinned struct {
	// Hash of the mesh's root CA; see keyring.Pin.
	Pin     [32]byte
	NetDial func(ctx context.Context, network, addr string) (net.Conn, error) // defaults to net.Dialer
	Clock   func() time.Time                                                  // defaults to time.Now
	// AnyNode also accepts servers that are not control nodes. It is used to ask for the control nodes'
	// addresses.
	AnyNode bool
	// Via, if set, is used instead of NetDial and chooses the control node itself.
	Via Via
}

// Dial connects to addr with ProtoJoin and no client certificate. The server must present an unexpired chain
// that includes and leads to the pinned root. Unless AnyNode is set, its SPIFFE ID must also identify a
// control node; otherwise Dial returns keyring.ErrNoControlNode.
func (p Pinned) Dial(ctx context.Context, addr string) (*Conn, error) {
	if p.NetDial == nil {
		p.NetDial = new(net.Dialer).DialContext
	}
	fallback.Clock(&p.Clock)

	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	raw, err := p.connect(ctx, addr)
	if err != nil {
		return nil, err
	}

	c, err := handshake(ctx, raw, ProtoJoin, nil, func(cred *credential) (Info, error) {
		verify := keyring.VerifyPinned
		if p.AnyNode {
			verify = keyring.VerifyPinnedNode
		}
		_, err := verify(cred.chain, p.Pin, p.Clock())
		return Info{}, err
	})
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", addr, err)
	}
	return c, nil
}

func (p Pinned) connect(ctx context.Context, addr string) (net.Conn, error) {
	if p.Via != nil {
		return p.Via(ctx, Destination{Proto: ProtoJoin})
	}
	raw, err := p.NetDial(ctx, "tcp", addr)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "dial %s: %w", addr, err)
	}
	return raw, nil
}

// asUnavailable classifies a handshake error. Local verification errors keep their kind. All other errors
// come from the network or the peer, and become Unavailable.
func asUnavailable(err error) error {
	if _, ok := errors.AsType[*fault.Error](err); ok {
		return err
	}
	return fault.New(fault.Unavailable, "handshake: %w", err)
}
