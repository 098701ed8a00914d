// Package certtest generates test certificates with a given validity period.
package certtest

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"time"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// Day is 24 hours.
const Day = 24 * time.Hour

// Certificate is a certificate and its key.
type Certificate struct {
	*x509.Certificate
	Key         crypto.Signer
	PEM, KeyPEM string
}

// New returns a CA certificate whose validity period runs from now-age to now+left. Either duration may be
// negative.
func New(name string, age, left time.Duration) Certificate {
	now := time.Now()
	return SelfSigned(&x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-age),
		NotAfter: now.Add(left), IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign})
}

// SelfSigned generates a P-256 key, and signs the template with it.
func SelfSigned(template *x509.Certificate) Certificate {
	return SelfSignedWithKey(template, newKey())
}

// SelfSignedWithKey is like SelfSigned, but uses the given key.
func SelfSignedWithKey(template *x509.Certificate, key crypto.Signer) Certificate {
	return Certificate{Certificate: template, Key: key}.IssueWithKey(template, key)
}

// Issue generates a P-256 key, and returns a certificate for that key, signed by c.
func (c Certificate) Issue(template *x509.Certificate) Certificate {
	return c.IssueWithKey(template, newKey())
}

// IssueWithKey is like Issue, but certifies the given key.
func (c Certificate) IssueWithKey(template *x509.Certificate, key crypto.Signer) Certificate {
	der := must.Get(x509.CreateCertificate(rand.Reader, template, c.Certificate, key.Public(), c.Key))
	private := must.Get(x509.MarshalPKCS8PrivateKey(key))
	return Certificate{
		Certificate: must.Get(x509.ParseCertificate(der)),
		Key:         key,
		PEM:         string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})),
		KeyPEM:      string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})),
	}
}

// Server is like New, but returns a self-signed certificate for a TLS server with the given DNS names.
func Server(name string, age, left time.Duration, hosts ...string) Certificate {
	now := time.Now()
	return SelfSigned(&x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-age),
		NotAfter: now.Add(left), DNSNames: hosts, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}})
}

// WithKey returns the PEM certificate followed by its private key.
func (c Certificate) WithKey() string { return c.PEM + c.KeyPEM }

// TLS returns the certificate and its key for a tls.Config, without the issuer's chain.
func (c Certificate) TLS() *tls.Certificate {
	return &tls.Certificate{Certificate: [][]byte{c.Raw}, PrivateKey: c.Key, Leaf: c.Certificate}
}

func newKey() crypto.Signer { return must.Get(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }
