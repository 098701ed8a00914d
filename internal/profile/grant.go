package profile

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// NewKey puts a new key into a profile and returns the request for its certificate.
func NewKey(p *Profile) ([]byte, error) {
	key, err := GenerateKey(p)
	if err != nil {
		return nil, err
	}
	return keyring.NewCSR(key)
}

// GenerateKey gives a profile a new private key, and returns that key.
func GenerateKey(p *Profile) (ed25519.PrivateKey, error) {
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, fault.New(fault.Internal, "generate the administrator's key: %w", err)
	}
	pkcs8, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fault.New(fault.Internal, "encode the administrator's key: %w", err)
	}
	p.Key = string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8}))
	return key, nil
}

// CSRFor returns a certificate request for a key from [NewKey].
func CSRFor(keyPEM string) ([]byte, error) {
	var parsed any
	if block, _ := pem.Decode([]byte(keyPEM)); block != nil {
		parsed, _ = x509.ParsePKCS8PrivateKey(block.Bytes)
	}

	key, ok := parsed.(ed25519.PrivateKey)
	if !ok {
		return nil, fault.New(fault.Invalid, "expected an Ed25519 private key in PEM format")
	}
	return keyring.NewCSR(key)
}

// Grant is everything that a client needs for a short-lived profile, except for the key that it generated.
type Grant struct {
	Session   string    `json:"session"`
	Subject   string    `json:"subject"`
	Email     string    `json:"email,omitempty"`
	Role      string    `json:"role"`
	ExpiresAt time.Time `json:"expires_at"`
	Revision  string    `json:"revision"` // from which on nodes accept the certificate

	Mesh         string   `json:"mesh"`
	TrustDomain  string   `json:"trust_domain"`
	ControlNodes []string `json:"control_nodes"`
	Roots        [][]byte `json:"roots"`       // DER
	Certificate  []byte   `json:"certificate"` // DER

	// RevokedNodes has the IDs of control nodes that are no longer trusted, but still have valid certificates.
	RevokedNodes []string `json:"revoked_nodes,omitempty"`
}

// UseGrant completes a profile that has its key from [NewKey]. login is the command that signs in again, and
// is empty if the program does that by itself.
func UseGrant(p *Profile, grant *Grant, login string) {
	p.Name, p.Mesh, p.TrustDomain = cmp.Or(grant.Email, grant.Subject), grant.Mesh, grant.TrustDomain
	p.Roots, p.Certificate = CertificatePEM(grant.Roots...), CertificatePEM(grant.Certificate)
	p.ControlNodes, p.Learned = grant.ControlNodes, grant.ControlNodes
	p.Revoked = &Revoked{Revision: grant.Revision, Nodes: grant.RevokedNodes}
	p.Session = &Session{ID: grant.Session, Login: login}
}
