package node

import (
	"context"
	"fmt"
	"io"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/release/migrate"
	"github.com/iapmesh/iapmesh/node/internal/optional"
	"github.com/iapmesh/iapmesh/node/state"
)

// checkMigration ends the start of a node whose state is of 0.1 and cannot be migrated. It comes before
// whatever writes to the data directory.
func (a *assembly) checkMigration(ctx context.Context) error {
	if a.etcd != nil { // 0.1 could not use etcd
		return nil
	}
	pending, err := migrate.Pending(ctx, a.engine)
	if err != nil && !fault.Is(err, fault.Unavailable) { // Unavailable: a node that has just joined has no copy
		return err
	}
	if pending {
		if _, _, err := a.watcher().Read(ctx); err != nil {
			if engine, ok := a.engine.(io.Closer); ok {
				_ = engine.Close() // it was only read
			}
			return fmt.Errorf("%w\nNothing was changed. Start all nodes with 0.1, correct this, wait until every "+
				"node has the change, and upgrade again", err)
		}
		a.logger.Info("the state is of iapmesh 0.1: the leader will migrate it")
	}
	if pending && a.raft != nil {
		a.base = append(a.base, part{"migration", a.snapshotAfterMigration})
	}
	return migrate.StatusFile(a.config.DataDir)
}

// watcher is the state that views are made of.
func (a *assembly) watcher() migrate.Watcher {
	return migrate.Watcher{Reader: a.engine, Member: a.member, Logger: a.quiet}
}

// migratingStore is the engine as the leader uses it.
func (a *assembly) migratingStore() store.Store {
	if a.raft == nil {
		return a.store
	}
	migrating := migrate.Store{Store: a.store, Member: a.member,
		Migrated: func(ctx context.Context, at store.Revision, notes []string) error {
			for _, note := range notes {
				a.logger.Warn("the migration has changed the configuration", "change", note)
			}
			a.control.Note(ctx, action.MigrateState, "leader",
				map[string]string{"from": "0.1", "revision": at.String()})
			_, err := a.source.WaitRevision(ctx, at)
			return err
		}}

	return struct {
		store.Store
		optional.BackwardLister
	}{migrating, a.store}
}

// snapshotAfterMigration writes a Raft snapshot, which 0.1 cannot read. Otherwise 0.1 would start on the
// migrated state, find no recipient groups, and replace secrets.
func (a *assembly) snapshotAfterMigration(ctx context.Context) error {
	_, err := a.source.Wait(ctx, func(*state.View) bool {
		pending, err := migrate.Pending(ctx, a.engine)
		return err == nil && !pending
	})
	if err == nil {
		err = a.raft.WriteSnapshot(ctx)
	}
	if err != nil && ctx.Err() == nil {
		a.logger.Warn("cannot write a Raft snapshot after the migration", "error", err)
	}
	<-ctx.Done()
	return nil
}
