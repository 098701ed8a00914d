package bootstrap

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RestoreConfig configures the restore of a mesh from a snapshot. As in InitConfig, Config is the new control
// node's configuration.
type RestoreConfig struct {
	node.Config
	Snapshot *snapshotfile.Snapshot
	Sign     Sign
	// Epoch is the new epoch. If zero, the epoch after the snapshot's is used. Set a later epoch if the mesh
	// has been restored since the snapshot was taken.
	Epoch    uint64
	Reported []keyring.Denial
	Logger   *slog.Logger
	Now      func() time.Time // defaults to time.Now
	// NewOwner holds the signer's name and public key if the signer should become an owner.
	NewOwner *keyring.Admin
}

// Restore recreates a mesh from a snapshot when no control node is left. It builds the data directory under a
// temporary name and renames it once it is complete. It returns Conflict if the data directory is not empty.
func Restore(ctx context.Context, c RestoreConfig) (*Recovered, error) {
	fallback.Logger(&c.Logger)
	fallback.Clock(&c.Now)
	if !c.HasRole(keyring.RoleControl) {
		return nil, fault.New(fault.Invalid, "roles %v: the first node of a mesh must be a control node", c.Roles)
	}
	if err := c.Validate(); err != nil {
		return nil, err
	}
	advertised, err := c.Addresses()
	if err != nil {
		return nil, err
	}

	target, err := emptyDir(c.DataDir)
	if err != nil {
		return nil, err
	}
	if c.DataDir, err = os.MkdirTemp(filepath.Dir(target),
		"."+filepath.Base(target)+".restoring-*"); err != nil {
		return nil, fault.New(fault.Invalid, "data_dir: %w", err)
	}
	defer os.RemoveAll(c.DataDir) // no-op after the rename
	if len(c.Seal) == 0 {
		c.Seal = []string{"file://seal.key"} // relative, because the directory is renamed
	}

	id, err := identity.Open(ctx, c.IdentityConfig())
	if err != nil {
		return nil, err
	}
	out, err := restoreIn(ctx, &c, id, advertised)
	if err != nil {
		return nil, err
	}

	if err := atomicfile.SyncDir(c.DataDir); err != nil {
		return nil, fault.New(fault.Internal, "restore: %w", err)
	}
	if err := errors.Join(os.Rename(c.DataDir, target), atomicfile.SyncDir(filepath.Dir(target))); err != nil {
		return nil, fault.New(fault.Internal, "restore: put the new data directory in place: %w", err)
	}
	return out, nil
}

// emptyDir returns the absolute path of dir, after checking that dir is empty or does not exist.
func emptyDir(dir string) (string, error) {
	target, err := filepath.Abs(dir)
	if err != nil {
		return "", fault.New(fault.Invalid, "data_dir: %w", err)
	}
	names, err := os.ReadDir(target)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if err := os.MkdirAll(filepath.Dir(target), 0o700); err != nil {
			return "", fault.New(fault.Invalid, "data_dir: %w", err)
		}
	case err != nil:
		return "", fault.New(fault.Invalid, "data_dir: %w", err)
	case len(names) > 0:
		return "", fault.New(fault.Conflict,
			"data_dir: %s is not empty: restore into an empty directory", target)
	}
	return target, nil
}

func restoreIn(
	ctx context.Context, c *RestoreConfig, id *identity.Identity, advertised keyring.Addresses,
) (*Recovered, error) {
	now := c.Now().UTC().Truncate(time.Millisecond)
	s := c.Snapshot
	node, err := newControlNode(&c.Config, id, advertised, now)
	if err != nil {
		return nil, err
	}
	plan, err := planRestore(c, node, id.NodeKey(), now)
	if err != nil {
		return nil, err
	}

	cert := plan.nodeCertificate
	target := engine{config: &c.Config, id: id, node: node.ID, address: advertised.Mesh, logger: c.Logger}
	if err := target.fill(ctx, plan.Epoch(), plan.Entries); err != nil {
		return nil, err
	}

	if err := id.RaiseFormat(plan.FeaturesInUse()); err != nil {
		return nil, err
	}
	err = id.Enroll(node.ID, s.Mesh, s.TrustDomain, revision.Revision{Epoch: plan.Epoch()},
		identity.Contact{
			Certificate: cert.Raw, Bundle: plan.Chain(cert),
			ControlNodes: []leaderclient.ControlNode{{NodeID: node.ID, Region: c.Region, Address: advertised.Mesh}},
		})
	if err != nil {
		return nil, err
	}
	return &Recovered{MeshID: s.Mesh, NodeID: node.ID, Address: advertised.Mesh, Status: plan.Status,
		TrustDomain: s.TrustDomain, Owner: OwnerCertificate{plan.ownerCertificate, plan.roots},
		ReplacedCA: plan.ReplacedCA}, nil
}

// plannedRestore holds everything that a restore computes before it writes.
type plannedRestore struct {
	*restore.Rebootstrapped
	nodeCertificate  *x509.Certificate
	ownerCertificate []byte
	roots            [][]byte
}

// planRestore computes a restore without writing anything. It contains every check of the snapshot and the
// signer, so that CheckRestore cannot miss one.
func planRestore(
	c *RestoreConfig, node *keyring.Node, nodeKey ed25519.PrivateKey, now time.Time,
) (_ *plannedRestore, err error) {
	s := c.Snapshot
	r := &restore.Rebootstrap{Entries: s.Entries, Revision: s.Revision, Reported: c.Reported, Now: now,
		FirstNode: &restore.FirstNode{Node: node}, NewOwner: c.NewOwner}
	if err := openSnapshot(r.FirstNode, s); err != nil {
		return nil, err
	}

	r.Statement = keyring.RestorationStatement{
		Mesh: s.Mesh, Kind: keyring.RestoreSnapshot, OldEpoch: s.Revision.Epoch,
		NewEpoch: max(c.Epoch, s.Revision.Epoch+1), Digest: s.Digest[:],
		SnapshotRevision: s.Revision, SnapshotTime: s.TakenAt.UTC().Truncate(time.Millisecond), Time: now,
		Nonce: derive.Random(16), SeedNode: node.ID,
	}
	if r.Signature, err = c.Sign(&r.Statement); err != nil {
		return nil, err
	}

	out := &plannedRestore{}
	if out.Rebootstrapped, err = r.Plan(); err != nil {
		return nil, err
	}

	authority, caKey := out.Authority()
	out.nodeCertificate, err = issueNodeCertificate(*authority, caKey, nodeKey, node, s.TrustDomain, now)
	if err != nil {
		return nil, err
	}
	out.ownerCertificate, out.roots, err = out.IssueOwner()
	return out, err
}

func openSnapshot(f *restore.FirstNode, s *snapshotfile.Snapshot) (err error) {
	if f.OpeningKey, err = seal.ParseSealingKey(s.OpeningKey); err != nil {
		return fault.New(fault.Invalid, "snapshot: opening key: %w", err)
	}
	for _, a := range s.Groups {
		f.Groups = append(f.Groups, &iapmeshv1.RecipientGroupWrap{Name: a.Name, Version: a.Version,
			Wrapped: a.Wrapped})
	}
	return nil
}
