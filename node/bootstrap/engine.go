package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/identity"
)

// fillWithin is the timeout for writing a complete state.
const fillWithin = 10 * time.Minute

// engine is the configured storage engine into which a mesh's initial state is written. No node uses it yet.
type engine struct {
	config        *node.Config
	dir           string // Raft directory within the data directory; default node.RaftDir
	id            *identity.Identity
	node, address string // the only member of an embedded Raft cluster
	logger        *slog.Logger
}

// newStore is a new Raft or etcd store.
type newStore interface {
	store.Store
	store.Records
	Leader() (id, address string)
	AdvanceEpoch(ctx context.Context, epoch uint64) (store.Revision, error)
}

// run starts the engine, calls f, and stops the engine when f returns.
func (e engine) run(ctx context.Context, f func(context.Context, newStore) error) error {
	ctx, cancel := context.WithTimeout(ctx, fillWithin)
	defer cancel()
	if e.config.Store.IsEtcd() {
		c, err := e.config.Store.EtcdConfig(e.node, "")
		if err != nil {
			return err
		}
		c.Logger = e.logger
		return etcdstore.RunAlone(ctx, c, func(ctx context.Context, s *etcdstore.Store) error { return f(ctx, s) })
	}
	e.dir = cmp.Or(e.dir, node.RaftDir)
	c := raftstore.Config{Dir: filepath.Join(e.config.DataDir, e.dir), NodeID: e.node, Seal: e.id.Sealer,
		Logger: e.logger}
	return raftstore.RunAlone(ctx, c, e.address,
		func(ctx context.Context, s *raftstore.Store) error { return f(ctx, s) })
}

// fill writes a complete state into the engine at the given epoch.
func (e engine) fill(ctx context.Context, epoch uint64, entries []store.Entry) error {
	return e.runClean(ctx, func(ctx context.Context, s newStore) error {
		return control.Fill(ctx, s, epoch, entries)
	})
}

// runClean is like run, but first removes any embedded engine data left by an earlier attempt.
func (e engine) runClean(ctx context.Context, f func(context.Context, newStore) error) error {
	if e.dir != "" {
		if err := os.RemoveAll(filepath.Join(e.config.DataDir, e.dir)); err != nil {
			return fault.New(fault.Internal, "create a new engine: %w", err)
		}
	}
	return e.run(ctx, f)
}

// putInPlace moves a complete embedded engine's directory to the location where the node expects it.
func putInPlace(dataDir, dir string) error {
	from, to := filepath.Join(dataDir, dir), filepath.Join(dataDir, node.RaftDir)
	if err := errors.Join(os.Rename(from, to), atomicfile.SyncDir(dataDir)); err != nil {
		return fault.New(fault.Internal, "the new engine is complete in %s, but was not moved to %s: %w", from, to,
			err)
	}
	return nil
}
