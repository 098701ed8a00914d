package peer

import (
	"crypto"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Identity holds the certificate that this process uses to authenticate itself. When the certificate is
// renewed, the next handshake uses the new one. The zero Identity has no certificate. An Identity is safe for
// concurrent use.
type Identity struct {
	current atomic.Pointer[tls.Certificate]
}

// NewIdentity returns an Identity that holds cert.
func NewIdentity(cert *tls.Certificate) (*Identity, error) {
	id := new(Identity)
	return id, id.Set(cert)
}

// Set replaces the certificate. The chain must start with the leaf, followed by the certificates that a
// joining node needs to reach its pinned root, including that root. Set returns an Invalid error if the
// leaf's key is not Ed25519.
func (i *Identity) Set(cert *tls.Certificate) error {
	if cert == nil || len(cert.Certificate) == 0 {
		return fault.New(fault.Invalid, "set identity: the certificate is missing")
	}

	c := *cert
	if c.Leaf == nil {
		leaf, err := x509.ParseCertificate(c.Certificate[0])
		if err != nil {
			return fault.New(fault.Invalid, "set identity: parse certificate: %w", err)
		}
		c.Leaf = leaf
	}

	pub, ok := c.Leaf.PublicKey.(ed25519.PublicKey)
	if !ok {
		return fault.New(fault.Invalid, "set identity: the key is %T, must be Ed25519", c.Leaf.PublicKey)
	}
	signer, ok := c.PrivateKey.(crypto.Signer)
	if !ok {
		return fault.New(fault.Invalid, "set identity: the private key is missing")
	}
	if !pub.Equal(signer.Public()) {
		return fault.New(fault.Invalid, "set identity: the certificate does not match the private key")
	}

	i.current.Store(&c)
	return nil
}

// Certificate returns the current certificate with Leaf populated, or nil if there is none. The caller must
// not modify it.
func (i *Identity) Certificate() *tls.Certificate {
	if i == nil {
		return nil
	}
	return i.current.Load()
}
