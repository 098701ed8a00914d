package assertion

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"sync/atomic"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// signer finds this node's signing key. It decrypts the private key once per key rather than once per view.
type signer struct {
	node    string
	secrets Secrets
	memo    atomic.Pointer[activeKey]
}

// activeKey is the result of looking up the signing key in one view.
type activeKey struct {
	view   *state.View
	kid    string
	signer jose.Signer
	err    error // always Unavailable if not nil
}

func (s *signer) load(view *state.View) *activeKey {
	have := s.memo.Load()
	if have != nil && have.view == view {
		return have
	}
	next := s.find(view, have)
	s.memo.Store(next)
	return next
}

func (s *signer) find(view *state.View, before *activeKey) *activeKey {
	c := &activeKey{view: view}
	node := view.Keyring.Nodes[s.node]
	if node == nil || !node.Trusted() || !node.HasRole(keyring.RoleProxy) {
		c.err = fault.New(fault.Unavailable, "assertion: this node may not sign assertions")
		return c
	}

	record := view.Keyring.ActiveAssertionKey(node.Region, node.RouteSelector)
	if record == nil {
		c.err = fault.New(fault.Unavailable, "assertion: there is no active key for region %s and selector %q",
			node.Region,
			node.RouteSelector)
		return c
	}

	c.kid = record.KID
	if before != nil && before.err == nil && before.kid == record.KID {
		c.signer = before.signer
		return c
	}
	if c.signer, c.err = s.open(view.Keyring, record); c.err != nil {
		c.err = fault.New(fault.Unavailable, "assertion: decrypt key %s: %w", record.KID, c.err)
	}
	return c
}

// open decrypts the PKCS #8 DER private key in secret/<audience>/<kid>. It fails if the private key does not
// match the record's public key.
func (s *signer) open(snapshot *keyring.Snapshot, record *keyring.SigningKey) (jose.Signer, error) {
	public, err := publicKey(record)
	if err != nil {
		return nil, err
	}
	der, err := s.secrets.Open(snapshot, keyring.AssertionGroup(record.Region, record.RouteSelector), record.KID)
	if err != nil {
		return nil, err
	}
	parsed, err := x509.ParsePKCS8PrivateKey(der)
	private, ok := parsed.(*ecdsa.PrivateKey)
	if err != nil || !ok {
		return nil, fault.New(fault.Internal, "its secret is not an ECDSA key in PKCS #8")
	}
	if !public.Equal(private.Public()) {
		return nil, fault.New(fault.Internal, "its secret belongs to another key")
	}
	return newSigner(private, record.KID)
}

func publicKey(record *keyring.SigningKey) (*ecdsa.PublicKey, error) {
	parsed, err := x509.ParsePKIXPublicKey(record.PublicKey)
	public, ok := parsed.(*ecdsa.PublicKey)
	if err != nil || !ok || public.Curve != elliptic.P256() {
		return nil, fault.New(fault.Internal, "signing key %s: it is not a P-256 key in PKIX DER", record.KID)
	}
	return public, nil
}
