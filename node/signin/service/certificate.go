package service

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"time"

	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// maxCertificateLife is the longest accepted lifetime of a client certificate. It equals the time for which
// the mesh remembers that a service was revoked.
const maxCertificateLife = keyring.MaxKeyTTL

// asking is a cached TLS configuration that requests a client certificate.
type asking struct {
	base    *tls.Config
	config  *tls.Config
	expires time.Time
}

// KnowsCertificates reports whether any service can authenticate with a client certificate.
func (v *Verifier) KnowsCertificates(view *state.View) bool {
	for _, spiffe := range v.rulesOf(view.Config).sources {
		if spiffe {
			return true
		}
	}
	return false
}

// AskForCertificate returns the configuration for one TLS handshake. If any service has a SPIFFE ID, it is a
// copy of base that also requests a client certificate (X509-SVID), and otherwise it is base. The request
// lists the trust domains' CAs, so that browsers, which have no certificate from them, do not prompt the
// user.
func (v *Verifier) AskForCertificate(view *state.View, base *tls.Config) *tls.Config {
	cas, found := x509.NewCertPool(), false
	for s := range v.rulesOf(view.Config).sources {
		if known := s.Known(); known != nil {
			for _, c := range known.Certificates { // only SPIFFE trust domains have certificates
				cas.AddCert(c)
				found = true
			}
		}
	}

	if !found {
		return base
	}

	now, have := v.cfg.Now(), v.asking.Load()
	if have != nil && have.base == base && have.config.ClientCAs.Equal(cas) && now.Before(have.expires) {
		return have.config
	}

	config := base.Clone()
	config.ClientAuth, config.ClientCAs = tls.RequestClientCert, cas
	// A client that resumes a TLS session is not asked for a certificate. Use a new ticket key, so that
	// sessions established without the request cannot be resumed.
	var ticket [32]byte
	_, _ = rand.Read(ticket[:]) // it never fails
	config.SetSessionTicketKeys([][32]byte{ticket})
	v.asking.Store(&asking{base, config, now.Add(24 * time.Hour)})
	return config
}

// ByCertificate returns the service whose certificate a client presented. It returns the same errors as
// Verify, and ErrNotOurs if there is no certificate.
func (v *Verifier) ByCertificate(view *state.View, conn *tls.ConnectionState) (*session.Session, error) {
	if conn == nil || len(conn.PeerCertificates) == 0 {
		return nil, ErrNotOurs
	}
	// Use the whole certificate as the cache key, because any part of it could be copied from another
	// certificate.
	shown := string(conn.PeerCertificates[0].Raw)
	return v.serviceOf(view, "", shown, func(r *rules) (*proof, error) {
		return r.admitCertificate(conn.PeerCertificates, v.cfg.Now())
	})
}

func (r *rules) admitCertificate(chain []*x509.Certificate, now time.Time) (*proof, error) {
	leaf := chain[0]
	id, err := x509svid.IDFromCert(leaf)
	if err != nil {
		return nil, ErrNotOurs
	}
	about := r.by[id.TrustDomain().IDString()]
	if len(about) == 0 {
		return nil, ErrNotOurs
	}

	p := &proof{rules: r, certificate: true, claims: map[string]any{"sub": id.String()}, registered: jwt.Claims{
		Subject: id.String(), IssuedAt: jwt.NewNumericDate(leaf.NotBefore),
		Expiry: jwt.NewNumericDate(leaf.NotAfter),
	}}

	for _, rule := range about {
		if p.signedBy(rule.source) {
			continue
		}
		known := rule.source.Known()
		if known == nil {
			err = fault.New(fault.Unavailable, "this node does not have the bundle of %s", rule.source.name)
			continue
		}
		bundle := x509bundle.FromX509Authorities(id.TrustDomain(), known.Certificates)
		if _, _, e := x509svid.Verify(chain, bundle, x509svid.WithTime(now)); e != nil {
			err = e
			continue
		}
		p.signers = append(p.signers, signer{rule.source, known})
	}

	if len(p.signers) == 0 {
		if fault.Is(err, fault.Unavailable) {
			return nil, err
		}
		return nil, refuse("client certificate: %w", err)
	}

	p.id = sessionID(leaf.Raw)
	p.session, p.scope, p.err = r.resolve(p)
	return p, nil
}
