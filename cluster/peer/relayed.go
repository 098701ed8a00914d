package peer

import (
	"context"
	"crypto/tls"
	"net"
	"net/netip"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// The protocols by which a node asks a proxy for a connection to a proxy behind NAT. What follows the answer
// is the TLS between those two.
const (
	ProtoRelay     = "iapmesh-relay/1"      // for ProtoProxy
	ProtoRelayMesh = "iapmesh-relay-mesh/1" // for ProtoMesh
)

// DialOver is Dial over a connection that a relay has joined to the node. It closes that one after an error.
func (d *Dialer) DialOver(ctx context.Context, relayed net.Conn, proto, node string) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.config.Timeout)
	defer cancel()
	return d.shake(ctx, relayed, proto, node)
}

// AdoptRelayed is Adopt for a connection to a proxy that passes on the bytes of a caller. After the greeting,
// the caller shakes hands as if it had dialed from its address, and it alone counts for the protocol.
func (p *Port) AdoptRelayed(conn net.Conn, proto string, greeting []byte, caller netip.AddrPort) error {
	c, err := Of(conn)
	if err != nil {
		return err
	}
	if _, err := p.check(Entrance)(c.cred); err != nil {
		return err
	}
	pr := p.choose([]string{proto})
	if pr == nil {
		return fault.New(fault.Unavailable, "mesh port: no listener for protocol %q", proto)
	}
	if _, err := c.Write(greeting); err != nil {
		pr.release()
		return asUnavailable(err)
	}
	go func() { // for HandshakeTimeout at most
		defer pr.release()
		p.serveRelayed(&relayedConn{Conn: c, outer: c, caller: net.TCPAddrFromAddrPort(caller)}, pr)
	}()
	return nil
}

func (p *Port) serveRelayed(raw net.Conn, pr *proto) {
	ctx, cancel := context.WithTimeout(context.Background(), p.config.HandshakeTimeout)
	defer cancel()
	conn := tls.Server(raw, pr.configFor(raw))
	err := conn.HandshakeContext(ctx)
	if err == nil && conn.ConnectionState().NegotiatedProtocol != pr.name {
		err = fault.New(fault.Invalid, "no protocol was negotiated")
	}
	if err != nil {
		_ = raw.Close()
		p.metrics.handshakes.WithLabelValues(pr.name, result(err)).Inc()
		p.config.Logger.Debug("handshake refused", "proto", pr.name, "remote", raw.RemoteAddr().String(),
			"reason", err.Error())
		return
	}
	p.metrics.handshakes.WithLabelValues(pr.name, "ok").Inc()
	p.deliver(conn, pr)
}

// relayedConn is what lies under the TLS of a relayed caller.
type relayedConn struct {
	net.Conn
	outer  *Conn
	caller net.Addr
}

func (c *relayedConn) RemoteAddr() net.Addr { return c.caller }

// NetConn returns the connection to the relay.
func (c *relayedConn) NetConn() net.Conn { return c.outer }

// Close does not wait for the relay, as that of TCP would not.
func (c *relayedConn) Close() error {
	c.outer.sever()
	return nil
}
