package peer

import (
	"context"
	"crypto/tls"
	"net"
	"net/netip"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// ALPN protocols with which a node asks a proxy to relay a connection to a proxy behind NAT. After the
// relay's response, the connection carries end-to-end TLS between the node and the proxy behind NAT.
const (
	ProtoRelay     = "iapmesh-relay/1"      // relays ProtoProxy
	ProtoRelayMesh = "iapmesh-relay-mesh/1" // relays ProtoMesh
)

// DialOver is like Dial, but uses a connection that a relay has already established to the node. It closes
// that connection on error.
func (d *Dialer) DialOver(ctx context.Context, relayed net.Conn, proto, node string) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.config.Timeout)
	defer cancel()
	return d.clientHandshake(ctx, relayed, proto, node)
}

// AdoptRelayed is like Adopt, but for a connection to a proxy that relays another caller's traffic. After the
// greeting, the caller performs a TLS handshake as if it had dialed from its own address. The protocol's
// policy applies to the caller, not to the relay.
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

	go func() { // runs for at most HandshakeTimeout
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

// relayedConn is the transport beneath a relayed caller's TLS connection.
type relayedConn struct {
	net.Conn
	outer  *Conn
	caller net.Addr
}

func (c *relayedConn) RemoteAddr() net.Addr { return c.caller }

// NetConn returns the connection to the relay.
func (c *relayedConn) NetConn() net.Conn { return c.outer }

// Close closes the connection without waiting for the relay, just as closing a TCP connection does not block.
func (c *relayedConn) Close() error {
	c.outer.abort()
	return nil
}
