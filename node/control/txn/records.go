package txn

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Secret reads and guards an encrypted secret of a recipient group.
func (t *Tx) Secret(group, name string) (*keyring.Secret, error) {
	return read(t, state.SecretPath(group, name), "secret "+group+"/"+name,
		func(p *iapmeshv1.Secret) (*keyring.Secret, error) { return state.SecretOf(p), nil })
}

// Secrets lists the secrets of a recipient group, including secrets that are not in the view yet. It adds no
// guards. Like the view, it omits records that cannot be decoded.
func (t *Tx) Secrets(group string) ([]*keyring.Secret, error) {
	entries, _, err := t.store.List(t.Ctx, state.SecretPath(group, ""))
	var out []*keyring.Secret
	for _, e := range entries {
		var p iapmeshv1.Secret
		if proto.Unmarshal(e.Value, &p) == nil && p.RecipientGroup == group &&
			e.Key == state.SecretPath(group, p.Name) {
			out = append(out, state.SecretOf(&p))
		}
	}
	return out, err
}

// Authorities reads and guards every authority.
func (t *Tx) Authorities() (map[string]*keyring.Authority, error) {
	known := make(map[string]*keyring.Authority, len(t.View.Keyring.Authorities))
	for serial := range t.View.Keyring.Authorities {
		path := state.AuthorityPath(serial)
		a, err := read(t, path, "authority "+serial,
			func(p *iapmeshv1.Authority) (*keyring.Authority, error) { return state.AuthorityOf(p, t.guards[path]) })
		if err != nil {
			return nil, err
		}
		known[serial] = a
	}
	return known, nil
}

// Mesh reads and guards the mesh's metadata record.
func (t *Tx) Mesh() (keyring.Mesh, error) { return read(t, state.PathMesh, "mesh", state.MeshOf) }

// GossipRing reads and guards the rotation state of the gossip key ring.
func (t *Tx) GossipRing() (keyring.GossipRing, error) {
	return read(t, state.PathGossipRing, "gossip ring",
		func(p *iapmeshv1.GossipRing) (keyring.GossipRing, error) {
			return state.GossipRingOf(p, t.guards[state.PathGossipRing]), nil
		})
}

// LostCommits reads and guards the record of lost commits. It returns nil if there is none.
func (t *Tx) LostCommits() (*iapmeshv1.LostCommits, error) {
	lost, err := read(t, state.PathLostCommits, "lost commits",
		func(p *iapmeshv1.LostCommits) (*iapmeshv1.LostCommits, error) { return p, nil })
	if fault.Is(err, fault.NotFound) {
		return nil, nil
	}
	return lost, err
}

// FindNode reads and guards a node by ID or name.
func (t *Tx) FindNode(ref string) (*keyring.Node, error) {
	found, err := t.View.Keyring.FindNode(ref)
	if err != nil {
		return nil, err
	}
	return t.Node(found.ID)
}

// FindKey reads and guards a provisioning key by ID or name.
func (t *Tx) FindKey(ref string) (*keyring.Key, error) {
	found, err := t.View.Keyring.FindKey(ref)
	if err != nil {
		return nil, err
	}
	return t.Key(found.ID)
}

// Restoration reads and guards the record of the last restore.
func (t *Tx) Restoration() (*keyring.Restoration, error) {
	return read(t, state.PathRestoration, "restoration",
		func(p *iapmeshv1.Restoration) (*keyring.Restoration, error) { return state.RestorationOf(p), nil })
}

// Lifted reads and guards the time when a revocation was last lifted. It returns the zero time if that is
// unknown or too long ago to matter.
func (t *Tx) Lifted(kind keyring.RevocationKind, value string) (time.Time, error) {
	p, err := read(t, state.LiftedPath(kind, value), "lift",
		func(p *iapmeshv1.Revocation) (*iapmeshv1.Revocation, error) { return p, nil })
	if fault.Is(err, fault.NotFound) {
		return time.Time{}, nil
	}
	return state.Time(p.GetAt()), err
}

// Revocation reads and guards a revocation. It returns nil if there is none. As in every view, a record that
// cannot be decoded is treated as a block.
func (t *Tx) Revocation(kind keyring.RevocationKind, value string) (*keyring.Revocation, error) {
	e, err := t.Get(state.RevocationPath(kind, value))
	if err != nil || e == nil {
		return nil, err
	}
	var p iapmeshv1.Revocation
	if err := proto.Unmarshal(e.Value, &p); err != nil {
		// Fail closed if the record is corrupt.
		return &keyring.Revocation{Kind: kind, Value: value, Block: kind != keyring.RevokeSession}, nil
	}
	return state.RevocationOf(&p, e.Revision), nil
}

// Key reads and guards a provisioning key by ID. It returns NotFound if there is none.
func (t *Tx) Key(id string) (*keyring.Key, error) {
	return read(t, state.KeyPath(id), "provisioning key "+id, state.KeyOf, diag.Key.Ref(id))
}

// Node reads and guards a current or former node by ID. It returns NotFound if there is none.
func (t *Tx) Node(id string) (*keyring.Node, error) {
	n, err := read(t, state.NodePath(id), "node "+id, state.NodeOf)
	if fault.Is(err, fault.NotFound) {
		return read(t, state.FormerPath(id), "node "+id, state.FormerOf, diag.Node.Ref(id))
	}
	return n, err
}

// SigningKey reads and guards a signing key. It returns NotFound if there is none.
func (t *Tx) SigningKey(kid string) (*keyring.SigningKey, error) {
	return read(t, state.SigningKeyPath(kid), "signing key "+kid,
		func(p *iapmeshv1.SigningKey) (*keyring.SigningKey, error) {
			return state.SigningKeyOf(p, t.guards[state.SigningKeyPath(kid)]), nil
		})
}

// Admin reads and guards an administrator by ID. It returns NotFound if there is none.
func (t *Tx) Admin(id string) (*keyring.Admin, error) {
	return read(t, state.AdminPath(id), "administrator "+id,
		func(p *iapmeshv1.Admin) (*keyring.Admin, error) { return state.AdminOf(p), nil })
}

// Manifest reads and guards the list of resources in force. The list is empty if nothing has been applied
// yet.
func (t *Tx) Manifest() (*iapmeshv1.Manifest, error) {
	m, err := read(t, state.PathManifest, "manifest",
		func(p *iapmeshv1.Manifest) (*iapmeshv1.Manifest, error) { return p, nil })
	if fault.Is(err, fault.NotFound) {
		return &iapmeshv1.Manifest{}, nil
	}
	return m, err
}

// LostCommits returns the record of lost commits that an administrator has yet to resolve, or nil if there is
// none.
func (w *Writer) LostCommits(ctx context.Context) (*iapmeshv1.LostCommits, error) {
	return NewTx(ctx, w.Store, nil, w.Now()).LostCommits()
}
