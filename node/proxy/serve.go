package proxy

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/node/proxy/internal/batch"
	"github.com/iapmesh/iapmesh/node/proxy/internal/inflow"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
)

// Connection limits. There is no limit on the duration of a request or response, because applications decide
// how long their streams last.
const (
	headWait = 10 * time.Second
	idleWait = 120 * time.Second
	maxHead  = 64 << 10
	lastUse  = 5 * time.Second // how long a stopping node waits for a connection's next request
	cutWait  = time.Second
)

// errStopping is the cause with which requests are canceled when the shutdown grace period has passed.
var errStopping = fault.New(fault.Unavailable, "the node stops")

// Leave drains the proxy so that users move to other nodes. Call it before canceling Run's context. It first
// serves normally for the given delay, so that load balancers notice that the node is not ready, and then
// for up to DrainTimeout while sessions are open.
//
// Finally, it stops accepting connections, both on l and from other nodes, and closes each connection after
// its next response. It returns when no connection is in use, or after at most 10s. If delay is zero, it
// waits only for requests in progress, for at most 5s, and not for idle connections.
func (p *Proxy) Leave(ctx context.Context, l net.Listener, delay time.Duration) {
	p.stopping.Store(true) // from now on, other regions prefer a neighbor
	if p.cfg.Relay != nil {
		// Callers choose a relay themselves. Sites must wait for the load balancer to choose another entrance.
		p.cfg.Relay.Retire()
	}
	p.sessions.Await(ctx, delay, p.cfg.DrainTimeout)

	drain.StopAccepting(l) // Run may not have started yet
	var idle time.Duration
	if delay > 0 {
		idle = lastUse
	}
	var servers sync.WaitGroup
	if p.cfg.Entrance != nil {
		servers.Go(func() { p.cfg.Entrance.Leave(ctx) })
	}
	if p.cfg.Relay != nil {
		servers.Go(func() { p.cfg.Relay.Leave(ctx) })
	}
	for s := range p.servers.Range {
		servers.Go(func() { s.(*drain.Server).Drain(ctx, idle) })
	}
	servers.Wait()
}

// tlsConfig returns the TLS configuration for users' connections. It requests a client certificate whenever a
// service may have one.
func (p *Proxy) tlsConfig() *tls.Config {
	base := &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: p.cfg.Certificates.GetCertificate,
		NextProtos: []string{"h2", "http/1.1"}}
	config := base.Clone()
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if p.cfg.Entrance != nil && slices.Contains(hello.SupportedProtos, entrance.Proto) {
			return p.cfg.Entrance.TLSConfig(), nil
		}
		if p.cfg.Challenge != nil {
			if answer := p.cfg.Challenge(hello); answer != nil {
				return answer, nil
			}
		}
		if view := p.cfg.Views.Load(); view != nil {
			return p.cfg.Services.AskForCertificate(view, base), nil
		}
		return base, nil
	}
	return config
}

// Run serves HTTPS (TLS 1.2 or later; HTTP/1.1 and HTTP/2) on l until ctx is canceled. It then stops
// accepting requests, gives those in progress a few seconds to finish, and aborts the rest. WebSockets are
// closed with code 1001.
func (p *Proxy) Run(ctx context.Context, l net.Listener) error {
	if p.cfg.Certificates == nil {
		return fault.New(fault.Invalid, "proxy: Certificates are required to serve")
	}

	checking, stop := context.WithCancel(context.WithoutCancel(ctx))
	var checks sync.WaitGroup
	checks.Go(func() { p.checkHealth(checking) })
	checks.Go(func() { p.logins.Run(checking) })
	defer checks.Wait()
	defer stop()

	s := &http.Server{
		Handler:           http.HandlerFunc(p.serveUser),
		TLSConfig:         p.tlsConfig(),
		ReadHeaderTimeout: headWait,
		IdleTimeout:       idleWait,
		MaxHeaderBytes:    maxHead,
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			return context.WithValue(ctx, connKey{}, c.(*tls.Conn).NetConn())
		},
		// The default handler would leave the connection open after an "OPTIONS *" request with ambiguous
		// framing.
		DisableGeneralOptionsHandler: true,
		HTTP2: &http.HTTP2Config{
			MaxReceiveBufferPerStream: inflow.Window,
			// An upload that its application does not read can fill 1 MB. This size leaves room for the same user's
			// other requests.
			MaxReceiveBufferPerConnection: 4<<20 - 1, // the maximum allowed
			// A connection keeps a buffer for the largest frame that it has received. The default is 1 MiB.
			MaxReadFrameSize: 16 << 10, // the minimum allowed
		},
		// Most of these errors are handshakes that scanners abort.
		ErrorLog: slog.NewLogLogger(p.cfg.Logger.Handler(), slog.LevelDebug),
	}
	p.offerEntrance(ctx, s)
	overrideDefaults(s)

	err := p.serve(ctx, l, s, func(*drain.Server) error {
		return inflow.ServeTLS(s, &batch.Listener{Listener: l})
	})
	p.upstreams.Keep()
	return err
}

type connKey struct{}

// serveUser serves a request received by Run. It batches writes only for HTTP/2, because a short HTTP/1.1
// response is a single write anyway.
func (p *Proxy) serveUser(w http.ResponseWriter, r *http.Request) {
	if !r.ProtoAtLeast(1, 1) {
		p.serveHTTP10(w, r)
		return
	}

	if r.TLS != nil && r.TLS.NegotiatedProtocol == "h2" {
		r.Context().Value(connKey{}).(*batch.Conn).Begin()
	}
	p.ServeHTTP(w, r)
}

// serve runs s until ctx is canceled, and then shuts it down as described for Run. The accept function must
// run the server's accept loop on the listener.
func (p *Proxy) serve(
	ctx context.Context, l net.Listener, s *http.Server, accept func(*drain.Server) error,
) error {
	base, cut := context.WithCancelCause(context.WithoutCancel(ctx))
	defer cut(nil)
	all := &server{Context: base}
	s.BaseContext = func(net.Listener) context.Context { return all }

	handler := s.Handler
	s.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		all.open.Add(1)
		defer all.open.Done()
		if r.ProtoMajor == 2 {
			growStack(r.ProtoMinor)
		}
		handler.ServeHTTP(w, r)
	})

	all.conns = drain.New(s, l)
	p.servers.Store(all.conns, nil)
	defer p.servers.Delete(all.conns)
	// Canceling the base context also closes hijacked connections, which the server no longer tracks.
	err := all.conns.Run(ctx, func() error { return accept(all.conns) }, func() { cut(errStopping) })
	if err != nil {
		return fmt.Errorf("serve users on %s: %w", l.Addr(), err)
	}
	all.open.Wait() // let each request report why it ended and write its audit record
	return nil
}

// draining reports whether the server that received r is about to stop.
func draining(r *http.Request) bool {
	s, ok := r.Context().Value(serverKey{}).(*server)
	return ok && s.conns != nil && s.conns.Draining()
}

// overrideDefaults changes the defaults of net/http that do not suit a proxy.
func overrideDefaults(s *http.Server) {
	// MaxHeaderBytes remains the only limit. By default, the server also refuses more than 500 header lines.
	s.MaxHeaderValueCount = math.MaxInt32

	// Other proxies multiplex many users on one connection, so one user's Priority header must not delay the
	// others.
	s.DisableClientPriority = true
}
