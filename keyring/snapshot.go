package keyring

import (
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// Contents are the records of one state of the mesh, keyed as in the store.
type Contents struct {
	Mesh        Mesh
	Keys        map[string]*Key        // by id
	Nodes       map[string]*Node       // by id; without the former ones: see Node and AllNodes
	Former      map[string]*Node       // by id; only control nodes and aggregators have them
	Admins      map[string]*Admin      // by id
	SigningKeys map[string]*SigningKey // by kid
	Authorities map[string]*Authority  // by serial
	Revocations map[RevocationKind]map[string]*Revocation
	// When a revocation was last lifted, by LiftedKey: denials signed before are of no more use.
	Lifted      map[string]time.Time
	Groups      map[string]*RecipientGroup
	Secrets     map[string]*Secret // by recipient group + "/" + name
	GossipRing  GossipRing
	Restoration *Restoration // the last one; nil: never
}

// Regions lists the regions of all nodes, sorted.
func (c *Contents) Regions() []string {
	set := map[string]bool{}
	for _, n := range c.Nodes {
		set[n.Region] = true
	}
	return slices.Sorted(maps.Keys(set))
}

// Snapshot is one immutable, indexed state. Everything that it returns is shared: read, never change.
type Snapshot struct {
	Contents
	Revision    revision.Revision
	adminsByKey map[[32]byte]*Admin
	byAddress   map[string][]*Revocation
	bySerial    map[string][]*Revocation
	roots       *x509.CertPool
	nodes       nodeIndex
	slots       index[slot, SigningKey]
	groups      *groupIndex
}

// NewSnapshot indexes contents, which the caller no longer changes.
func NewSnapshot(at revision.Revision, c Contents) *Snapshot { return new(Snapshot).Next(at, c) }

// Next is NewSnapshot for a later state. It costs nothing for a map that c shares with s, and indexes only
// the changed records of the others.
func (s *Snapshot) Next(at revision.Revision, c Contents) *Snapshot {
	next := &Snapshot{
		Contents:    c,
		Revision:    at,
		adminsByKey: make(map[[32]byte]*Admin, len(c.Admins)),
		byAddress:   s.byAddress,
		bySerial:    s.bySerial,
		roots:       x509.NewCertPool(),
		nodes:       s.nodes.next(c.Nodes),
		slots:       s.slots.next(c.SigningKeys, listsOfSigningKey),
		groups:      s.groups.next(c.Groups),
	}
	if s.byAddress == nil || !sameMap(s.Revocations[RevokeSubject], c.Revocations[RevokeSubject]) {
		next.byAddress = indexAddresses(c.Revocations[RevokeSubject])
	}
	if !sameMap(s.Revocations[RevokeDevice], c.Revocations[RevokeDevice]) {
		next.bySerial = indexSerials(c.Revocations[RevokeDevice])
	}
	for _, a := range c.Admins {
		next.adminsByKey[sha256.Sum256(a.PublicKey)] = a
	}
	for _, a := range c.Authorities {
		next.roots.AddCert(a.Certificate)
	}
	return next
}

// AdminByKey returns the administrator whose certificate key is pub, revoked ones too; nil if there is none.
func (s *Snapshot) AdminByKey(pub ed25519.PublicKey) *Admin {
	return s.adminsByKey[sha256.Sum256(pub)]
}

// Roots are the roots of all authorities.
func (s *Snapshot) Roots() *x509.CertPool { return s.roots }

// Revoked returns the revocation that refuses a session of that id and subject, minted at rev; nil if none
// does.
//
// Deprecated: Use RevocationOf, which also finds a block of the user's e-mail address.
func (s *Snapshot) Revoked(sessionID, subject string, minted revision.Revision) *Revocation {
	if r := s.Revocations[RevokeSession][sessionID]; r != nil {
		return r
	}
	if r := s.Revocations[RevokeSubject][subject]; s.ends(r, minted) {
		return r
	}
	return nil
}

// ends reports whether the revocation of a user or device applies to a session minted at a revision. r may be
// nil. A session from an epoch beyond this state cannot be ordered: the mesh may have lost that epoch, and
// made the revocation afterwards.
func (s *Snapshot) ends(r *Revocation, minted revision.Revision) bool {
	return r != nil && (r.Block || minted.Before(r.Revision) || minted.Epoch > s.Revision.Epoch)
}

// RevokedService returns the revocation that refuses a token of a service, issued at that time; nil if none
// does. The token names no revision, because whoever signs it does not know the mesh's: the clocks decide,
// and a token of the minute after a revocation is refused, too.
func (s *Snapshot) RevokedService(subject string, issued time.Time) *Revocation {
	if r := s.Revocations[RevokeSubject][subject]; r != nil && (r.Block || !issued.After(r.At.Add(Skew))) {
		return r
	}
	return nil
}

// Blocked returns the revocation that keeps a subject from signing in; nil if none does.
//
// Deprecated: Use BlockOf, which also finds a block of the user's e-mail address.
func (s *Snapshot) Blocked(subject string) *Revocation {
	if r := s.Revocations[RevokeSubject][subject]; r != nil && r.Block {
		return r
	}
	return nil
}
