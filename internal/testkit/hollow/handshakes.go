package hollow

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
)

const maxHandshakes = 16 // of a pool, at the same time

// handshakes has an element for each TLS handshake that a pool is making. Real nodes compute theirs on their
// own machines. If thousands in one process began at once, each would time out before it had its share of the
// cores, and begin again.
type handshakes chan struct{}

// dial connects when it is the caller's turn, which lasts until the caller's half of the handshake is done.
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
	return &shaking{Conn: conn, done: sync.OnceFunc(func() { <-h })}, nil
}

// shaking is a connection that has a turn at first.
type shaking struct {
	net.Conn
	done   func()
	writes atomic.Int64
}

// Write ends the turn at the second call: a client of TLS 1.3 writes its hello, and then all the rest.
func (s *shaking) Write(p []byte) (int, error) {
	if s.writes.Add(1) == 2 {
		s.done()
	}
	return s.Conn.Write(p)
}

// Close ends the turn, too.
func (s *shaking) Close() error {
	s.done()
	return s.Conn.Close()
}
