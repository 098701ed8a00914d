package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/backup"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MigrateConfig says to which engine a running mesh moves: to the one that Config names, which is that of a
// control node on this machine as it will be.
type MigrateConfig struct {
	node.Config
	Client *profile.Client // of an administrator
	Cancel bool            // let the mesh stay with its engine
	Logger *slog.Logger
}

// Migrated says what was copied.
type Migrated struct {
	Records int
	Epoch   uint64 // in which the new engine continues
	// SignInsLeft says that the leader was too old to hand over who is signed in.
	SignInsLeft bool
}

// migratingDir is where an embedded engine is made before it is whole.
const migratingDir = node.RaftDir + ".migrating"

// Migrate ends all changes to a mesh's engine and copies its last state to another one. The control nodes go
// on from there when they are restarted with the new configuration. Until then, users are served by the state
// that cannot change any more. It can be repeated.
func Migrate(ctx context.Context, c MigrateConfig) (*Migrated, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	if !c.HasRole(keyring.RoleControl) {
		return nil, fault.New(fault.Invalid,
			"roles %v: expected a control node's node.yaml: only control nodes use the storage engine", c.Roles)
	}
	id, err := identity.Read(ctx, c.SealedDirectory())
	if err != nil {
		return nil, err
	}
	if err := c.vacant(ctx, id); err != nil {
		return nil, err
	}
	epoch, err := c.endWrites(ctx)
	if err != nil || c.Cancel {
		return nil, err
	}
	last, err := backup.State(ctx, c.Client)
	if err != nil {
		return nil, err
	}
	v, err := state.Build(last.Entries, last.Revision)
	if err != nil {
		return nil, err
	}
	if v.Keyring.Mesh.EngineEpoch != epoch || last.Mesh != id.MeshID {
		return nil, fault.New(fault.Conflict,
			"the state belongs to mesh %s and was frozen for epoch %d, expected mesh %s and epoch %d: another "+
				"administrator is canceling the migration, or the profile is for a different mesh", last.Mesh,
			v.Keyring.Mesh.EngineEpoch, id.MeshID, epoch)
	}
	// All but how far the logs of the old engine had come.
	entries := slices.DeleteFunc(last.Entries, func(e store.Entry) bool { return e.Key == state.PathLogReach })
	out := &Migrated{Records: len(entries), Epoch: epoch}
	err = c.fill(ctx, id, func(ctx context.Context, s newStore) error {
		signIns, err := copySignIns(ctx, c.Client, s) // first: the end of Fill lets nodes use the engine
		if out.SignInsLeft = errors.Is(err, errNoExport); err != nil && !out.SignInsLeft {
			return fmt.Errorf("copy sign-ins: %w", err)
		}
		out.Records += signIns
		return control.Fill(ctx, s, epoch, entries)
	})
	if err != nil {
		return nil, err
	}
	return out, nil
}

// vacant refuses a target that holds a mesh, before anything is done.
func (c *MigrateConfig) vacant(ctx context.Context, id *identity.Identity) error {
	if !c.Store.IsEtcd() {
		dir := filepath.Join(c.DataDir, node.RaftDir)
		if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
			return fault.New(fault.Conflict,
				"%s exists: this control node already uses the embedded engine, or the state was already copied "+
					"there. If it was copied, restart the node, or move this directory aside to copy it again or to "+
					"cancel", dir)
		}
		return nil
	}
	return c.engine(id, "").run(ctx, func(ctx context.Context, s newStore) error {
		mesh, err := s.Get(ctx, state.PathMesh)
		switch {
		case fault.Is(err, fault.NotFound):
			return nil
		case err != nil:
			return err
		case !c.Cancel:
			return fault.New(fault.Conflict,
				"etcd already holds a mesh under store.prefix: if it is this mesh, the state was already copied, so "+
					"restart the control nodes; otherwise choose another prefix")
		}
		_, last, err := s.List(ctx, state.PathMesh)
		if err != nil {
			return err
		}
		if leader, _ := s.Leader(); leader != "" || !mesh.Revision.Same(last) { // Fill writes it last
			return fault.New(fault.Conflict,
				"control nodes already use this etcd: the migration can no longer be canceled, but you can migrate back")
		}
		_, err = s.Commit(ctx, store.Txn{Guards: []store.Guard{{Key: mesh.Key, Revision: mesh.Revision}},
			Deletes: []string{mesh.Key}})
		return err
	})
}

func (c *MigrateConfig) endWrites(ctx context.Context) (epoch uint64, err error) {
	resp, err := profile.Unary(ctx, c.Client, iapmeshv1.ControlServiceClient.EndWrites,
		&iapmeshv1.EndWritesRequest{Resume: c.Cancel})
	return resp.GetEpoch(), err
}

// engine is the one to which the mesh moves.
func (c *MigrateConfig) engine(id *identity.Identity, address string) engine {
	return engine{dir: migratingDir, config: &c.Config, id: id, node: id.NodeID, address: address,
		logger: c.Logger}
}

func (c *MigrateConfig) fill(
	ctx context.Context, id *identity.Identity, write func(context.Context, newStore) error,
) error {
	addresses, err := c.Addresses()
	if err != nil {
		return err
	}
	if err := c.engine(id, addresses.Mesh).anew(ctx, write); err != nil || c.Store.IsEtcd() {
		return err
	}
	return putInPlace(c.DataDir, migratingDir)
}
