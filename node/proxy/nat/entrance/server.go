package entrance

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/keyring"
)

// Limits on callers that do not authenticate with a trusted site's key, such as joining nodes and removed
// sites that upload their audit log. When there are too many connections, the oldest is closed.
const (
	maxAnonymous          = 256
	maxAnonymousPerSource = 64
	anonymousLifetime     = time.Minute
	maxAnonymousBytes     = 16 << 20
)

// Config configures a Server. All fields are required unless noted otherwise.
type Config struct {
	Node string // this node's ID
	// View returns the current nodes and whether the entrance is enabled. nodes is nil until there is a view.
	View func() (nodes *keyring.Snapshot, on bool)
	// Dial connects to a node using peer.ProtoEntered.
	Dial func(ctx context.Context, n *keyring.Node) (net.Conn, error)
	// Serve handles a connection that a proxy forwarded to this node. It is normally peer.Port.ServeEntered.
	Serve func(ctx context.Context, raw net.Conn)
	// Watch monitors a TCP connection, and closes it if the network silently drops it.
	Watch      func(net.Conn)
	Logger     *slog.Logger          // optional
	Registerer prometheus.Registerer // optional
}

// Server implements the mesh's side of the entrance. A proxy forwards connections with Pass, and each node
// accepts the connections forwarded to it with Receive.
type Server struct {
	config    Config
	tls       *tls.Config
	anonymous ratelimit.Gate
	attempts  *prometheus.CounterVec
	open      *prometheus.GaugeVec

	mu       sync.Mutex
	passages map[*passage]struct{}
	received map[*receivedConn]struct{}
	dials    map[dialKey]chan struct{} // semaphores that limit concurrent dials
	leaving  bool
}

// NewServer returns a Server with the given configuration.
func NewServer(c Config) (*Server, error) {
	fallback.Logger(&c.Logger)
	cert, err := namelessCertificate()
	if err != nil {
		return nil, fault.New(fault.Internal, "entrance: create a certificate: %w", err)
	}

	auto := promauto.With(c.Registerer)
	return &Server{
		config: c, anonymous: ratelimit.Gate{Max: maxAnonymous, PerSource: maxAnonymousPerSource},
		passages: map[*passage]struct{}{}, received: map[*receivedConn]struct{}{},
		dials: map[dialKey]chan struct{}{},
		tls: &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{Proto}, SessionTicketsDisabled: true,
			Certificates: []tls.Certificate{cert}, ClientAuth: tls.RequestClientCert},
		attempts: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_entrance_attempts_total",
			Help: "Connections to this proxy's tunnel endpoint, by result: accepted, or the reason for rejection.",
		}, []string{"result"}),
		open: auto.NewGaugeVec(prometheus.GaugeOpts{
			Name: "iapmesh_entrance_connections",
			Help: "Open connections to this proxy's tunnel endpoint, by caller: site or anonymous.",
		}, []string{"caller"}),
	}, nil
}

// namelessCertificate generates an anonymous certificate for the outer handshake, which clients do not
// verify. The node's own certificate would expose its ID, region and trust domain to the Internet.
func namelessCertificate() (tls.Certificate, error) {
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return tls.Certificate{}, err
	}
	template := &x509.Certificate{NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1<<32, 0)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
}

// TLSConfig returns the TLS configuration for clients that offer Proto. The caller must not modify it.
func (s *Server) TLSConfig() *tls.Config { return s.tls }

// Recheck closes all connections if the entrance is disabled. Otherwise, it reevaluates which callers are
// trusted sites. Call it whenever the view changes.
func (s *Server) Recheck() {
	s.mu.Lock()
	defer s.mu.Unlock()
	nodes, on := s.config.View()
	for p := range s.passages {
		if on {
			s.classify(p, nodes)
		} else if p.passing.Load() { // callers not yet accepted receive a rejection instead
			p.end()
		}
	}
	if !on {
		for c := range s.received {
			abort(c.Conn)
		}
	}
	maps.DeleteFunc(s.dials, func(_ dialKey, running chan struct{}) bool { return len(running) == 0 })
}

// Receive accepts the connections that proxies forward to this node until ctx is canceled. l must be the
// listener for peer.ProtoEntered.
func (s *Server) Receive(ctx context.Context, l net.Listener) error {
	var handshakes sync.WaitGroup
	defer handshakes.Wait()
	defer context.AfterFunc(ctx, func() { l.Close() })()
	for {
		c, err := l.Accept()
		if err != nil && ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return fault.New(fault.Internal, "accept a tunnel endpoint connection: %w", err)
		}
		handshakes.Go(func() { s.receive(ctx, &receivedConn{Conn: c, server: s}) })
	}
}

func (s *Server) receive(ctx context.Context, c *receivedConn) {
	opening, cancel := context.WithTimeout(ctx, openWait)
	defer cancel()
	stop := context.AfterFunc(opening, func() { _ = c.Close() })

	text, _ := readText(c) // on error, text is empty and fails to parse below
	caller, err := netip.ParseAddrPort(text)
	if err != nil {
		_ = c.Close()
		return
	}
	c.caller = net.TCPAddrFromAddrPort(caller)

	result := off
	s.mu.Lock()
	if _, on := s.config.View(); on {
		result, s.received[c] = accepted, struct{}{}
	}
	s.mu.Unlock()

	if _, err := c.Write([]byte{byte(result)}); err != nil || !stop() || result != accepted {
		_ = c.Close()
		return
	}

	s.config.Watch(socket(c.Conn))
	s.config.Serve(ctx, c)
}

// receivedConn is a connection forwarded by a proxy. Its RemoteAddr is the original caller's address, as
// reported by the proxy.
type receivedConn struct {
	net.Conn
	server *Server
	caller net.Addr
}

func (c *receivedConn) RemoteAddr() net.Addr { return c.caller }

func (c *receivedConn) Close() error {
	abort(c.Conn)
	c.server.mu.Lock()
	defer c.server.mu.Unlock()
	delete(c.server.received, c)
	return nil
}
