package keyring

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"fmt"
	"io"
	"math/big"
	"net/url"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Certificate lifetimes. BackDate is how far a certificate's validity starts before its issue time, to
// tolerate slow clocks.
const (
	AuthorityLife = 10 * 365 * 24 * time.Hour
	NodeCertLife  = 24 * time.Hour
	BackDate      = 5 * time.Minute
)

// NewAuthority creates a self-signed Ed25519 root CA that is valid for ten years. The CA is returned in the
// active state, for use as a mesh's first CA. To add it to an existing mesh, pass it to PrepareAuthority. If
// random is nil, crypto/rand is used. The caller must store the private key as a secret in the control
// recipient group.
func NewAuthority(
	random io.Reader, now time.Time, trustDomain string,
) (Authority, ed25519.PrivateKey, error) {
	if random == nil {
		random = rand.Reader
	}
	td, err := spiffeid.TrustDomainFromString(trustDomain)
	if err != nil {
		return Authority{}, nil, fault.New(fault.Invalid, "trust domain: %w", err)
	}

	seed := make([]byte, ed25519.SeedSize)
	if _, err := io.ReadFull(random, seed); err != nil {
		return Authority{}, nil, fmt.Errorf("generate CA key: %w", err)
	}
	key := ed25519.NewKeyFromSeed(seed)

	serial, err := newSerial(random)
	if err != nil {
		return Authority{}, nil, err
	}

	template := &x509.Certificate{
		SerialNumber:          serial,
		Subject:               pkix.Name{CommonName: "iapmesh root " + td.Name()},
		NotBefore:             now.Add(-BackDate),
		NotAfter:              now.Add(AuthorityLife),
		URIs:                  []*url.URL{td.ID().URL()},
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLen:            1, // allows one cross-signed CA between this root and a leaf
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	cert, err := sign(template, template, key.Public().(ed25519.PublicKey), key)
	if err != nil {
		return Authority{}, nil, err
	}
	return Authority{Serial: hex.EncodeToString(serial.Bytes()), Certificate: cert, State: AuthorityActive,
		CreatedAt: now, ActiveAt: now}, key, nil
}

// newSerial returns a random, nonzero 127-bit serial number.
func newSerial(random io.Reader) (*big.Int, error) {
	b := make([]byte, 16)
	if _, err := io.ReadFull(random, b); err != nil {
		return nil, fmt.Errorf("generate certificate serial: %w", err)
	}
	b[0] = b[0]&0x7f | 0x40
	return new(big.Int).SetBytes(b), nil
}

func sign(
	template, parent *x509.Certificate, pub ed25519.PublicKey, key ed25519.PrivateKey,
) (*x509.Certificate, error) {
	der, err := x509.CreateCertificate(rand.Reader, template, parent, pub, key)
	if err != nil {
		return nil, fmt.Errorf("sign certificate for %s: %w", template.Subject.CommonName, err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("read back certificate for %s: %w", template.Subject.CommonName, err)
	}
	return cert, nil
}

// CrossSign returns a certificate for next's key, signed by authority. A server whose certificate was issued
// by next includes it in its chain, so that clients that trust only authority can verify the server. This
// lets pins survive a CA rotation. A retired CA can still cross-sign. The cross certificate has a path length
// of zero, so it cannot be chained to another cross certificate.
//
// Cross-signing goes both ways. If only the old CA signed the new one, chains would keep growing, and a new
// provisioning key could not verify a node that has not yet renewed its certificate. The mesh does not know
// which CA a key pins, so it keeps a CA while any key could depend on it. A chain has up to two certificates
// per CA, which is why a mesh has at most four CAs.
func CrossSign(
	authority Authority, caKey ed25519.PrivateKey, next Authority, now time.Time,
) (*x509.Certificate, error) {
	if err := checkAuthority(authority, caKey); err != nil {
		return nil, err
	}
	pub, ok := next.Certificate.PublicKey.(ed25519.PublicKey)
	if !ok || !next.Certificate.IsCA {
		return nil, fault.New(fault.Invalid, "cross-sign: the next certificate is not an Ed25519 CA")
	}

	serial, err := newSerial(rand.Reader)
	if err != nil {
		return nil, err
	}
	return sign(&x509.Certificate{
		SerialNumber: serial,
		Subject:      next.Certificate.Subject,
		SubjectKeyId: next.Certificate.SubjectKeyId,
		// All roots have the same subject name, so only the key ID identifies the issuer.
		AuthorityKeyId:        authority.Certificate.SubjectKeyId,
		NotBefore:             now.Add(-BackDate),
		NotAfter:              earlier(authority.Certificate.NotAfter, next.Certificate.NotAfter),
		URIs:                  next.Certificate.URIs,
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
		KeyUsage:              x509.KeyUsageCertSign,
	}, authority.Certificate, pub, caKey)
}

func checkAuthority(a Authority, key ed25519.PrivateKey) error {
	if a.Certificate == nil || len(key) != ed25519.PrivateKeySize {
		return fault.New(fault.Invalid, "CA %s: its certificate or private key is missing", a.Serial)
	}
	pub, ok := a.Certificate.PublicKey.(ed25519.PublicKey)
	if !ok || !pub.Equal(key.Public()) {
		return fault.New(fault.Invalid, "CA %s: the private key does not belong to its certificate", a.Serial)
	}
	return nil
}

func earlier(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}
