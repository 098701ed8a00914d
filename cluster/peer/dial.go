package peer

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
)

// DialConfig is what a Dialer needs.
type DialConfig struct {
	Identity *Identity // nil: presents no certificate
	Trust    Trust     // nil: there is never a view
	// Nil, or returns nil: nobody is trusted before the first view.
	Bundle  func() *Bundle
	NetDial func(ctx context.Context, network, addr string) (net.Conn, error) // nil: net.Dialer
	// Other addresses at which a node may be; nil: none.
	Addresses  func(node string) []string
	LookupHost func(ctx context.Context, host string) ([]string, error) // nil: net.DefaultResolver
	Logger     *slog.Logger                                             // nil: none
	Clock      func() time.Time                                         // nil: time.Now
	Timeout    time.Duration                                            // of TCP and TLS together: 10 s
	// Via makes all connections, in place of NetDial. No address is used then. Nil: nodes are dialed directly.
	Via Via
}

// Dialer connects to other nodes' mesh ports. It holds the connections' peers to the same records as a Port.
type Dialer struct {
	config  DialConfig
	tracker tracker

	mu       sync.Mutex
	searches ratelimit.Limiter // by node
	found    map[string]string // the address at which a node last answered, by node; guarded by mu
}

// NewDialer makes a dialer.
func NewDialer(c DialConfig) (*Dialer, error) {
	if c.NetDial == nil {
		c.NetDial = new(net.Dialer).DialContext
	}
	if c.Addresses == nil {
		c.Addresses = func(string) []string { return nil }
	}
	if c.LookupHost == nil {
		c.LookupHost = net.DefaultResolver.LookupHost
	}
	fallback.Logger(&c.Logger)
	fallback.Clock(&c.Clock)
	fallback.Positive(&c.Timeout, 10*time.Second)
	return &Dialer{config: c, found: map[string]string{},
		searches: ratelimit.Limiter{Rate: rate.Every(findEvery), Burst: findBurst}}, nil
}

// Dial connects to the mesh port of a node for a protocol. The node is addressed by its id: addr is only
// where it was last known to be, and a node that does not answer there is searched for at the other addresses
// of the configuration. Who answers must be the node, by record; with an empty node, ProtoRaft or
// ProtoConsole, it must be a control node. Before the first view the bundle decides. The peer may still
// refuse this side's certificate: TLS 1.3 says so with the first read. Unavailable if no address answers.
func (d *Dialer) Dial(ctx context.Context, proto, node, addr string) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.config.Timeout)
	defer cancel()
	if d.config.Via != nil {
		return d.dialVia(ctx, proto, node)
	}
	if node == "" {
		return d.dial(ctx, proto, node, addr)
	}
	return d.find(ctx, proto, node, addr)
}

// dial connects to one address.
func (d *Dialer) dial(ctx context.Context, proto, node, addr string) (*Conn, error) {
	raw, err := d.config.NetDial(ctx, "tcp", addr)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "dial %s: %w", addr, err)
	}
	c, err := d.shake(ctx, raw, proto, node)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", addr, err)
	}
	return c, nil
}

// Recheck ends the dialed connections whose peer the current view no longer admits. Call it on each new view.
func (d *Dialer) Recheck() {
	d.tracker.recheck(nil, d.config.Logger)
	d.forgetGone()
}

// shake does the client's handshake over raw, which it closes on error.
func (d *Dialer) shake(ctx context.Context, raw net.Conn, proto, node string) (*Conn, error) {
	want := requirement{policy: AnyNode, node: node}
	switch {
	case node == "" || proto == ProtoRaft || proto == ProtoConsole:
		want.policy = ControlNode
	case proto == ProtoProxy:
		want.policy = Proxy
	}
	c, err := handshake(ctx, raw, proto, d.config.Identity, d.check(want))
	if err != nil {
		return nil, err
	}
	if err := d.tracker.add(c, func() {}); err != nil {
		return nil, err
	}
	return c, nil
}

func (d *Dialer) check(want requirement) check {
	return func(cred *credential) (Info, error) {
		if d.config.Trust != nil {
			if view := d.config.Trust.Snapshot(); view != nil {
				return byRecord(view, cred, want, d.config.Clock())
			}
		}
		var bundle *Bundle
		if d.config.Bundle != nil {
			bundle = d.config.Bundle()
		}
		if bundle == nil {
			return Info{}, fault.New(fault.Unavailable, "verify server: this node has neither a view of the mesh "+
				"nor root certificates yet")
		}
		return Info{}, bundle.verify(cred, want.node, d.config.Clock())
	}
}

// handshake does the client's half, verified by verify alone, and closes raw on error.
func handshake(ctx context.Context, raw net.Conn, proto string, id *Identity, verify check) (*Conn, error) {
	config := &tls.Config{
		MinVersion: tls.VersionTLS13,
		NextProtos: []string{proto},
		// The name of a host says nothing about a node; VerifyConnection below, which runs in every handshake,
		// decides.
		InsecureSkipVerify: true, //nolint:gosec // verified by verify, below
		VerifyConnection:   verify.verifyConnection,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			if cert := id.Certificate(); cert != nil {
				return cert, nil
			}
			return new(tls.Certificate), nil
		},
	}
	tc := tls.Client(raw, config)
	if err := tc.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, asUnavailable(err)
	}
	cs := tc.ConnectionState()
	if cs.NegotiatedProtocol != proto {
		_ = raw.Close()
		return nil, fault.New(fault.Unavailable,
			"handshake: the server does not speak %s. If a load balancer or proxy terminates TLS in between, "+
				"configure it for TCP passthrough", proto)
	}
	cred, err := read(cs)
	if err != nil {
		_ = raw.Close()
		return nil, err
	}
	return newConn(tc, proto, cred, verify), nil
}
