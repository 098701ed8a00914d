package restore

import (
	"maps"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// owner returns the signer's administrator record for the new storage engine, valid for 90 days from now.
//
// The old record's expiry is ignored, because the record may have been renewed since and cannot be renewed
// without a leader. A caller who gets this far already has the CA key. See docs/decisions/0129.
func (r *Rebootstrap) owner(c *keyring.Contents) (*keyring.Admin, error) {
	if r.NewOwner != nil {
		return r.newOwner(c)
	}

	for _, a := range c.Admins {
		if r.Statement.VerifySignature(a.PublicKey, r.Signature) == nil {
			renewed := *a
			renewed.ExpiresAt = r.Now.Add(keyring.AdminLife)
			return &renewed, nil
		}
	}
	return nil, fault.New(fault.Denied, "restore: the mesh does not know the administrator who signed it")
}

// newOwner returns the record for NewOwner. The record is marked as recovered, so that the mesh shows the
// same warning as after "recover admin".
func (r *Rebootstrap) newOwner(c *keyring.Contents) (*keyring.Admin, error) {
	seed := c.Nodes[r.Survivor]
	if r.FirstNode != nil {
		seed = r.FirstNode.Node
	}
	owner, err := keyring.RecoveredAdmin(r.NewOwner.Name, r.NewOwner.PublicKey, seed, r.Now)
	if err != nil {
		return nil, err
	}

	for _, other := range c.Admins {
		if other.ID == owner.ID || other.Name == owner.Name && other.RevokedAt.IsZero() {
			return nil, fault.New(fault.Conflict, "administrator %s (%s) already exists: choose another name "+
				"for the new owner", other.Name, other.ID)
		}
	}
	return &owner, nil
}

// withAdmin returns a copy of c that includes the administrator a.
func withAdmin(c *keyring.Contents, a *keyring.Admin) *keyring.Contents {
	out := *c
	out.Admins = map[string]*keyring.Admin{}
	maps.Copy(out.Admins, c.Admins)
	out.Admins[a.ID] = a
	return &out
}
