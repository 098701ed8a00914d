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

// The bounds of callers that prove no trusted site's key: those that join, and removed sites that upload
// their audit log. Above the numbers, the oldest gives way.
const (
	maxAnonymous          = 256
	maxAnonymousPerSource = 64
	anonymousLifetime     = time.Minute
	maxAnonymousBytes     = 16 << 20
)

// Config is what a Server needs. All is required but where it says otherwise.
type Config struct {
	// View returns the nodes, and whether the entrance is on. They are nil while there is no view.
	View func() (nodes *keyring.Snapshot, on bool)
	// Dial connects to a node under peer.ProtoEntered.
	Dial func(ctx context.Context, n *keyring.Node) (net.Conn, error)
	// Serve is peer.Port.ServeEntered.
	Serve func(ctx context.Context, raw net.Conn)
	// Watch ends a TCP connection when the network has dropped it.
	Watch      func(net.Conn)
	Logger     *slog.Logger          // nil: none
	Registerer prometheus.Registerer // nil: none
}

// Server is a node's part in the entrance. A proxy passes connections on (Pass), and each node takes those
// that are for it (Receive).
type Server struct {
	config    Config
	tls       *tls.Config
	anonymous ratelimit.Gate
	attempts  *prometheus.CounterVec
	open      *prometheus.GaugeVec

	mu       sync.Mutex
	passages map[*passage]struct{}
	received map[*receivedConn]struct{}
	dials    map[dialKey]chan struct{} // has one value for each attempt that runs
	leaving  bool
}

// NewServer makes a server.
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

// namelessCertificate is for a handshake that nobody verifies. The node's own would tell the whole Internet
// its id, its region and its trust domain.
func namelessCertificate() (tls.Certificate, error) {
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return tls.Certificate{}, err
	}
	template := &x509.Certificate{NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1<<32, 0)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
}

// TLSConfig is for a client that offers Proto. Read, never change.
func (s *Server) TLSConfig() *tls.Config { return s.tls }

// Recheck ends all connections if the entrance is off, and else sees who is a trusted site now. Call it on
// each new view.
func (s *Server) Recheck() {
	s.mu.Lock()
	defer s.mu.Unlock()
	nodes, on := s.config.View()
	for p := range s.passages {
		if on {
			s.classify(p, nodes)
		} else if p.passing.Load() { // the others get an answer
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

// Receive takes the connections that proxies pass on to this node, from the listener for peer.ProtoEntered,
// until ctx ends.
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
	text, _ := readText(c) // it is empty after an error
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

// receivedConn is a connection of a proxy, as one of the caller whom that proxy has named.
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
