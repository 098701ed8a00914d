package peer

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

// Config configures a Port. Limits and timeouts that are zero use the defaults shown below.
type Config struct {
	Listener net.Listener // owned by the Port once Run is called
	Identity *Identity
	Trust    Trust
	// Bundle returns the roots that verify control nodes by certificate chain until the first view is
	// available. If Bundle is nil or returns nil, no peer can authenticate until then.
	Bundle     func() *Bundle
	Logger     *slog.Logger          // if nil, logs are discarded
	Registerer prometheus.Registerer // if nil, metrics are not registered
	Clock      func() time.Time      // defaults to time.Now

	// AdminSessionKey returns the public key of an administrator's session, or nil if there is no such session.
	// It is optional.
	AdminSessionKey func(id string) ed25519.PublicKey
	// AdminRefused is called when a handshake fails because the client presented the certificate of a revoked
	// or expired administrator. The certificate was issued by the mesh, but TLS aborts the handshake before the
	// client proves possession of the private key. AdminRefused is optional, and must not block.
	AdminRefused func(admin *keyring.Admin, remote net.Addr, why error)

	HandshakeTimeout       time.Duration // default 10s
	MaxHandshakes          int           // concurrent handshakes; default 512
	MaxHandshakesPerSource int           // concurrent handshakes from one address; default 128
	// HandshakePatience is how long a new handshake may wait for a free slot before it evicts the oldest
	// handshake. The default is 1s.
	HandshakePatience time.Duration
	MaxConns          int // connections of trusted peers per protocol; default 16384
	MaxConnsPerSource int // like MaxConns, but per source address; default 1024
	// MaxAnonymous limits the connections on protocols with the Nobody policy. Removed nodes have a separate
	// limit of the same size. The default is 256.
	MaxAnonymous          int
	MaxAnonymousPerSource int           // like MaxAnonymous, but per source address; default 128
	AnonymousLifetime     time.Duration // maximum age of an anonymous connection; default 1m

	// Linger is how long Recheck waits before it closes a connection, by protocol, so that the peer can still
	// be told that it was removed. The default is to close immediately. Set it only for protocols that call
	// Conn.Peer on every request, since Conn.Peer rejects the peer without delay.
	Linger map[string]time.Duration
}

const (
	maxHandshakes     = 512
	maxConns          = 16384
	maxConnsPerSource = 1024
	// maxUntrustedPerSource leaves room for the nodes behind a NAT gateway that all join at the same moment.
	maxUntrustedPerSource = 128
)

func (c Config) withDefaults() Config {
	fallback.Positive(&c.HandshakeTimeout, 10*time.Second)
	fallback.Positive(&c.MaxHandshakes, maxHandshakes)
	fallback.Positive(&c.MaxHandshakesPerSource, maxUntrustedPerSource)
	fallback.Positive(&c.HandshakePatience, time.Second)
	fallback.Positive(&c.MaxConns, maxConns)
	fallback.Positive(&c.MaxConnsPerSource, maxConnsPerSource)
	fallback.Positive(&c.MaxAnonymous, 256)
	fallback.Positive(&c.MaxAnonymousPerSource, maxUntrustedPerSource)
	fallback.Positive(&c.AnonymousLifetime, time.Minute)
	fallback.Logger(&c.Logger)
	fallback.Clock(&c.Clock)
	return c
}

// expiryCheck is how often Run checks for connected administrators whose credentials have expired.
const expiryCheck = 30 * time.Second

// Port is the mesh port. It demultiplexes one TCP listener by ALPN into a net.Listener for each protocol.
type Port struct {
	config    Config
	metrics   *metrics
	handshake ratelimit.Gate
	budget    *waitBudget
	direct    untrustedGates
	// Connections through the entrance have separate limits, so that a flood there cannot evict direct
	// connections.
	enteredHandshake ratelimit.Gate
	entered          untrustedGates
	tracker          tracker

	mu        sync.Mutex
	protos    map[string]*proto
	verified  map[string]int // open connections of verified peers, by protocol
	perSource map[protoSource]int
}

// untrustedGates limits the open connections of untrusted peers.
type untrustedGates struct {
	anonymous ratelimit.Gate
	removed   ratelimit.Gate // for removed nodes, so that anonymous peers cannot evict them
}

func newUntrustedGates(c Config) untrustedGates {
	return untrustedGates{ratelimit.Gate{Max: c.MaxAnonymous, PerSource: c.MaxAnonymousPerSource},
		ratelimit.Gate{Max: c.MaxAnonymous, PerSource: c.MaxAnonymousPerSource}}
}

type protoSource struct {
	proto  string
	source netip.Prefix
}

// proto is a registered protocol. It implements net.Listener.
type proto struct {
	name   string
	policy Policy
	config *tls.Config
	check  check
	ready  chan *Conn
	closed chan struct{}
	close  func() // idempotent
	addr   net.Addr

	unregister func()        // idempotent
	holds      atomic.Int64  // reference count: 1 while registered, plus 1 per pending handshake
	delivered  chan struct{} // closed when holds reaches zero and no more connections can arrive
}

// NewPort returns a Port. Register protocols with Listen, then call Run.
func NewPort(c Config) (*Port, error) {
	if c.Listener == nil || c.Identity == nil || c.Trust == nil {
		return nil, fault.New(fault.Invalid, "mesh port: Listener, Identity and Trust are required")
	}
	c = c.withDefaults()
	return &Port{
		config:           c,
		metrics:          newMetrics(c.Registerer),
		handshake:        ratelimit.Gate{Max: c.MaxHandshakes, PerSource: c.MaxHandshakesPerSource},
		direct:           newUntrustedGates(c),
		enteredHandshake: ratelimit.Gate{Max: c.MaxHandshakes, PerSource: c.MaxHandshakesPerSource},
		entered:          newUntrustedGates(c),
		protos:           make(map[string]*proto),
		budget:           newWaitBudget(c.HandshakePatience),
		verified:         make(map[string]int),
		perSource:        make(map[protoSource]int),
	}, nil
}

// Addr returns the address on which the port listens.
func (p *Port) Addr() net.Addr { return p.config.Listener.Addr() }

// Listen registers an ALPN protocol with the given name, and returns a listener for the peers that policy
// admits. Its Accept method returns *Conn values whose handshake is complete. After the listener is closed,
// the port refuses the protocol. Listen returns an Invalid error if the name is already registered or the
// policy is not valid.
func (p *Port) Listen(name string, policy Policy) (net.Listener, error) {
	if name == "" || !policy.valid() {
		return nil, fault.New(fault.Invalid, "mesh port: protocol %q with policy %q", name, policy)
	}

	pr := &proto{name: name, policy: policy, ready: make(chan *Conn, 128), closed: make(chan struct{}),
		delivered: make(chan struct{}), addr: p.Addr()}
	pr.check = p.check(policy)
	pr.config = &tls.Config{
		MinVersion:             tls.VersionTLS13,
		NextProtos:             []string{name},
		SessionTicketsDisabled: true, // resumption would skip certificate verification
		ClientAuth:             tls.NoClientCert,
		GetCertificate:         func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return p.certificate() },
	}
	if policy != Nobody {
		pr.config.ClientAuth = tls.RequireAnyClientCert // TLS proves key possession; the view identifies the owner
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	if p.protos[name] != nil {
		return nil, fault.New(fault.Invalid, "mesh port: protocol %q is already registered", name)
	}

	p.protos[name] = pr
	pr.holds.Add(1)

	pr.unregister = sync.OnceFunc(func() {
		p.mu.Lock()
		delete(p.protos, name)
		p.mu.Unlock()
		pr.release()
	})
	pr.close = sync.OnceFunc(func() {
		pr.unregister()
		close(pr.closed)
		pr.drain()
	})

	return pr, nil
}

// Accept returns the next verified connection as a *Conn. It returns net.ErrClosed once the listener or the
// port is closed.
func (pr *proto) Accept() (net.Conn, error) {
	select {
	case c := <-pr.ready:
		return c, nil
	case <-pr.closed:
		return nil, net.ErrClosed
	case <-pr.delivered:
	}
	select {
	case c := <-pr.ready:
		return c, nil
	default:
		return nil, net.ErrClosed
	}
}

// StopAccepting refuses new connections like Close, but Accept still returns connections whose handshake has
// already started. In TLS 1.3 the client finishes its handshake first, so it may already have sent a request.
func (pr *proto) StopAccepting() { pr.unregister() }

func (pr *proto) release() {
	if pr.holds.Add(-1) == 0 {
		close(pr.delivered)
	}
}

// drain closes the queued connections, which will never be accepted.
func (pr *proto) drain() {
	for {
		select {
		case c := <-pr.ready:
			c.abort()
		default:
			return
		}
	}
}

func (pr *proto) Close() error   { pr.close(); return nil }
func (pr *proto) Addr() net.Addr { return pr.addr }

func (p *Port) certificate() (*tls.Certificate, error) {
	if cert := p.config.Identity.Certificate(); cert != nil {
		return cert, nil
	}
	return nil, fault.New(fault.Unavailable, "mesh port: this node has no certificate yet")
}

func (p *Port) check(policy Policy) check {
	if policy == Nobody {
		return func(*credential) (Info, error) { return Info{}, nil }
	}
	return func(cred *credential) (Info, error) {
		view := p.config.Trust.Snapshot()
		if view == nil && policy == ControlNode && p.config.Bundle != nil {
			// A control node that has just joined receives its first view from the existing control nodes over this
			// port, so it must verify them by certificate chain.
			if bundle := p.config.Bundle(); bundle != nil {
				return Info{}, bundle.verify(cred, "", p.config.Clock())
			}
		}
		if policy == Admin && p.holdsSessionKey(cred) {
			return Info{AdminSession: cred.id.Name}, nil
		}
		return byRecord(view, cred, requirement{policy: policy, self: p.ownKey()}, p.config.Clock())
	}
}

func (p *Port) holdsSessionKey(cred *credential) bool {
	return p.config.AdminSessionKey != nil && cred.id.Kind == keyring.KindAdmin &&
		cred.pub.Equal(p.config.AdminSessionKey(cred.id.Name))
}

func (p *Port) ownKey() ownKey {
	if cert := p.config.Identity.Certificate(); cert != nil {
		pub, _ := cert.Leaf.PublicKey.(ed25519.PublicKey) // Identity accepts only Ed25519 keys
		return ownKey(pub)
	}
	return nil
}

// configFor returns the protocol's TLS configuration for conn, which also verifies the peer's source address.
func (pr *proto) configFor(conn net.Conn) *tls.Config {
	if pr.policy == Nobody {
		return pr.config
	}
	c := pr.config.Clone()
	c.VerifyConnection = func(cs tls.ConnectionState) error { return pr.check.verifyFrom(conn, cs) }
	return c
}

// Recheck closes inbound connections whose peer the current view no longer admits. Call it whenever the view
// changes.
func (p *Port) Recheck() { p.tracker.recheck(p.config.Linger, p.config.Logger) }

// Run accepts connections until ctx is done, then closes the port and all protocol listeners. Connections
// already returned by Accept belong to the caller and stay open.
func (p *Port) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(ctx, func() { _ = p.config.Listener.Close() })
	defer func() {
		stop()
		_ = p.config.Listener.Close()
		cancel() // aborts handshakes in progress
		wg.Wait()
		p.closeAll()
	}()
	wg.Go(func() { p.watchExpiry(ctx) })

	retry := wait.Backoff{First: 5 * time.Millisecond, Max: time.Second}
	for {
		raw, err := p.config.Listener.Accept()
		switch {
		case ctx.Err() != nil:
			if err == nil {
				_ = raw.Close()
			}
			return nil
		case errors.Is(err, net.ErrClosed):
			return fault.New(fault.Internal, "mesh port: accept: %w", err)
		case err != nil: // probably out of file descriptors; wait for some to be freed
			p.config.Logger.Warn("cannot accept connections on the mesh port", "error", err.Error())
			_ = wait.Sleep(ctx, retry.Next())
			continue
		}

		retry.Reset()
		p.budget.wait(ctx, func() bool { return p.handshake.HasRoom(raw) })
		// Enter the gate before starting the goroutine, so that handshakes are evicted in arrival order.
		leave, evicted := p.handshake.Enter(raw)
		if evicted {
			p.metrics.evicted.WithLabelValues("handshake").Inc()
		}
		wg.Go(func() {
			p.serve(ctx, raw, func() {
				leave()
				p.budget.wake()
			})
		})
	}
}

func (p *Port) watchExpiry(ctx context.Context) {
	for range wait.Ticks(ctx, expiryCheck) {
		p.Recheck()
	}
}

func (p *Port) closeAll() {
	p.mu.Lock()
	all := slices.Collect(maps.Values(p.protos))
	p.mu.Unlock()
	for _, pr := range all {
		pr.close()
	}
}
