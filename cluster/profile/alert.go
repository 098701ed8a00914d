package profile

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"syscall"

	"google.golang.org/grpc/credentials"
)

// alertCredentials wraps transport credentials to report why a server rejected the client's certificate. In
// TLS 1.3 the rejection arrives after the client's handshake has succeeded, so the first writes can fail
// before the alert is read, and a revoked profile would look like a network fault.
type alertCredentials struct {
	credentials.TransportCredentials
}

// ClientHandshake implements credentials.TransportCredentials.
func (a alertCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := a.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return &alertConn{Conn: conn}, info, nil
}

// Clone implements credentials.TransportCredentials.
func (a alertCredentials) Clone() credentials.TransportCredentials {
	return alertCredentials{a.TransportCredentials.Clone()}
}

type alertConn struct {
	net.Conn
	accepted atomic.Bool // the server has sent data, so it has accepted the certificate
}

func (c *alertConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.accepted.Store(true)
	}
	return n, err
}

func (c *alertConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	if c.accepted.Load() || !errors.Is(err, syscall.EPIPE) && !errors.Is(err, syscall.ECONNRESET) {
		return n, err
	}

	// The connection was reset, so this read cannot block.
	_, readErr := c.Conn.Read(make([]byte, 1))
	if alert, ok := errors.AsType[*net.OpError](readErr); ok && alert.Op == "remote error" {
		return n, alert
	}
	return n, err
}
