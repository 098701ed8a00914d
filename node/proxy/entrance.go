package proxy

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/node/proxy/internal/inflow"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
)

// Entrance handles the connections that proxies with dial_out make to the user-facing port.
type Entrance interface {
	drain.Forwarder
	// TLSConfig returns the TLS configuration for these connections.
	TLSConfig() *tls.Config
	// Pass serves c until it is closed or ctx is canceled.
	Pass(ctx context.Context, c *tls.Conn)
	// Leave tells the connected proxies to move to another proxy, and waits a few seconds for them to do so.
	Leave(ctx context.Context)
}

// offerEntrance makes the user-facing server hand connections from dial_out proxies to the Entrance, which
// serves them until ctx is canceled.
func (p *Proxy) offerEntrance(ctx context.Context, s *http.Server) {
	if p.cfg.Entrance == nil {
		return
	}
	s.TLSNextProto = map[string]func(*http.Server, *tls.Conn, http.Handler){
		entrance.Proto: func(s *http.Server, c *tls.Conn, _ http.Handler) {
			s.ConnState(c, http.StateHijacked) // so that shutdown does not wait for a request on c
			p.cfg.Entrance.Pass(ctx, c)
		},
	}
}

// lastUseAtMove replaces lastUse for a connection that is moving to another entrance. It is short because the
// proxy at the entrance does not wait long.
const lastUseAtMove = 1500 * time.Millisecond

// serveUntilMoved serves a connection that a site opened through the entrance. When the proxy at the entrance
// is about to stop, serveUntilMoved shuts the connection down as if this node were stopping. A session
// may continue until that proxy has finished draining. net/http can only shut down a whole server, so the
// connection gets its own server.
func (p *Proxy) serveUntilMoved(
	ctx context.Context, c net.Conn, moving <-chan struct{}, sender func(net.Conn) *keyring.Node,
) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()

	var handlers sync.RWMutex // read-locked by each running handler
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
	// outlasts waits for an event, and reports whether the connection is still being served.
	outlasts := func(event <-chan struct{}) bool {
		select {
		case <-event:
			return true
		case <-ctx.Done():
		case <-closed:
			handlers.Lock() // wait for the handlers, or their audit records would say that this node is stopping
			defer handlers.Unlock()
		}
		return false
	}
	end := func(serving *server) {
		defer stop()
		if !outlasts(moving) || hasGoAway.Load() {
			return
		}

		// A request may be in flight, so only a response can close the connection safely.
		serving.conns.Drain(ctx, lastUseAtMove)
		if serving.hadSession.Load() {
			outlasts(entrance.Closing(c))
		}
	}

	_ = p.serve(ctx, l, s, func(*drain.Server) error { // this listener cannot fail
		go end(serverOf(s.BaseContext(l)))
		return s.Serve(l)
	})
}

// closingConn is a net.Conn that runs a callback when it is closed.
type closingConn struct {
	net.Conn
	closed func()
}

func (c *closingConn) Close() error {
	defer c.closed()
	return c.Conn.Close()
}

// CloseWrite shuts down the writing side of the connection.
func (c *closingConn) CloseWrite() error {
	return c.Conn.(interface{ CloseWrite() error }).CloseWrite()
}
