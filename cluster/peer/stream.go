package peer

import (
	"cmp"
	"context"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Stream combines a listener and a dialer for one protocol, as needed for a Raft stream layer. A Raft address
// is a control node's mesh address.
type Stream struct {
	net.Listener
	dialer    *Dialer
	proto     string
	advertise Address
}

// Address is a net.Addr that holds a node's advertised host:port. The host may be a DNS name.
type Address string

// Network returns "tcp".
func (Address) Network() string  { return "tcp" }
func (a Address) String() string { return string(a) }

// NewStream returns a Stream that accepts from l and dials with d. advertise is the host:port at which other
// nodes reach this node. If it is empty, the listener's address is used.
func NewStream(l net.Listener, d *Dialer, proto, advertise string) *Stream {
	advertise = cmp.Or(advertise, l.Addr().String())
	return &Stream{Listener: l, dialer: d, proto: proto, advertise: Address(advertise)}
}

// Addr returns this node's advertised address.
func (s *Stream) Addr() net.Addr { return s.advertise }

// Dial connects to the control node whose last known address is addr. See Dialer.Dial.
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
