package peer

import (
	"net"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Adopt gives a connection that this node has dialed to the listener of a protocol, as if the peer had dialed
// it. The peer must be one that the protocol admits, and gets the greeting first. The Dialer still ends the
// connection when the peer is no longer trusted. After an error, the caller has to close it.
func (p *Port) Adopt(conn net.Conn, proto string, greeting []byte) error {
	c, err := Of(conn)
	if err != nil {
		return err
	}
	pr := p.choose([]string{proto})
	if pr == nil {
		return fault.New(fault.Unavailable, "mesh port: no listener for protocol %q", proto)
	}
	defer pr.release()
	if _, err := pr.check(c.cred); err != nil {
		return err
	}
	if _, err := c.Write(greeting); err != nil {
		return asUnavailable(err)
	}
	pr.handOver(c)
	return nil
}
