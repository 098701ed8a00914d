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

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MigrateConfig configures the migration of a running mesh to another storage engine. Config is the future
// configuration of a control node on this machine, and specifies the target engine.
type MigrateConfig struct {
	node.Config
	Client *profile.Client // an administrator's client
	Cancel bool            // cancel the migration and keep the current engine
	Logger *slog.Logger
}

// Migrated describes what Migrate copied.
type Migrated struct {
	Records int
	Epoch   uint64 // epoch in which the new engine continues
}

// migratingDir holds a new embedded engine until it is complete.
const migratingDir = node.RaftDir + ".migrating"

// Migrate stops all writes to a mesh's engine and copies its final state to another engine. The control nodes
// continue from that state when they are restarted with the new configuration. Until then, users are served
// from the frozen state. Migrate can safely be repeated.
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
	if err := c.checkTarget(ctx, id); err != nil {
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

	// Copy everything except the record of the control nodes' last log indexes, which applies only to the old
	// engine.
	entries := slices.DeleteFunc(last.Entries, func(e store.Entry) bool { return e.Key == state.PathLogReach })
	out := &Migrated{Records: len(entries), Epoch: epoch}
	err = c.fill(ctx, id, func(ctx context.Context, s newStore) error {
		// Copy the sign-ins first, because nodes can use the engine as soon as Fill has run.
		signIns, err := copySignIns(ctx, c.Client, s)
		if err != nil {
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

// checkTarget returns an error if the target engine already holds a mesh. It runs before the migration
// changes anything. When canceling, it instead deletes the mesh record of a copy in etcd that no node has
// used yet.
func (c *MigrateConfig) checkTarget(ctx context.Context, id *identity.Identity) error {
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
		// Fill writes the mesh record last, so any later revision means that a node has used the copy.
		if leader, _ := s.Leader(); leader != "" || !mesh.Revision.Same(last) {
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

// engine returns the target engine of the migration.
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
	if err := c.engine(id, addresses.Mesh).runClean(ctx, write); err != nil || c.Store.IsEtcd() {
		return err
	}
	return putInPlace(c.DataDir, migratingDir)
}
