package keyring

import (
	"crypto/sha256"
	"crypto/subtle"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Pin returns the SHA-256 hash of a certificate's public key (SPKI).
func Pin(cert *x509.Certificate) [sha256.Size]byte {
	return sha256.Sum256(cert.RawSubjectPublicKeyInfo)
}

// ErrNoControlNode indicates that the server belongs to the mesh but is not a control node. Such a server can
// only refer the client to the control nodes.
var ErrNoControlNode = errors.New("is not a control node")

// VerifyPinned verifies a server's certificate chain (leaf first) against the pinned root, which the server
// must include in the chain, and returns the server's identity. The server must be a control node; any other
// node yields ErrNoControlNode. All errors are Unauthenticated.
func VerifyPinned(chain []*x509.Certificate, pin [sha256.Size]byte, now time.Time) (ID, error) {
	id, err := VerifyPinnedNode(chain, pin, now)
	if err == nil && id.Kind != KindControl {
		return ID{}, fault.New(fault.Unauthenticated, "server: %s %w", id, ErrNoControlNode)
	}
	return id, err
}

// VerifyPinnedNode is like VerifyPinned, but accepts any node of the mesh.
func VerifyPinnedNode(chain []*x509.Certificate, pin [sha256.Size]byte, now time.Time) (ID, error) {
	if len(chain) < 2 || len(chain) > MaxChain {
		return ID{}, fault.New(fault.Unauthenticated,
			"server: sent %d certificates, expected a chain of 2 to %d from its own "+
				"certificate to the root", len(chain), MaxChain)
	}

	var root *x509.Certificate
	roots, intermediates := x509.NewCertPool(), x509.NewCertPool()
	for _, c := range chain[1:] {
		have := Pin(c)
		if subtle.ConstantTimeCompare(have[:], pin[:]) == 1 && IsRoot(c) {
			root = c
			roots.AddCert(c)
			continue
		}
		intermediates.AddCert(c)
	}
	if root == nil {
		return ID{}, fault.New(fault.Unauthenticated, "server: its certificate is not from the CA that the "+
			"provisioning key pins. Either it belongs to another mesh, or a load balancer or proxy terminates TLS "+
			"in between")
	}

	leaf := chain[0]
	if leaf.IsCA {
		return ID{}, fault.New(fault.Unauthenticated, "server: presented a CA certificate as its own")
	}
	if _, err := leaf.Verify(x509.VerifyOptions{
		Roots: roots, Intermediates: intermediates, CurrentTime: clampToValidity(leaf, now),
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}); err != nil {
		return ID{}, fault.New(fault.Unauthenticated, "server: certificate: %w", withClockHint(err, leaf, now))
	}

	id, err := ParseID(leaf)
	if err != nil {
		return ID{}, err
	}
	if id.Kind != KindControl && id.Kind != KindNode {
		return ID{}, fault.New(fault.Unauthenticated, "server: %s is not a node", id)
	}
	if len(root.URIs) != 1 || root.URIs[0].Host != id.TrustDomain {
		return ID{}, fault.New(fault.Unauthenticated, "server: %s is outside the root's trust domain", id)
	}
	return id, nil
}

// withClockHint adds the certificate's validity period and the local time to an expiry error, so that the
// user can spot a wrong clock. Other errors are returned unchanged.
func withClockHint(err error, leaf *x509.Certificate, now time.Time) error {
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); !ok || invalid.Reason != x509.Expired {
		return err
	}
	return fmt.Errorf("%w: it is valid from %s to %s, and this machine's clock says %s: check the clock",
		err, phrase.Time(leaf.NotBefore), phrase.Time(leaf.NotAfter), phrase.Time(now))
}

// clampToValidity returns the nearest time within c's validity period if now is outside it by at most Skew.
// Otherwise it returns now.
func clampToValidity(c *x509.Certificate, now time.Time) time.Time {
	switch {
	case now.Before(c.NotBefore) && !now.Add(Skew).Before(c.NotBefore):
		return c.NotBefore
	case now.After(c.NotAfter) && !now.Add(-Skew).After(c.NotAfter):
		return c.NotAfter
	}
	return now
}
