package peer

import (
	"crypto/tls"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Conn is a TLS connection that has completed its handshake and whose peer has been verified.
type Conn struct {
	*tls.Conn
	proto   string
	cred    *credential // nil if the peer is anonymous
	check   check
	release func() // stops tracking; idempotent
	ending  atomic.Bool
	// leaveGate exempts the connection from eviction. It is nil unless the peer is untrusted.
	leaveGate func()

	roundTrip time.Duration // zero unless this side dialed directly
}

func newConn(tc *tls.Conn, proto string, cred *credential, c check) *Conn {
	return &Conn{Conn: tc, proto: proto, cred: cred, check: c, release: func() {}}
}

// Peer returns the peer's identity, verified against the current view rather than the view at handshake time.
// It returns Denied or Unauthenticated if the peer is no longer admitted.
func (c *Conn) Peer() (Info, error) {
	info, err := c.check(c.cred)
	if err != nil {
		return Info{}, err
	}
	info.RemoteAddr = c.RemoteAddr()
	return info, nil
}

// Protect keeps newer connections from evicting the connection of an anonymous peer that has authenticated by
// other means. The caller must limit how often it does so. Config.AnonymousLifetime still applies.
func (c *Conn) Protect() {
	if c.leaveGate != nil {
		c.leaveGate()
	}
}

// Close closes the connection.
func (c *Conn) Close() error {
	c.release()
	return c.Conn.Close()
}

// abort closes the underlying connection immediately. A graceful TLS close could block on a peer that has
// stopped reading.
func (c *Conn) abort() {
	c.release()
	_ = c.NetConn().Close()
}

// Of returns c as a *Conn. It returns an Internal error if c did not come from a Port's listener or a Dialer.
func Of(c net.Conn) (*Conn, error) {
	own, ok := c.(*Conn)
	if !ok {
		return nil, fault.New(fault.Internal, "connection %T is not from the mesh port", c)
	}
	return own, nil
}

// tracker tracks open connections, so that they can be closed when a new view no longer admits their peers.
type tracker struct {
	mu    sync.Mutex
	conns map[*Conn]struct{}
}

// add starts tracking c. It verifies the peer again, because the view may have changed during the handshake.
func (t *tracker) add(c *Conn, release func()) error {
	c.release = sync.OnceFunc(func() {
		t.mu.Lock()
		delete(t.conns, c)
		t.mu.Unlock()
		release()
	})
	t.mu.Lock()
	if t.conns == nil {
		t.conns = make(map[*Conn]struct{})
	}
	t.conns[c] = struct{}{}
	t.mu.Unlock()
	if _, err := c.Peer(); err != nil {
		c.abort()
		return err
	}
	return nil
}

// recheck closes every connection whose peer is no longer admitted, after the protocol's linger period. It
// logs each such connection once.
func (t *tracker) recheck(linger map[string]time.Duration, logger *slog.Logger) {
	t.mu.Lock()
	all := slices.Collect(maps.Keys(t.conns))
	t.mu.Unlock()
	for _, c := range all {
		_, err := c.Peer()
		if err == nil || c.ending.Swap(true) {
			continue
		}
		if d := linger[c.proto]; d > 0 {
			time.AfterFunc(d, c.abort)
		} else {
			c.abort()
		}
		logger.Info("closed a connection to a peer", "proto", c.proto, "remote", c.RemoteAddr().String(),
			"reason", err.Error())
	}
}
