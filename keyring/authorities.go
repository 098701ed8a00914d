package keyring

import (
	"bytes"
	"cmp"
	"crypto/ed25519"
	"crypto/x509"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// MaxAuthorities is the maximum number of CAs that a mesh has at one time, counting the active CA, the
// prepared CA and retired CAs that are still in use. Every CA cross-signs all the others, so each additional
// CA lengthens the chain that a node presents.
const MaxAuthorities = 4

// AuthorityKeys maps CA serial numbers to private keys.
type AuthorityKeys map[string]ed25519.PrivateKey

// CanPrepare returns an error if the mesh cannot add another CA now. The error is Conflict if a CA is already
// prepared, or Exhausted if the mesh has too many CAs.
func CanPrepare(known map[string]*Authority) error {
	active := false
	for _, a := range sortedAuthorities(known) {
		switch a.State {
		case AuthorityPrepared:
			return fault.New(fault.Conflict,
				"a CA rotation is in progress: CA %s was prepared at %s and becomes active once every live node "+
					"has received it", a.Serial,
				phrase.Time(a.CreatedAt))
		case AuthorityActive:
			active = true
		}
	}

	switch {
	case !active:
		return fault.New(fault.Internal, "the mesh has no active CA")
	case len(known) >= MaxAuthorities:
		return fault.New(fault.Exhausted,
			"the mesh has %d CAs and the limit is %d, but every retired CA is still in use: see iapmesh "+
				"get authorities", len(known), MaxAuthorities)
	}
	return nil
}

// PrepareAuthority adds next, a CA created by NewAuthority, in the prepared state, and returns every record
// that changes. It cross-signs next with each known CA in both directions, so that a certificate from any CA
// verifies against any of the roots. keys must hold the private keys of all the CAs, including next.
func PrepareAuthority(
	known map[string]*Authority, keys AuthorityKeys, next Authority, now time.Time,
) ([]Authority, error) {
	if err := CanPrepare(known); err != nil {
		return nil, err
	}
	if known[next.Serial] != nil {
		return nil, fault.New(fault.Conflict, "CA %s already exists", next.Serial)
	}

	next.State, next.CreatedAt, next.ActiveAt, next.RetiredAt, next.CrossCertificates = AuthorityPrepared,
		now, time.Time{}, time.Time{}, nil

	var changed []Authority
	for _, old := range sortedAuthorities(known) {
		forward, err := CrossSign(*old, keys[old.Serial], next, now)
		if err != nil {
			return nil, err
		}
		reverse, err := CrossSign(next, keys[next.Serial], *old, now)
		if err != nil {
			return nil, err
		}

		next.CrossCertificates = append(next.CrossCertificates, forward)
		if old.State == AuthorityActive {
			next.Succession = old.succeededBy(keys[old.Serial], &next)
		}

		signed := *old
		signed.CrossCertificates = append(slices.Clone(old.CrossCertificates), reverse)
		changed = append(changed, signed)
	}

	return append(changed, next), nil
}

// ReadyToActivate checks the nodes' reports to decide whether a prepared CA can be activated, as
// ReadyToPromote does for signing keys. The CA may issue certificates once every live node has it in its
// trust bundle.
func ReadyToActivate(a Authority, f PromoteFacts) Readiness {
	r := InForce(a.Revision, f)
	r.Ready = r.Ready && a.State == AuthorityPrepared
	return r
}

// ActivateAuthority makes a prepared CA the issuing CA and returns every record that changes. The previously
// active CA is retired, but its certificates still verify.
func ActivateAuthority(known map[string]*Authority, serial string, now time.Time) ([]Authority, error) {
	next := known[serial]
	switch {
	case next == nil:
		return nil, fault.New(fault.NotFound, "there is no CA %.64q", serial)
	case next.State != AuthorityPrepared:
		return nil, fault.New(fault.Conflict, "CA %s cannot be activated: it is %s", serial, next.State)
	}
	active := *next
	active.State, active.ActiveAt = AuthorityActive, now
	changed := []Authority{active}
	for _, a := range sortedAuthorities(known) {
		if a.State == AuthorityActive {
			changed = append(changed, retireAuthority(*a, now))
		}
	}
	return changed, nil
}

func retireAuthority(a Authority, now time.Time) Authority {
	a.State, a.RetiredAt = AuthorityRetired, now
	return a
}

// PruneAuthority prepares the removal of a retired CA. It returns the other CAs' records that change, with
// the cross certificates signed by the removed CA dropped. The caller must first check with Holds that
// nothing depends on the CA.
func PruneAuthority(known map[string]*Authority, serial string) ([]Authority, error) {
	gone := known[serial]
	switch {
	case gone == nil:
		return nil, fault.New(fault.NotFound, "there is no CA %.64q", serial)
	case gone.State != AuthorityRetired:
		return nil, fault.New(fault.Conflict, "CA %s cannot be removed: it is %s", serial, gone.State)
	}

	var changed []Authority
	for _, a := range sortedAuthorities(known) {
		if a.Serial == serial {
			continue
		}
		left := *a
		left.CrossCertificates = slices.DeleteFunc(slices.Clone(a.CrossCertificates), gone.Signed)
		if len(left.CrossCertificates) != len(a.CrossCertificates) {
			changed = append(changed, left)
		}
	}
	return changed, nil
}

// Signed reports whether c names this CA as its issuer. It only compares the key identifiers in the
// certificates, and does not verify the signature.
func (a *Authority) Signed(c *x509.Certificate) bool {
	return len(c.AuthorityKeyId) > 0 && bytes.Equal(c.AuthorityKeyId, a.Certificate.SubjectKeyId)
}

// Hold is a node, administrator or provisioning key that still depends on a retired CA.
type Hold struct {
	Kind  string // "node", "admin" or "key"
	ID    string
	Name  string
	Until time.Time // when the dependency ends at the latest
}

// Holds returns a sorted list of everything that still depends on a retired CA. The list contains the node
// and administrator certificates that the CA issued, because their holders may know no other root, and the
// provisioning keys that pin the CA.
//
// The mesh cannot see which root a key pins, but it is the root that issued the certificate of the
// administrator who created the key. If that certificate has since been renewed, Holds assumes that the key
// pins every CA that could have issued it.
func Holds(a Authority, c Contents, now time.Time) []Hold {
	if a.State != AuthorityRetired || over(a.Certificate.NotAfter, now) {
		return nil
	}

	var holds []Hold
	for _, n := range c.Nodes {
		if n.Trusted() && a.issuedAt(n.CertExpiresAt.Add(-NodeCertLife)) && !over(n.CertExpiresAt, now) {
			holds = append(holds, Hold{"node", n.ID, n.Name, n.CertExpiresAt})
		}
	}

	// renewed maps each administrator, named as in Key.CreatedBy, to the time their latest certificate was
	// issued.
	renewed := map[string]time.Time{}
	for _, d := range c.Admins {
		issued := d.ExpiresAt.Add(-AdminLife)
		if by := "admin/" + d.Name; issued.After(renewed[by]) {
			renewed[by] = issued
		}
		if d.Check(now) == nil && a.issuedAt(issued) {
			holds = append(holds, Hold{"admin", d.ID, d.Name, d.ExpiresAt})
		}
	}

	for _, k := range c.Keys {
		if k.Service == "" && k.mayJoin(now) && a.mayBePinned(k, renewed[k.CreatedBy]) {
			holds = append(holds, Hold{"key", k.ID, k.Name, k.ExpiresAt})
		}
	}

	slices.SortFunc(holds, func(x, y Hold) int {
		return cmp.Or(cmp.Compare(x.Kind, y.Kind), cmp.Compare(x.Name, y.Name), cmp.Compare(x.ID, y.ID))
	})
	return holds
}

// issuedAt reports whether a was the issuing CA at time t. It allows a margin of Skew, because the time is
// recorded just before the certificate is created.
func (a *Authority) issuedAt(t time.Time) bool {
	return !t.Before(a.ActiveAt.Add(-Skew)) && !t.After(a.RetiredAt.Add(Skew))
}

// mayBePinned reports whether provisioning key k might pin this CA. renewed is when the key's creator was
// last issued a certificate, or zero if unknown.
func (a *Authority) mayBePinned(k *Key, renewed time.Time) bool {
	if !renewed.IsZero() && !k.CreatedAt.Before(renewed) {
		return a.issuedAt(renewed)
	}
	return !k.CreatedAt.Before(a.ActiveAt.Add(-Skew)) && !k.CreatedAt.After(a.RetiredAt.Add(AdminLife+Skew))
}

// mayJoin reports whether a node might still try to join with the key, either now or after the key is
// resumed.
func (k *Key) mayJoin(now time.Time) bool {
	switch k.State {
	case KeyExpired, KeyRetired, KeyRevoked:
		return false
	}
	return !over(k.ExpiresAt, now)
}

// sortedAuthorities returns the CAs in order of creation.
func sortedAuthorities(known map[string]*Authority) []*Authority {
	return slices.SortedFunc(maps.Values(known), func(a, b *Authority) int {
		return cmp.Or(a.CreatedAt.Compare(b.CreatedAt), cmp.Compare(a.Serial, b.Serial))
	})
}
