package mysql

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A server blocks an address after 100 aborted handshakes without a successful login in between
// (max_connect_errors), however far apart they are. A refused login does not count. So when the gateway
// cannot use a handshake, it completes it with a login that will be refused (server.decline). Where that is
// impossible, for example without a common TLS version, a circuit breaker backs off between attempts. See
// docs/decisions/0114.
//
// Failures from proxies behind one NAT address add up.

const (
	maxAborted      = 10 // consecutive aborted handshakes before the breaker opens
	firstAbortPause = 10 * time.Second
	// abortPauseGrowth is the factor by which each pause grows. With this value, it takes years of failures to
	// reach 80 aborted handshakes, and each pause is about a quarter as long as the outage so far.
	abortPauseGrowth = 1.25
)

// connector logs in to the servers of one upstream.
type connector struct {
	upstream resource.Upstream
	tls      *tls.Config // nil for plaintext
	breaker  *breaker
}

// logIn responds to the server's greeting, and returns the server's OK packet. If the server refuses the
// login, the error is a *mysqlwire.Error.
func (c connector) logIn(ctx context.Context, s *server, l mysqlwire.Login, as credential) ([]byte, error) {
	address := s.conn.RemoteAddr().String()
	settings := func() [sha256.Size]byte { return c.digest(as.name) }
	if err := c.breaker.allow(address, settings); err != nil {
		s.decline()
		return nil, err
	}

	ok, err := s.logIn(ctx, c.tls, l, as)
	switch {
	case err == nil:
		c.breaker.reset(address)
	case s.declined, errors.As(err, new(*mysqlwire.Error)): // the handshake is complete
	// Do not count a login that was canceled or closed on our side, because users must not be able to trip the
	// breaker.
	case errors.Is(ctx.Err(), context.Canceled), errors.Is(err, net.ErrClosed):
	default:
		c.breaker.countAbort(address, settings(), err)
	}
	return ok, err
}

// logInSelf reads the greeting and logs in for the mesh's own use, without selecting a database. It returns
// the server even on error. The caller must set the connection's deadline.
func (c connector) logInSelf(ctx context.Context, conn net.Conn, as credential, id string) (*server, error) {
	s, err := greet(ctx, conn)
	if err != nil {
		return s, err
	}

	login := plainLogin(s.greeting)
	login.Attributes = []mysqlwire.Attribute{{Name: attributeRequest, Value: id}}
	_, err = c.logIn(ctx, s, login, as)
	return s, err
}

// digest returns a hash of the settings that an administrator can change in the mesh to fix a handshake.
func (c connector) digest(account string) [sha256.Size]byte {
	text := fmt.Appendf(nil, "%q %+v", account, c.upstream)
	if c.tls != nil && c.tls.GetClientCertificate != nil {
		certificate, err := c.tls.GetClientCertificate(&tls.CertificateRequestInfo{})
		if err == nil {
			text = fmt.Appendf(text, " %x", certificate.Certificate)
		}
	}
	return sha256.Sum256(text)
}

// breaker is a circuit breaker that counts this node's aborted handshakes per server address, mirroring the
// server's own count. The zero value is ready to use.
type breaker struct {
	mu      sync.Mutex
	servers map[string]*aborts
}

type aborts struct {
	count int
	// retries counts the attempts that were made after a pause, and determines the backoff. When many logins
	// fail together, such as those of a connection pool while the server hangs, only the count field increases.
	// Otherwise one short outage would cause a pause of hours.
	retries int
	// pauses is keyed by connector.digest, because a handshake with other settings may succeed.
	pauses map[[sha256.Size]byte]pause
}

type pause struct {
	until time.Time
	cause error
}

func (a *aborts) nextAttempt() time.Time {
	if a.count < maxAborted {
		return time.Time{}
	}
	const mostSteps = 80 // more would overflow a Duration
	growth := math.Pow(abortPauseGrowth, float64(min(a.retries, mostSteps)))
	return time.Now().Add(time.Duration(growth * float64(firstAbortPause)))
}

// allow returns an error that wraps the last failure if no handshake with the server may be attempted now.
func (b *breaker) allow(address string, settings func() [sha256.Size]byte) error {
	b.mu.Lock()
	a := b.servers[address]
	b.mu.Unlock()
	if a == nil {
		return nil
	}

	key := settings()
	b.mu.Lock()
	defer b.mu.Unlock()
	p, failed := a.pauses[key]
	if !failed {
		return nil
	}
	if time.Now().Before(p.until) {
		return fmt.Errorf("%w; so that the server does not block the proxy, the next attempt waits until %s, "+
			"or for a change of the upstream", p.cause, phrase.Time(p.until))
	}

	if a.count >= maxAborted {
		a.retries++
	}
	a.pauses[key] = pause{a.nextAttempt(), p.cause} // hold back concurrent logins during this attempt
	return nil
}

func (b *breaker) countAbort(address string, settings [sha256.Size]byte, cause error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.servers == nil {
		b.servers = map[string]*aborts{}
	}
	if b.servers[address] == nil {
		b.servers[address] = &aborts{pauses: map[[sha256.Size]byte]pause{}}
	}

	a := b.servers[address]
	a.count++
	a.pauses[settings] = pause{a.nextAttempt(), cause}
}

// reset clears the count after a successful login, as the server does.
func (b *breaker) reset(address string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.servers, address)
}

// verifier lets a TLS handshake finish even if the server's certificate is invalid, so that the gateway can
// decline the login. While err is not nil, no secret may be sent to the server.
type verifier struct {
	config *tls.Config
	err    error
}

var errUnverified = errors.New("the server's certificate was not verified")

// client returns a connection whose handshake sets v.err.
func (v *verifier) client(conn net.Conn) *tls.Conn {
	v.err = errUnverified

	lenient := v.config.Clone()
	lenient.InsecureSkipVerify, lenient.VerifyPeerCertificate = true, nil //nolint:gosec // verified below
	lenient.VerifyConnection = func(state tls.ConnectionState) error {
		v.err = v.verify(state)
		return nil
	}
	if lenient.GetClientCertificate != nil {
		lenient.GetClientCertificate = v.clientCertificate
	}
	if lenient.ClientSessionCache != nil {
		lenient.ClientSessionCache = v
	}
	return tls.Client(conn, lenient)
}

// verify performs the checks that crypto/tls would perform with v.config.
func (v *verifier) verify(state tls.ConnectionState) error {
	certificates := state.PeerCertificates
	if len(certificates) == 0 || !v.config.InsecureSkipVerify && v.config.ServerName == "" {
		return errUnverified
	}

	var raw [][]byte
	options := x509.VerifyOptions{Roots: v.config.RootCAs, DNSName: v.config.ServerName,
		Intermediates: x509.NewCertPool()}
	for _, c := range certificates {
		raw = append(raw, c.Raw)
		options.Intermediates.AddCert(c)
	}

	var err error
	if !v.config.InsecureSkipVerify {
		state.VerifiedChains, err = certificates[0].Verify(options)
		if err != nil {
			return &tls.CertificateVerificationError{UnverifiedCertificates: certificates, Err: err}
		}
	}
	if v.config.VerifyPeerCertificate != nil {
		err = v.config.VerifyPeerCertificate(raw, state.VerifiedChains)
	}
	if err == nil && v.config.VerifyConnection != nil {
		err = v.config.VerifyConnection(state)
	}
	return err
}

// clientCertificate returns the client certificate, or an empty one if the server is unverified. It sets
// v.err if the certificate cannot be read.
func (v *verifier) clientCertificate(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
	var certificate *tls.Certificate
	if v.err == nil {
		certificate, v.err = v.config.GetClientCertificate(request)
	}
	if v.err != nil {
		certificate = &tls.Certificate{}
	}
	return certificate, nil
}

// Get implements tls.ClientSessionCache. A resumed session is verified again.
func (v *verifier) Get(key string) (*tls.ClientSessionState, bool) {
	return v.config.ClientSessionCache.Get(key)
}

// Put implements tls.ClientSessionCache. It does not cache sessions with unverified servers.
func (v *verifier) Put(key string, session *tls.ClientSessionState) {
	if v.err != nil {
		session = nil
	}
	v.config.ClientSessionCache.Put(key, session)
}
