package upstream

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

// DialError reports a failure to connect to an upstream. The upstream has received no part of the request.
type DialError struct{ Err error }

func (e *DialError) Error() string { return e.Err.Error() }

func (e *DialError) Unwrap() error { return e.Err }

func (u *Upstream) roundTrip(r *http.Request) (*http.Response, error) {
	if u.IsNode() {
		return u.sendToNode(r)
	}
	out, err := u.withCredential(r)
	if err != nil {
		return nil, err
	}

	res, err := u.send(out, (*connPool).RoundTrip)
	if err != nil && out != r {
		r.Body = out.Body // the fast path may have moved the body into memory, and the next upstream needs it
	}
	return res, err
}

// configure sets up the upstream's URL, dialer and protocols from c.
func (u *Upstream) configure(c Config, p *Pool) error {
	at, err := url.Parse(c.URL)
	if err != nil {
		return err
	}

	u.URL, u.Name = &url.URL{Scheme: "http", Host: at.Host}, at.Scheme+"://"+at.Host
	u.dialer = &dialer{network: "tcp", wait: c.Connect, resolver: p.Resolver, authorize: u.authorize}
	port := cmp.Or(at.Port(), "80")
	var first http.Protocols
	first.SetHTTP1(true)

	u.opaque = scheme.Of(at.Scheme).Tunnel()
	if scheme.Of(at.Scheme).StartsTLS {
		u.startTLS = newTLS(c, at.Hostname(), p.certificate)
	}

	switch at.Scheme {
	case "https":
		u.URL.Scheme, port = "https", cmp.Or(at.Port(), "443")
		u.dialer.tls = newTLS(c, at.Hostname(), p.certificate)
		// Apache and IIS renegotiate TLS 1.2 to ask for a client certificate below some paths. crypto/tls
		// requires the server's certificate to stay the same.
		u.dialer.tls.Renegotiation = tls.RenegotiateFreelyAsClient
		first.SetHTTP2(true)
	case "h2c":
		first = http.Protocols{}
		first.SetUnencryptedHTTP2(true)
	case "unix":
		u.URL.Host, u.Name = "localhost", c.URL
		u.dialer.network = "unix"
	case schemeNode:
		u.dialer.network = schemeNode
		u.dialer.node, u.link = u.dialNode, newLink()
		u.link.pool.Store(u.newPeerPool())
		first = http.Protocols{}
		first.SetUnencryptedHTTP2(true) // the underlying connection is already encrypted
		u.grpc = newTransport(u.dialer, 0, first)
	}

	u.dialer.address = at.Path
	if u.dialer.network == "tcp" {
		u.dialer.address = cmp.Or(c.Address, net.JoinHostPort(at.Hostname(), port))
		_, notIP := netip.ParseAddr(at.Hostname())
		if notIP != nil && !localhost.IsName(at.Hostname()) && c.Address == "" {
			u.name = &name{host: at.Hostname(), port: port}
		}
	}

	if u.dialer.network == "tcp" && !u.opaque {
		u.dialer.watchdog = &watchdog{probe: u.dialer.probeTCP}
	}

	u.protocols = first
	return nil
}

// alpn returns the protocols to offer in a TLS handshake.
func alpn(protocols http.Protocols) []string {
	if protocols.HTTP2() {
		return []string{"h2", "http/1.1"}
	}
	return []string{"http/1.1"}
}

func newTransport(d *dialer, answer time.Duration, protocols http.Protocols) *http.Transport {
	offer := alpn(protocols)
	return &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return d.dial(ctx) },
		DialTLSContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			if c := takeHandedOver(ctx); c != nil {
				return c, nil
			}
			return d.dialTLS(ctx, offer)
		},
		MaxIdleConnsPerHost:    maxIdle,
		IdleConnTimeout:        idleWait,
		ResponseHeaderTimeout:  answer,
		ExpectContinueTimeout:  time.Second,
		MaxResponseHeaderBytes: maxHead,
		DisableCompression:     true, // pass response bodies through unchanged
		Protocols:              &protocols,
		HTTP2: &http.HTTP2Config{
			// A connection with open streams may be quiet for hours, so use pings to detect a dead upstream.
			SendPingTimeout: 30 * time.Second, PingTimeout: 15 * time.Second,
			MaxReceiveBufferPerStream: 1 << 20, // limits the memory held for a user who stops reading
		},
	}
}

// Certificate returns the client certificate and private key stored in the named secret.
type Certificate func(secret string) (*tls.Certificate, error)

func newTLS(c Config, host string, certificate Certificate) *tls.Config {
	t := &tls.Config{MinVersion: tls.VersionTLS12, ServerName: cmp.Or(c.ServerName, host),
		ClientSessionCache: tls.NewLRUClientSessionCache(64)}
	if c.MinTLS == "1.3" {
		t.MinVersion = tls.VersionTLS13
	}
	if c.CA != "" {
		t.RootCAs, _ = pemtext.Pool([]byte(c.CA)) // if c.CA has no certificates, no server is trusted
		// Use custom verification, because crypto/tls cannot skip the host name check for specific certificates.
		t.InsecureSkipVerify = true //nolint:gosec // VerifyConnection replaces the check
		t.VerifyConnection = verifyBy(t.RootCAs, t.ServerName, c.Verify == "ca")
	}
	if c.ClientCertificate != "" {
		t.ClientSessionCache = nil // a resumed session would keep a certificate that has been replaced
		t.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return certificate(c.ClientCertificate)
		}
	}
	return t
}

// verifyBy returns a function that verifies a server like crypto/tls does, but skips the host name check in
// two cases: if anyName is set, or if the certificate names no host and is itself one of the roots. Many
// appliances have such a certificate.
func verifyBy(roots *x509.CertPool, host string, anyName bool) func(tls.ConnectionState) error {
	return func(s tls.ConnectionState) error {
		leaf, options := s.PeerCertificates[0], x509.VerifyOptions{Roots: roots, Intermediates: x509.NewCertPool()}
		for _, c := range s.PeerCertificates[1:] {
			options.Intermediates.AddCert(c)
		}

		chains, err := leaf.Verify(options)
		switch {
		case err != nil, anyName:
		case len(leaf.DNSNames)+len(leaf.IPAddresses) > 0:
			err = leaf.VerifyHostname(host)
		case len(chains[0]) > 1: // a chain of one means that the certificate is itself a root
			err = errors.New("it names no host in its subjectAltName: to trust it, set verify: ca on the upstream, " +
				"or put this certificate itself in ca")
		}

		if err != nil {
			return &tls.CertificateVerificationError{UnverifiedCertificates: s.PeerCertificates, Err: err}
		}
		return nil
	}
}

// dialer connects to an upstream. All its errors are DialErrors.
type dialer struct {
	network, address string
	wait             time.Duration // connect timeout, including the TLS handshake
	tls              *tls.Config
	resolver         *net.Resolver
	node             func(context.Context) (net.Conn, error) // connects to a node; nil for an application
	// control sets socket options, as in net.Dialer. It may be nil.
	control func(network, address string, c syscall.RawConn) error
	// authorize is Upstream.authorize. If it fails, no connection is made, so probes fail with the same error
	// as requests.
	authorize func(*http.Request) (string, error)
	// resolved is nil unless the address was resolved from a name.
	resolved *resolvedAddress
	watchdog *watchdog // nil unless the connections carry HTTP requests to an application over TCP
}

func (d *dialer) dial(ctx context.Context) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.wait)
	defer cancel()
	c, err := d.connect(ctx)
	if err != nil {
		return nil, &DialError{err}
	}
	return c, nil
}

func (d *dialer) dialTLS(ctx context.Context, protocols []string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.wait)
	defer cancel()
	plain, err := d.connect(ctx)
	if err != nil {
		return nil, &DialError{err}
	}
	c, err := d.handshake(ctx, plain, protocols)
	if err != nil {
		return nil, err
	}
	return c, nil
}

// handshake starts TLS on a new connection, and closes the connection if that fails.
func (d *dialer) handshake(ctx context.Context, plain net.Conn, protocols []string) (*tls.Conn, error) {
	cfg := d.tls.Clone()
	cfg.NextProtos = protocols
	c := tls.Client(plain, cfg)
	if err := c.HandshakeContext(ctx); err != nil {
		plain.Close()
		if errors.As(err, new(tls.RecordHeaderError)) {
			err = notTLSError{err}
		}
		return nil, &DialError{fmt.Errorf("TLS with %s: %w", d.address, err)}
	}
	return c, nil
}

// notTLSError replaces the message of a [tls.RecordHeaderError], which describes the bytes and not the cause.
type notTLSError struct{ error }

func (e notTLSError) Unwrap() error { return e.error }

func (notTLSError) Error() string {
	return "its port responds, but not with TLS: it may expect http:// instead"
}

func (d *dialer) connect(ctx context.Context) (net.Conn, error) {
	if d.resolved != nil && d.resolved.isStale() {
		return nil, errAddressDropped
	}
	if d.authorize != nil {
		if _, err := d.authorize(new(http.Request)); err != nil {
			return nil, err
		}
	}

	if d.node != nil {
		return d.node(ctx)
	}
	if d.watchdog.isDead() {
		return nil, errDead
	}

	c, err := d.connectSocket(ctx)
	if !isAnswer(err) && !errors.Is(err, context.Canceled) {
		d.watchdog.suspect()
	}
	return d.watchdog.watch(c), err
}

func (d *dialer) connectSocket(ctx context.Context) (net.Conn, error) {
	to := net.Dialer{KeepAlive: keepAliveAfter, Resolver: d.resolver, Control: d.control}
	if d.resolved != nil {
		began := d.resolved.now()
		c, err := to.DialContext(ctx, d.network, d.address)
		d.resolved.recordDial(began, err)
		return c, err
	}
	if host, port, err := net.SplitHostPort(d.address); err == nil && localhost.IsName(host) {
		c, err := to.DialContext(ctx, d.network, net.JoinHostPort("127.0.0.1", port))
		if err == nil || ctx.Err() != nil {
			return c, err
		}
		return to.DialContext(ctx, d.network, net.JoinHostPort("::1", port))
	}
	return to.DialContext(ctx, d.network, d.address)
}
