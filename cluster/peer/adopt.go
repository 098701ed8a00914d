package peer

import (
	"net"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Adopt hands an outbound connection to the listener for proto, as if the peer had dialed this node. It
// checks that the protocol admits the peer, and sends greeting first. The Dialer still closes the connection
// if the peer is no longer trusted. If Adopt returns an error, the caller must close conn.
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
