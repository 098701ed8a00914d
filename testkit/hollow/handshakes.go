package hollow

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
)

const maxHandshakes = 16 // concurrent handshakes per pool

// handshakes is a semaphore that limits a pool's concurrent TLS handshakes. Real nodes do this work on their
// own machines. If thousands of nodes in one process started at once, each would time out waiting for CPU
// time, and retry.
type handshakes chan struct{}

// dial waits for a semaphore slot and then connects. The slot is held until the client's side of the
// handshake is done.
func (h handshakes) dial(ctx context.Context, dialer *net.Dialer, network, address string) (net.Conn, error) {
	select {
	case h <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	conn, err := dialer.DialContext(ctx, network, address)
	if err != nil {
		<-h
		return nil, err
	}
	return &handshakeConn{Conn: conn, done: sync.OnceFunc(func() { <-h })}, nil
}

// handshakeConn is a connection that holds a semaphore slot during its handshake.
type handshakeConn struct {
	net.Conn
	done   func()
	writes atomic.Int64
}

// Write releases the slot on the second call, because a TLS 1.3 client writes its ClientHello and then the
// rest of its handshake.
func (s *handshakeConn) Write(p []byte) (int, error) {
	if s.writes.Add(1) == 2 {
		s.done()
	}
	return s.Conn.Write(p)
}

// Close releases the slot and closes the connection.
func (s *handshakeConn) Close() error {
	s.done()
	return s.Conn.Close()
}
