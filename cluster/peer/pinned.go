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

// Pinned says how a joiner, which knows one hash, reaches a control node.
type Pinned struct {
	Pin     [32]byte                                                          // keyring.Pin of the mesh root
	NetDial func(ctx context.Context, network, addr string) (net.Conn, error) // nil: net.Dialer
	Clock   func() time.Time                                                  // nil: time.Now
	// A node that is no control node will do, too: to ask where those are.
	AnyNode bool
	// Via connects to a control node of its own choice, in place of NetDial. It may be nil.
	Via Via
}

// Dial connects under ProtoJoin, without a certificate. The server's chain must lead, unexpired, to the
// pinned root, which it sends, and its SPIFFE ID must be a control node's: that it merely chains to the root
// is not enough (keyring.ErrNoControlNode).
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

// asUnavailable gives a handshake's error a kind: our own refusals keep theirs, all else is the network's or
// the peer's.
func asUnavailable(err error) error {
	if _, ok := errors.AsType[*fault.Error](err); ok {
		return err
	}
	return fault.New(fault.Unavailable, "handshake: %w", err)
}
