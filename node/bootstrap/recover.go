package bootstrap

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Sign signs a restoration statement on behalf of an administrator.
type Sign func(*keyring.RestorationStatement) (signature []byte, err error)

// Question describes which denials to request from other nodes.
type Question = restore.Question

// RecoverConfig configures the recovery of a mesh from one control node. Only DataDir and Seal are used from
// Config.
type RecoverConfig struct {
	node.Config
	Sign  Sign
	Epoch uint64 // new epoch; 0 selects the next one
	// NewOwner holds the signer's name and public key if the signer should become an owner.
	NewOwner *keyring.Admin
	// Ask queries other nodes for newer denials. If nil, no nodes are queried.
	Ask    func(context.Context, restore.Question) []keyring.Denial
	Logger *slog.Logger
	Now    func() time.Time // defaults to time.Now
}

// Recovered describes a mesh that was recovered or restored.
type Recovered struct {
	MeshID, NodeID string
	Address        string // mesh address of the only control node
	Before         string // new location of the old engine's directory; empty after a restore
	Status         *iapmeshv1.RestorationStatus

	// TrustDomain and Owner are used to update the signer's profile. See profile.UseRecovered.
	TrustDomain string
	Owner       OwnerCertificate

	ReplacedCA bool // the CA had expired, so all other nodes must rejoin with new provisioning keys
}

// OwnerCertificate is the signer's new certificate, with the CAs of the recovered mesh.
type OwnerCertificate struct {
	Certificate []byte   // DER; valid for 90 days
	Roots       [][]byte // DER
}

// Directories next to the engine's directory: recoveringDir holds the new engine until it is complete, and
// beforeDir is the prefix under which the old engine is kept.
const (
	recoveringDir = node.RaftDir + ".recovering"
	beforeDir     = node.RaftDir + ".before-recovery-"
)

// Recover rebuilds a mesh that has lost its quorum from one surviving control node, which must be stopped.
// That node becomes the only voter in a later epoch, with all the state that it knew to be committed, the
// signed denials that it holds, and the revocations that it fetched while it was cut off. The other control
// nodes are removed. Sign-ins and joins are blocked until an administrator confirms the result. The old
// engine's data is kept next to the new engine. Recover returns Conflict if the node is running.
func Recover(ctx context.Context, c RecoverConfig) (*Recovered, error) {
	fallback.Logger(&c.Logger)
	fallback.Clock(&c.Now)
	if _, err := os.Stat(filepath.Join(c.DataDir, node.SeenFile)); err == nil || c.Store.IsEtcd() {
		return nil, fault.New(fault.Invalid, "this mesh keeps its state in etcd: recover etcd with its own tools, "+
			"or restore a snapshot of the mesh into an empty etcd (iapmesh restore snapshot --help)")
	}

	id, err := identity.Read(ctx, c.SealedDirectory())
	if err != nil {
		return nil, err
	}
	if !id.Enrolled() || !id.HasRole(keyring.RoleControl) {
		return nil, fault.New(fault.Invalid, "%s is not a control node's data directory: only control nodes "+
			"have the full state", c.DataDir)
	}

	unlock, err := identity.LockStopped(c.DataDir)
	if err != nil {
		return nil, err
	}
	defer unlock()
	if err := finishSwap(c.DataDir); err != nil {
		return nil, err
	}

	entries, at, err := readEngine(ctx, &c, id)
	if err != nil {
		return nil, err
	}
	member, err := id.Member()
	if err != nil {
		return nil, err
	}

	r := &restore.Rebootstrap{Entries: entries, Revision: at, Member: member, NewOwner: c.NewOwner,
		Now: c.Now().UTC().Truncate(time.Millisecond), Survivor: id.NodeID}
	if c.Ask != nil {
		question, err := r.Question()
		if err != nil {
			return nil, err
		}
		if store := filepath.Join(c.DataDir, node.CollectDir); isDir(store) {
			question.Store = store
		}
		r.Reported = c.Ask(ctx, question)
	}

	held, err := readHeldDenials(id, r)
	if err != nil {
		return nil, err
	}
	fetched, err := readFetchedDenials(ctx, &c, id, r)
	if err != nil {
		return nil, err
	}
	r.Reported = slices.Concat(r.Reported, held.denials, fetched)

	if r.Statement, r.Signature, err = signRecovery(&c, id, entries, at); err != nil {
		return nil, err
	}
	plan, err := r.Plan()
	if err != nil {
		return nil, err
	}
	plan.Status.Problems = append(plan.Status.Problems, held.problems...)

	certificate, roots, err := plan.IssueOwner()
	if err != nil {
		return nil, err
	}

	address := plan.Address(id.NodeID)
	if address == "" {
		return nil, fault.New(fault.Internal, "the state has no address for node %s", id.NodeID)
	}
	target := engine{dir: recoveringDir, config: &c.Config, id: id, node: id.NodeID, address: address,
		logger: c.Logger}
	if err := target.fill(ctx, plan.Epoch(), plan.Entries); err != nil {
		return nil, err
	}

	before := filepath.Join(c.DataDir, beforeDir+strconv.FormatUint(r.Statement.NewEpoch, 10))
	if err := swap(c.DataDir, before); err != nil {
		return nil, err
	}
	if err := id.SetControlNodes([]leaderclient.ControlNode{{NodeID: id.NodeID, Region: id.Region,
		Address: address}}); err != nil {
		return nil, err
	}

	return &Recovered{MeshID: id.MeshID, NodeID: id.NodeID, Address: address, Before: before,
		Status: plan.Status, TrustDomain: id.TrustDomain, Owner: OwnerCertificate{certificate, roots},
		ReplacedCA: plan.ReplacedCA}, nil
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// readEngine reads the state that the control node knows to be committed.
func readEngine(
	ctx context.Context, c *RecoverConfig, id *identity.Identity,
) ([]store.Entry, revision.Revision, error) {
	dir := filepath.Join(c.DataDir, node.RaftDir)
	if _, err := os.Stat(dir); err != nil {
		return nil, revision.Revision{}, fault.New(fault.Invalid, "recover: %w", err)
	}
	entries, at, err := raftstore.Read(ctx, raftstore.Config{Dir: dir, NodeID: id.NodeID, Seal: id.Sealer,
		Logger: c.Logger})
	if err != nil {
		return nil, revision.Revision{}, err
	}

	if len(entries) == 0 {
		return nil, revision.Revision{}, fault.New(fault.Invalid,
			"recover: this node's state is empty: it has never synced with its mesh")
	}
	if mark := raftstore.CatchUpFile(dir); mark != "" {
		return nil, revision.Revision{}, fault.New(fault.Invalid, "recover: this node was stopped before it had "+
			"received the full state, so its state (revision %s) may be very old. Recover another control node, or "+
			"restore a snapshot. To use this state anyway, delete %s", at, mark)
	}

	member, err := id.Member()
	if err != nil {
		return nil, revision.Revision{}, err
	}
	migrated, err := migrate.Convert(entries, at, migrate.KeysOf(member))
	for _, note := range migrated.Notes {
		c.Logger.Warn("the migration changes the configuration", "change", note)
	}
	return migrated.Entries, at, err
}

func signRecovery(
	c *RecoverConfig, id *identity.Identity, entries []store.Entry, at revision.Revision,
) (s keyring.RestorationStatement, signature []byte, err error) {
	digest, now := snapshotfile.NewSum(entries...).Digest(), c.Now().UTC().Truncate(time.Millisecond)
	s = keyring.RestorationStatement{
		Mesh: id.MeshID, Kind: keyring.RestoreSurvivor, OldEpoch: at.Epoch,
		NewEpoch: max(c.Epoch, at.Epoch+1), Digest: digest[:],
		SnapshotRevision: at, SnapshotTime: now, Time: now, Nonce: derive.Random(16), SeedNode: id.NodeID,
	}
	signature, err = c.Sign(&s)
	return s, signature, err
}

// swap replaces the old engine's directory with the new one. Neither is in place between the two renames; if
// swap is interrupted there, finishSwap completes it.
func swap(dataDir, before string) error {
	if _, err := os.Lstat(before); !errors.Is(err, fs.ErrNotExist) {
		return fault.New(fault.Conflict, "recover: %s already exists", before)
	}
	if err := os.Rename(filepath.Join(dataDir, node.RaftDir), before); err != nil {
		return fault.New(fault.Internal, "recover: %w", err)
	}
	return putInPlace(dataDir, recoveringDir)
}

// finishSwap completes a recovery that was interrupted between swap's two renames. The new engine is known to
// be complete in that case, because the old engine has already been moved away.
func finishSwap(dataDir string) error {
	if _, err := os.Lstat(filepath.Join(dataDir, node.RaftDir)); !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if _, err := os.Lstat(filepath.Join(dataDir, recoveringDir)); err != nil {
		return nil
	}
	if err := putInPlace(dataDir, recoveringDir); err != nil {
		return err
	}
	return fault.New(fault.Conflict, "an earlier recovery was interrupted before its last step and has now "+
		"been completed: start the node")
}
