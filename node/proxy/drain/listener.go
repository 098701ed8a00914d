package drain

import (
	"net"
	"sync"
	"sync/atomic"
)

// Stopper is a listener that can refuse new connections without closing established ones.
type Stopper interface {
	// StopAccepting refuses new connections. Accept returns the pending connections, and then net.ErrClosed.
	StopAccepting()
}

// StopAccepting calls l.StopAccepting if l is a Stopper, and closes l otherwise. It may be called repeatedly.
func StopAccepting(l net.Listener) {
	if s, ok := l.(Stopper); ok {
		s.StopAccepting()
		return
	}
	l.Close()
}

// Listener is a TCP listener that implements Stopper. The kernel completes connections before a process
// accepts them, and resets the connections in this backlog when the listener is closed. On Linux, a Listener
// preserves them.
type Listener struct {
	tcp *net.TCPListener

	mu      sync.Mutex
	stopped bool
	backlog []net.Conn
}

// NewListener returns a Listener that takes ownership of tcp.
func NewListener(tcp *net.TCPListener) *Listener { return &Listener{tcp: tcp} }

// Addr implements net.Listener.
func (l *Listener) Addr() net.Addr { return l.tcp.Addr() }

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	c, err := l.tcp.Accept()
	if err == nil {
		return c, nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case !l.stopped:
		return nil, err
	case len(l.backlog) == 0:
		return nil, net.ErrClosed
	}
	c, l.backlog = l.backlog[0], l.backlog[1:]
	return c, nil
}

// StopAccepting implements Stopper.
func (l *Listener) StopAccepting() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.stopped {
		l.stopped, l.backlog = true, takeBacklog(l.tcp)
		_ = l.tcp.Close() // even on error, it accepts no more connections
	}
}

// Close implements net.Listener. It also closes the pending connections that were never accepted.
func (l *Listener) Close() error {
	l.StopAccepting()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range l.backlog {
		c.Close()
	}
	l.backlog = nil
	return nil
}

// SingleListener hands one established connection to http.Server.Serve. Accept returns the connection even
// after Close, so that a server that is draining still serves it.
type SingleListener struct {
	conn     net.Conn
	accepted atomic.Bool
}

// NewSingleListener returns a listener for the connection.
func NewSingleListener(c net.Conn) *SingleListener { return &SingleListener{conn: c} }

// Accept returns the connection on the first call, and net.ErrClosed afterwards.
func (l *SingleListener) Accept() (net.Conn, error) {
	if l.accepted.Swap(true) {
		return nil, net.ErrClosed
	}
	return l.conn, nil
}

// Accepted reports whether Accept has returned the connection.
func (l *SingleListener) Accepted() bool { return l.accepted.Load() }

// Addr implements net.Listener.
func (l *SingleListener) Addr() net.Addr { return l.conn.LocalAddr() }

// Close implements net.Listener. It leaves the connection open.
func (l *SingleListener) Close() error { return nil }
