package proxy

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/nat/entrance"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/internal/batch"
	"github.com/iapmesh/iapmesh/node/internal/drain"
	"github.com/iapmesh/iapmesh/node/internal/httpcompat"
	"github.com/iapmesh/iapmesh/node/internal/inflow"
)

// The bounds of connections. There is none on how long a request or an answer may take: streams are what
// applications make them.
const (
	headWait = 10 * time.Second
	idleWait = 120 * time.Second
	maxHead  = 64 << 10
	lastUse  = 5 * time.Second // how long a node that stops waits for the next request on a connection
	cutWait  = time.Second
)

// errStopping is why a request ends that has had its time.
var errStopping = fault.New(fault.Unavailable, "the node stops")

// Leave has users go to other nodes, before Run's context ends. During the delay nothing changes, and load
// balancers notice that the node is not ready. Then it accepts no more connections, on l or from other nodes,
// and each answer closes its own. It returns when no client uses a connection any more, after 10 s at the
// latest. Without a delay, it waits only for requests, for 5 s at most, and not for idle connections.
func (p *Proxy) Leave(ctx context.Context, l net.Listener, delay time.Duration) {
	_ = wait.Sleep(ctx, delay)
	drain.StopAccepting(l) // Run may not have begun
	var idle time.Duration
	if delay > 0 {
		idle = lastUse
	}
	var servers sync.WaitGroup
	if p.cfg.Entrance != nil {
		servers.Go(func() { p.cfg.Entrance.Leave(ctx) })
	}
	for s := range p.servers.Range {
		servers.Go(func() { s.(*drain.Server).Drain(ctx, idle) })
	}
	servers.Wait()
}

// tlsConfig has clients asked for a certificate as long as a service could have one.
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

// Run serves HTTPS (TLS 1.2 or later; HTTP/1.1 and HTTP/2) on the listener until ctx ends. Then it takes no
// more requests, gives those under way a few seconds, and ends what is left: WebSockets with code 1001.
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
		// It would leave connections open after an "OPTIONS *" that ends unclearly.
		DisableGeneralOptionsHandler: true,
		HTTP2: &http.HTTP2Config{
			MaxReceiveBufferPerStream: inflow.Window,
			// An upload may fill 1 MB if its application does not read. This leaves room for others of the same user.
			MaxReceiveBufferPerConnection: 4<<20 - 1, // the most that is valid
			// A connection keeps a buffer for the largest frame that it has received. The default is 1 MiB.
			MaxReadFrameSize: 16 << 10, // the least that is valid
		},
		// Handshakes that scanners break off, mostly.
		ErrorLog: slog.NewLogLogger(p.cfg.Logger.Handler(), slog.LevelDebug),
	}
	p.offerEntrance(ctx, s)
	httpcompat.ConfigureServer(s)

	err := p.serve(ctx, l, s, func(*drain.Server) error {
		return inflow.ServeTLS(s, &batch.Listener{Listener: l})
	})
	p.upstreams.Keep()
	return err
}

type connKey struct{}

// serveUser serves a request that came to Run. Over HTTP/1.1, a short answer is one write anyway.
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

// serve serves by a server until ctx ends, as Run says. Accept is the server's method for the listener.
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
	// The cut ends hijacked connections too: a server does not know them any more.
	err := all.conns.Run(ctx, func() error { return accept(all.conns) }, func() { cut(errStopping) })
	if err != nil {
		return fmt.Errorf("serve users on %s: %w", l.Addr(), err)
	}
	all.open.Wait() // each says why it ends, and is recorded
	return nil
}

// draining reports whether the server that got a request is about to stop.
func draining(r *http.Request) bool {
	s, ok := r.Context().Value(serverKey{}).(*server)
	return ok && s.conns != nil && s.conns.Draining()
}
