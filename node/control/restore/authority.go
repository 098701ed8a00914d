package restore

import (
	"crypto/ed25519"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/state"
)

// issuer is the CA that issues certificates, with its private key.
type issuer struct {
	authority *keyring.Authority
	key       ed25519.PrivateKey
}

// Authority returns the active CA of the snapshot or the survivor, and its private key.
func (r *Rebootstrap) Authority() (*keyring.Authority, ed25519.PrivateKey, error) {
	view, err := state.Build(r.Entries, r.Revision)
	if err != nil {
		return nil, nil, fault.New(fault.Invalid, "read the remaining state: %w", err)
	}

	active, _, err := r.openAuthority(view.Keyring)
	return active.authority, active.key, err
}

// openAuthority decrypts the active CA's key. It also returns the key of the control nodes' recipient group.
func (r *Rebootstrap) openAuthority(k *keyring.Snapshot) (_ issuer, groupKey seal.GroupKey, err error) {
	a, group := k.ActiveAuthority(), k.Groups[keyring.GroupControl]
	if a == nil {
		return issuer{}, groupKey, fault.New(fault.Invalid, "the remaining state has no active CA")
	}
	secret := k.Secrets[keyring.GroupControl+"/"+secrets.CASecret(a.Serial)]
	if secret == nil || group == nil {
		return issuer{}, groupKey, fault.New(fault.Invalid, "the remaining state has no private key for CA %s",
			a.Serial)
	}

	if r.FirstNode != nil {
		groupKey, err = openGroup(r.FirstNode.Groups, r.FirstNode.OpeningKey, group.Name, group.Version)
	} else {
		groupKey, err = r.Member.RecipientGroup(group)
	}
	if err != nil {
		return issuer{}, groupKey, err
	}
	seed, err := seal.OpenSecret(groupKey.WithEarlierKeys(*group), *secret)
	if err != nil {
		return issuer{}, groupKey, err
	}

	if len(seed) != ed25519.SeedSize {
		return issuer{}, groupKey, fault.New(fault.Invalid, "CA %s: private key of %d bytes", a.Serial, len(seed))
	}
	key := ed25519.NewKeyFromSeed(seed)
	if !key.Public().(ed25519.PublicKey).Equal(a.Certificate.PublicKey) {
		return issuer{}, groupKey, fault.New(fault.Invalid, "CA %s: the private key does not match", a.Serial)
	}
	return issuer{a, key}, groupKey, nil
}

// usableAuthority returns the CA that the new storage engine starts with. If the active CA would expire
// before a new node certificate, no client could connect to rotate it, so a new CA replaces all CAs in
// entries.
func (r *Rebootstrap) usableAuthority(k *keyring.Snapshot, entries map[string]store.Entry) (issuer, error) {
	old, groupKey, err := r.openAuthority(k)
	if err != nil || old.authority.Certificate.NotAfter.After(r.Now.Add(keyring.NodeCertLife)) {
		return old, err
	}

	next, key, err := keyring.NewAuthority(nil, r.Now, k.Mesh.TrustDomain)
	if err != nil {
		return issuer{}, err
	}
	next.CreatedRevision = revision.Revision{Epoch: r.Statement.NewEpoch}
	secret, err := seal.NewSecret(groupKey, secrets.CASecret(next.Serial), key.Seed(), r.Now)
	if err != nil {
		return issuer{}, err
	}

	for serial := range k.Authorities {
		delete(entries, state.AuthorityPath(serial))
		delete(entries, state.SecretPath(keyring.GroupControl, secrets.CASecret(serial)))
	}
	for _, e := range []store.Entry{state.PutAuthority(&next), state.PutSecret(&secret)} {
		entries[e.Key] = e
	}
	return issuer{&next, key}, nil
}
