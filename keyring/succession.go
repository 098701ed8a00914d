package keyring

import (
	"crypto/ed25519"
	"crypto/x509"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// After a long absence, a node may not know any of the mesh's current control nodes or CAs. Each CA therefore
// signs its successor's key, and these signatures are kept after the CA is removed. Cross certificates cannot
// serve this purpose, because they also link back to retired CAs. See docs/decisions/0085.

// MaxSuccessions is the maximum number of CA rotations recorded in Authority.Succession.
const MaxSuccessions = 128

// successionSize is the size of one entry in a succession: a CA's public key and the previous CA's signature
// over it.
const successionSize = ed25519.PublicKeySize + ed25519.SignatureSize

func successionMessage(next []byte) []byte { return append([]byte("iapmesh/next-ca/v1"), next...) }

// succeededBy returns the Succession value for next, the CA that replaces a.
func (a *Authority) succeededBy(key ed25519.PrivateKey, next *Authority) []byte {
	pub, _ := next.Certificate.PublicKey.(ed25519.PublicKey) // CrossSign has checked both keys
	all := slices.Concat(a.Succession, []byte(pub), ed25519.Sign(key, successionMessage(pub)))
	return all[max(0, len(all)-MaxSuccessions*successionSize):]
}

// unexposedKeys returns the public keys of the active and prepared CAs, excluding any CA whose private key
// was known to a control node that is now revoked or quarantined.
func (s *Snapshot) unexposedKeys() (keys []ed25519.PublicKey) {
	for _, a := range s.Authorities {
		exposed := slices.ContainsFunc(s.DistrustedNodes(), func(n *Node) bool {
			return n.HasRole(RoleControl) &&
				(revision.MayFollow(n.StateRevision, a.CreatedRevision) || !n.StateSince.Before(a.CreatedAt))
		})
		if pub, ok := a.Certificate.PublicKey.(ed25519.PublicKey); ok && a.State != AuthorityRetired && !exposed {
			keys = append(keys, pub)
		}
	}
	return keys
}

// VerifyLaterControlNode verifies the certificate of a control node that may have joined after this snapshot.
// succession is the Succession of the server's active CA. The certificate must be from an uncompromised,
// non-retired CA in this snapshot, or from the latest CA that succession links to such a CA.
func (s *Snapshot) VerifyLaterControlNode(leaf *x509.Certificate, succession []byte, now time.Time) error {
	id, err := ParseID(leaf)
	if err != nil {
		return err
	}
	known, at := s.Node(id.Node), clampToValidity(leaf, now)
	switch {
	case !validSuccession(succession):
		return fault.New(fault.Invalid, "server: invalid CA succession (%d bytes)", len(succession))
	case id.Kind != KindControl || id.TrustDomain != s.Mesh.TrustDomain || leaf.IsCA:
		return fault.New(fault.Unauthenticated, "server: %s is not a control node of this mesh", id)
	case known != nil && (!s.IsControl(known.ID) || !known.PublicKey.Equal(leaf.PublicKey)):
		return fault.New(fault.Denied, "server: the mesh does not trust it as node/%s", id.Node)
	case at.Before(leaf.NotBefore) || at.After(leaf.NotAfter):
		return fault.New(fault.Unauthenticated, "server: its certificate is valid from %s to %s, and this "+
			"machine's clock says %s: check the clock", phrase.Time(leaf.NotBefore), phrase.Time(leaf.NotAfter),
			phrase.Time(now))
	}

	issuers := s.unexposedKeys()
	if later := successors(issuers, succession); len(later) > 0 {
		issuers = later[len(later)-1:]
	}
	if !signedByAny(issuers, leaf.RawTBSCertificate, leaf.Signature) {
		return fault.New(fault.Unauthenticated, "server: its CA does not chain to one that this node still "+
			"trusts. If the server belongs to this mesh, rejoin this node with an empty data_dir")
	}
	return nil
}

// VerifyLaterNode verifies the certificate of a node that joined after this snapshot, during a part of the
// history that the mesh has lost. The issuing CA must be current in the snapshot, or be linked to a current
// CA by succession. Expired certificates are accepted, because the node had no way to renew its certificate.
func (s *Snapshot) VerifyLaterNode(leaf *x509.Certificate, succession []byte) (ID, error) {
	id, err := ParseID(leaf)
	if err != nil {
		return ID{}, err
	}
	if id.Kind == KindAdmin || id.TrustDomain != s.Mesh.TrustDomain || leaf.IsCA {
		return ID{}, fault.New(fault.Unauthenticated, "%s is not a node of this mesh", id)
	}

	issuers := s.unexposedKeys()
	issuers = append(issuers, successors(issuers, succession)...)
	if !signedByAny(issuers, leaf.RawTBSCertificate, leaf.Signature) {
		return ID{}, fault.New(fault.Unauthenticated, "the certificate of %s is not from a current or later CA", id)
	}
	return id, nil
}

// VerifyRelatedControlNode verifies that chain (leaf first) identifies a control node and was issued by any
// past, current or later CA of this mesh. succession comes from the server. Retired CAs are accepted because
// a restore can bring them back, so this check alone is never enough to trust the server.
func (s *Snapshot) VerifyRelatedControlNode(
	chain []*x509.Certificate, succession []byte, now time.Time,
) error {
	var known []ed25519.PublicKey
	for _, a := range s.Authorities {
		if key, ok := a.Certificate.PublicKey.(ed25519.PublicKey); ok {
			known = append(known, key)
		}
	}
	known = append(known, successors(known, succession)...)
	related := func(key ed25519.PublicKey) bool {
		active := s.ActiveAuthority()
		return slices.ContainsFunc(known, func(k ed25519.PublicKey) bool { return k.Equal(key) }) ||
			active != nil && len(successors([]ed25519.PublicKey{key}, active.Succession)) > 0
	}

	err := fault.New(fault.Unauthenticated, "server: its certificate is not from a CA of this mesh")
	for _, root := range chain[:min(len(chain), MaxChain)] {
		if key, ok := root.PublicKey.(ed25519.PublicKey); !ok || !IsRoot(root) || !related(key) {
			continue
		}
		if _, err = VerifyPinned(chain, Pin(root), now); err == nil {
			break
		}
	}
	return err
}

func validSuccession(succession []byte) bool {
	return len(succession)%successionSize == 0 && len(succession) <= MaxSuccessions*successionSize
}

// successors returns the public keys of the CAs that succession links to one of the keys in from, oldest
// first.
func successors(from []ed25519.PublicKey, succession []byte) (later []ed25519.PublicKey) {
	if !validSuccession(succession) {
		return nil
	}

	// Skip entries that do not verify, because the first entries may predate the CAs in from.
	for step := range slices.Chunk(succession, successionSize) {
		next := step[:ed25519.PublicKeySize]
		if signedByAny(from, successionMessage(next), step[ed25519.PublicKeySize:]) {
			from, later = []ed25519.PublicKey{next}, append(later, next)
		}
	}
	return later
}

func signedByAny(keys []ed25519.PublicKey, message, signature []byte) bool {
	return slices.ContainsFunc(keys, func(key ed25519.PublicKey) bool {
		return ed25519.Verify(key, message, signature)
	})
}
