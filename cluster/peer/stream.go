package peer

import (
	"cmp"
	"context"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Stream is a protocol's listener and dialer in one: what a raft stream layer is made of. A raft address is a
// control node's mesh address.
type Stream struct {
	net.Listener
	dialer    *Dialer
	proto     string
	advertise Address
}

// Address is a host:port as a net.Addr, for where others reach a node: a name, as often as not.
type Address string

// Network is tcp.
func (Address) Network() string  { return "tcp" }
func (a Address) String() string { return string(a) }

// NewStream joins the two. Others reach this node at advertise, host:port; empty means the listener's own
// address.
func NewStream(l net.Listener, d *Dialer, proto, advertise string) *Stream {
	advertise = cmp.Or(advertise, l.Addr().String())
	return &Stream{Listener: l, dialer: d, proto: proto, advertise: Address(advertise)}
}

// Addr is what others reach this node by.
func (s *Stream) Addr() net.Addr { return s.advertise }

// Dial connects to a control node, which was last known to be at addr. See Dialer.Dial.
func (s *Stream) Dial(node, addr string, timeout time.Duration) (net.Conn, error) {
	if timeout <= 0 {
		return nil, fault.New(fault.Invalid, "dial %s: timeout %s", addr, timeout)
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	c, err := s.dialer.Dial(ctx, s.proto, node, addr)
	if err != nil {
		return nil, err
	}
	return c, nil
}
