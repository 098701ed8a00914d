package saml

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
)

const (
	keyBits     = 3072
	minKeyBits  = 2048
	certificate = "CERTIFICATE"
	privateKey  = "PRIVATE KEY"
	// keyLife is long because providers reject an expired certificate, and an administrator must replace it at
	// each provider by hand.
	keyLife = 10 * 365 * 24 * time.Hour
)

// Key is one of the mesh's SAML private keys, with the certificate that identity providers know. It signs
// requests and decrypts responses. It is an RSA key, because SAML encryption supports no other type.
type Key struct {
	private     *rsa.PrivateKey
	certificate *x509.Certificate
}

// NewKey generates a key and its certificate, and returns both in PEM format.
func NewKey(now time.Time) ([]byte, error) {
	key, err := rsa.GenerateKey(rand.Reader, keyBits)
	if err != nil {
		return nil, fault.New(fault.Internal, "generate a SAML key: %w", err)
	}

	template := &x509.Certificate{
		SerialNumber: big.NewInt(now.UnixNano()), Subject: pkix.Name{CommonName: "iapmesh"},
		NotBefore: now.Add(-time.Hour), NotAfter: now.Add(keyLife),
		KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageKeyEncipherment,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fault.New(fault.Internal, "create a SAML certificate: %w", err)
	}

	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fault.New(fault.Internal, "generate a SAML key: %w", err)
	}
	return append(pem.EncodeToMemory(&pem.Block{Type: privateKey, Bytes: private}),
		pem.EncodeToMemory(&pem.Block{Type: certificate, Bytes: der})...), nil
}

// ParseKey parses a PEM private key and its certificate, in either order. Its errors never contain key
// material.
func ParseKey(text []byte) (Key, error) {
	var k Key
	for _, block := range pemtext.Blocks(text) {
		switch block.Type {
		case certificate:
			c, err := pemtext.ParseCertificate(block.Bytes)
			if err != nil {
				return Key{}, fault.New(fault.Invalid, "its certificate cannot be read: %w", err)
			}
			k.certificate = c
		case privateKey, "RSA PRIVATE KEY":
			private, err := x509.ParsePKCS8PrivateKey(block.Bytes)
			if err != nil {
				private, err = x509.ParsePKCS1PrivateKey(block.Bytes)
			}
			key, ok := private.(*rsa.PrivateKey)
			if err != nil || !ok || key.N.BitLen() < minKeyBits {
				return Key{}, fault.New(fault.Invalid, "its private key must be RSA, of at least %d bits", minKeyBits)
			}
			k.private = key
		}
	}

	if k.private == nil || k.certificate == nil {
		return Key{}, pemtext.Expected("it must contain a PEM-encoded private key and its certificate")
	}
	if !k.private.PublicKey.Equal(k.certificate.PublicKey) {
		return Key{}, fault.New(fault.Invalid, "its certificate is for another key")
	}
	return k, nil
}

// Same reports whether two keys have the same certificate.
func (k Key) Same(other Key) bool { return k.certificate.Equal(other.certificate) }
