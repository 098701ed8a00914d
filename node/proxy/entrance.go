package proxy

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/nat/entrance"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/drain"
	"github.com/iapmesh/iapmesh/node/internal/inflow"
)

// Entrance takes the connections of proxies with dial_out that come to the port for users.
type Entrance interface {
	// TLSConfig is for their handshakes.
	TLSConfig() *tls.Config
	// Pass serves one until it or ctx ends.
	Pass(ctx context.Context, c *tls.Conn)
	// Leave has them connect to another proxy, and waits a few seconds for that.
	Leave(ctx context.Context)
}

// offerEntrance has the server of users hand such connections over, until ctx ends.
func (p *Proxy) offerEntrance(ctx context.Context, s *http.Server) {
	if p.cfg.Entrance == nil {
		return
	}
	s.TLSNextProto = map[string]func(*http.Server, *tls.Conn, http.Handler){
		entrance.Proto: func(s *http.Server, c *tls.Conn, _ http.Handler) {
			s.ConnState(c, http.StateHijacked) // a server that stops need not wait for a request on it
			p.cfg.Entrance.Pass(ctx, c)
		},
	}
}

// lastUseAtMove is lastUse for a connection that moves. The proxy at the entrance does not wait for long.
const lastUseAtMove = 1500 * time.Millisecond

// serveUntilMoved serves a connection that a site has made through the entrance. When the proxy there is
// about to stop, it ends the connection as if this node stopped. net/http can do that only for a whole
// server, so the connection has one of its own.
func (p *Proxy) serveUntilMoved(
	ctx context.Context, c net.Conn, moving <-chan struct{}, sender func(net.Conn) *keyring.Node,
) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var handlers sync.RWMutex // each holds it for reading
	var hasGoAway atomic.Bool
	s := p.newNodeServer(func(net.Conn) *keyring.Node { return sender(c) })
	s.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		handlers.RLock()
		defer handlers.RUnlock()
		hasGoAway.Store(r.ProtoMajor == 2)
		p.serveNode(w, r)
	})
	closed := make(chan struct{})
	l := drain.NewSingleListener(inflow.NewConn(&closingConn{c, sync.OnceFunc(func() { close(closed) })}))
	end := func(conns *drain.Server) {
		defer stop()
		select {
		case <-moving:
			if !hasGoAway.Load() { // a request may be on its way: only an answer can close the connection safely
				conns.Drain(ctx, lastUseAtMove)
			}
		case <-ctx.Done():
		case <-closed:
			handlers.Lock() // else their records would say that this node stops
			defer handlers.Unlock()
		}
	}
	_ = p.serve(ctx, l, s, func(conns *drain.Server) error { // its listener cannot fail
		go end(conns)
		return s.Serve(l)
	})
}

// closingConn tells when it is closed.
type closingConn struct {
	net.Conn
	closed func()
}

func (c *closingConn) Close() error {
	defer c.closed()
	return c.Conn.Close()
}

// CloseWrite ends one direction.
func (c *closingConn) CloseWrite() error {
	return c.Conn.(interface{ CloseWrite() error }).CloseWrite()
}
