package control

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// EndWrites makes this storage engine read-only, so that another engine can take over its state in the
// returned epoch. If req.Resume is set, it re-enables writes instead, which is safe only if no other engine
// has taken over. The call is idempotent.
func (c *Controller) EndWrites(
	ctx context.Context, req *iapmeshv1.EndWritesRequest,
) (*iapmeshv1.EndWritesResponse, error) {
	epoch := uint64(0)
	_, err := c.Act(ctx, "end writes", func(t *txn.Tx) error {
		t.Moves = true
		m, err := t.Mesh()
		if err != nil {
			return err
		}

		now := t.View.Revision.Epoch
		act, until := action.EndWrites, now+1
		epoch = max(until, m.EngineEpoch)
		if req.Resume {
			act, until, epoch = action.ResumeWrites, now, 0
		}

		if req.Resume == (now < m.EngineEpoch) {
			m.EngineEpoch = until
			t.Put(state.PutMesh(m))
			t.Record(act, txn.Caller(ctx),
				map[string]string{"resume": txn.YesNo(req.Resume), "epoch": strconv.FormatUint(epoch, 10)})
			receipt.Complete(ctx, &iapmeshv1.EndWritesResponse{Epoch: epoch})
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.EndWritesResponse{Epoch: epoch}, nil
}

// signInRecords exports the leader's sign-in records. signins.SignIns implements it.
type signInRecords interface {
	Export(context.Context) (iter.Seq2[store.Entry, error], error)
}

// SignInExport serves MigrationService.
type SignInExport struct {
	iapmeshv1.UnimplementedMigrationServiceServer
	Controller *Controller
	Of         signInRecords
}

// ExportSignIns implements MigrationService.
func (e SignInExport) ExportSignIns(
	_ *iapmeshv1.ExportSignInsRequest, stream iapmeshv1.MigrationService_ExportSignInsServer,
) error {
	ctx := stream.Context()
	if err := e.Controller.CatchUp(ctx); err != nil {
		return err
	}

	records, err := e.Of.Export(ctx)
	if err != nil {
		return err
	}

	if _, err := e.Controller.Act(ctx, "export sign-ins", func(t *txn.Tx) error {
		t.Record(action.ExportSignIns, txn.Caller(ctx), nil)
		return nil
	}); err != nil {
		return err
	}

	send := func(part *iapmeshv1.SnapshotEntries) error {
		return stream.Send(&iapmeshv1.ExportSignInsResponse{Entries: part})
	}

	var batch []store.Entry
	for record, err := range records {
		if err != nil {
			return err
		}
		if batch = append(batch, store.Entry{Key: record.Key, Value: record.Value}); len(batch) == exportBatch {
			if err := state.SendEntries(batch, send); err != nil {
				return err
			}
			batch = nil
		}
	}
	return state.SendEntries(batch, send)
}

// exportBatch is the number of sign-in records buffered in memory during an export.
const exportBatch = 900

// newEngine is a storage engine that no node uses yet.
type newEngine interface {
	store.Store
	restore.Epochs
}

// Fill writes a complete state into a storage engine that contains no mesh, and verifies it. The mesh record
// is written last. No node uses an engine without that record, so an interrupted call can safely be retried.
func Fill(ctx context.Context, s newEngine, epoch uint64, entries []store.Entry) error {
	have, at, err := readWithoutMesh(ctx, s)
	if err != nil {
		return err
	}

	if at.Epoch < epoch {
		if at, err = s.AdvanceEpoch(ctx, epoch); err != nil {
			return fmt.Errorf("begin epoch %d: %w", epoch, err)
		}
		if err := s.Wait(ctx, at); err != nil {
			return err
		}
	}
	if at.Epoch != epoch {
		return fault.New(fault.Conflict,
			"the engine is already in epoch %d, past %d: a mesh has used it before", at.Epoch, epoch)
	}

	entries = changelog.KeepRevision(entries)
	isMesh := func(e store.Entry) bool { return e.Key == state.PathMesh }
	i := slices.IndexFunc(entries, isMesh)
	if i < 0 {
		return fault.New(fault.Invalid, "the state has no mesh ID")
	}
	mesh, rest := entries[i], slices.DeleteFunc(slices.Clone(entries), isMesh)

	empty := []store.Guard{{Key: state.PathMesh}}
	for batch := range slices.Chunk(staleKeys(have, rest), store.MaxOps) {
		if _, err := s.Commit(ctx, store.Txn{Guards: empty, Deletes: batch}); err != nil {
			return fmt.Errorf("clean up after an earlier attempt: %w", err)
		}
	}

	for todo := rest; len(todo) > 0; {
		batch := txn.FirstBatch(todo)
		if _, err := s.Commit(ctx, store.Txn{Guards: empty, Puts: batch}); err != nil {
			return fmt.Errorf("write the state: %w", err)
		}
		todo = todo[len(batch):]
	}

	if have, _, err = readWithoutMesh(ctx, s); err != nil {
		return err
	}
	same := func(a, b store.Entry) bool { return a.Key == b.Key && bytes.Equal(a.Value, b.Value) }
	if !slices.EqualFunc(have, rest, same) {
		return fault.New(fault.Internal,
			"the new engine's %d records do not match the old engine's %d: run the "+
				"migration again", len(have), len(rest))
	}

	_, err = s.Commit(ctx, store.Txn{Guards: empty, Puts: []store.Entry{mesh}})
	return err
}

// useAnotherPrefix is the advice shown when a store already contains a mesh. This can happen only with etcd,
// because commands that create a mesh require an empty data directory.
const useAnotherPrefix = "set store.prefix to an unused prefix, such as /iapmesh-2/, and grant the etcd " +
	"user access to it. Keep the existing keys, because running nodes may need them"

// readWithoutMesh returns all entries in a storage engine. It returns Conflict if the engine already contains
// a mesh.
func readWithoutMesh(ctx context.Context, s store.Store) ([]store.Entry, store.Revision, error) {
	at, err := s.Sync(ctx)
	if err == nil {
		err = s.Wait(ctx, at)
	}
	if err != nil {
		return nil, at, err
	}
	have, at, err := s.List(ctx, "")
	if slices.ContainsFunc(have, func(e store.Entry) bool { return e.Key == state.PathMesh }) {
		return nil, at, fault.New(fault.Conflict, "the engine already holds a mesh: %s", useAnotherPrefix)
	}
	return have, at, err
}

func staleKeys(have, wanted []store.Entry) []string {
	keep := map[string]bool{}
	for _, e := range wanted {
		keep[e.Key] = true
	}
	var out []string
	for _, e := range have {
		if !keep[e.Key] {
			out = append(out, e.Key)
		}
	}
	return out
}
