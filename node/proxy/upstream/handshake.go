package upstream

import (
	"context"
	"net"
	"time"
)

// probe checks that a connection can be established, including the TLS handshake if the upstream uses TLS. It
// sends no request.
func (d *dialer) probe(ctx context.Context) error {
	if d.tls == nil {
		return d.probeTCP(ctx)
	}

	c, err := d.dialTLS(ctx, nil)
	if err == nil {
		c.Close()
	}
	return err
}

// probeTCP is like probe, but skips the TLS handshake.
func (d *dialer) probeTCP(ctx context.Context) error {
	c, err := d.dialHalfOpen(ctx)
	if err == nil {
		c.Close()
	}
	return err
}

// dialHalfOpen returns a connection that the caller must close immediately. Where the system supports it, the
// TCP handshake is left incomplete, so that the application never sees the connection.
func (d *dialer) dialHalfOpen(ctx context.Context) (net.Conn, error) {
	unseen := *d
	if d.network == "tcp" {
		unseen.control = leaveHalfOpen
	}
	return unseen.dial(ctx)
}

// halfOpenWorks tests on loopback whether half-open probes are invisible to a server. Sandboxes with their
// own network stack may accept the socket options but ignore them.
func halfOpenWorks(ctx context.Context) bool {
	for range 3 { // on a busy machine, the delayed ACK may go out before the reset
		if handshakeIsUnseen(ctx) {
			return true
		}
	}
	return false
}

func handshakeIsUnseen(ctx context.Context) bool {
	const patience = 5 * time.Second
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return false
	}
	defer l.Close()

	d := &dialer{network: "tcp", address: l.Addr().String(), wait: patience}
	if d.probeTCP(ctx) != nil {
		return false
	}

	second, err := d.dial(ctx)
	if err != nil {
		return false
	}
	defer second.Close()

	_ = l.SetDeadline(time.Now().Add(patience)) // on error, Accept fails too, because the listener is closed
	accepted, err := l.Accept()
	if err != nil {
		return false
	}
	defer accepted.Close()
	return accepted.RemoteAddr().String() == second.LocalAddr().String()
}
