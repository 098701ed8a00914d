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

// DialConfig configures a Dialer.
type DialConfig struct {
	Identity *Identity // if nil, no client certificate is presented
	Trust    Trust     // if nil, servers are always verified with Bundle
	// Bundle returns the roots that verify servers until the first view is available. If Bundle is nil or
	// returns nil, no server is trusted until then.
	Bundle  func() *Bundle
	NetDial func(ctx context.Context, network, addr string) (net.Conn, error) // defaults to net.Dialer
	// Addresses returns alternative addresses at which to look for a node. It may be nil.
	Addresses func(node string) []string
	// LookupHost resolves a host name. If nil, net.DefaultResolver is used.
	LookupHost func(ctx context.Context, host string) ([]string, error)
	Logger     *slog.Logger     // if nil, logs are discarded
	Clock      func() time.Time // defaults to time.Now
	// Timeout covers the TCP and TLS handshakes together. The default is 10s.
	Timeout time.Duration
	// Via, if set, opens all connections instead of NetDial, and addresses are ignored. If nil, nodes are
	// dialed directly.
	Via Via
	// Observe, if set, is called after each direct dial to a known node, with the round-trip time or with the
	// reason why the node could not be reached. It is not called if the dial is canceled or TLS refuses it.
	Observe func(node string, roundTrip time.Duration, err error)
}

// Dialer connects to other nodes' mesh ports. Like a Port, it verifies peers against the records in the view.
type Dialer struct {
	config  DialConfig
	tracker tracker

	mu       sync.Mutex
	searches ratelimit.Limiter // keyed by node ID
	found    map[string]string // last working address of each node; guarded by mu
}

// NewDialer returns a Dialer, using defaults for the unset fields of c.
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

// Dial connects to the mesh port of the node with the given ID, and negotiates proto. addr is only the node's
// last known address; if the node does not respond there, Dial also tries the addresses from
// DialConfig.Addresses. It returns Unavailable if no address responds.
//
// The server must match the node's record in the view or, before the first view, be verified by the bundle.
// If node is empty, or proto is ProtoRaft or ProtoConsole, the server must be a control node. The server may
// still reject this side's certificate after Dial returns, because TLS 1.3 reports that only on the first
// read.
func (d *Dialer) Dial(ctx context.Context, proto, node, addr string) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.config.Timeout)
	defer cancel()
	if d.config.Via != nil {
		return d.dialVia(ctx, proto, node)
	}
	if node == "" {
		return d.dial(ctx, proto, node, addr)
	}

	c, err := d.find(ctx, proto, node, addr)
	d.observe(ctx, node, c, err)
	return c, err
}

// dial connects to one address.
func (d *Dialer) dial(ctx context.Context, proto, node, addr string) (*Conn, error) {
	began := time.Now()
	raw, err := d.config.NetDial(ctx, "tcp", addr)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "dial %s: %w", addr, connectError{err})
	}
	connected := time.Since(began)

	c, err := d.clientHandshake(ctx, raw, proto, node)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", addr, err)
	}
	c.roundTrip = roundTripOf(raw, connected)
	return c, nil
}

// Recheck closes outbound connections whose peer the current view no longer admits. Call it whenever the view
// changes.
func (d *Dialer) Recheck() {
	d.tracker.recheck(nil, d.config.Logger)
	d.forgetGone()
}

// clientHandshake performs the TLS handshake over raw and tracks the connection. It closes raw on error.
func (d *Dialer) clientHandshake(ctx context.Context, raw net.Conn, proto, node string) (*Conn, error) {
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

// handshake performs the client side of the TLS handshake, relying only on verify to authenticate the server.
// It closes raw on error.
func handshake(ctx context.Context, raw net.Conn, proto string, id *Identity, verify check) (*Conn, error) {
	config := &tls.Config{
		MinVersion: tls.VersionTLS13,
		NextProtos: []string{proto},
		// Host names do not identify nodes, so skip the standard verification. VerifyConnection, which runs in
		// every handshake, verifies the server instead.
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

	cred, err := readCredential(cs)
	if err != nil {
		_ = raw.Close()
		return nil, err
	}
	return newConn(tc, proto, cred, verify), nil
}
