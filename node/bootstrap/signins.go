package bootstrap

import (
	"context"
	"errors"
	"io"
	"slices"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// copySignIns copies the sign-in records, which are stored separately from the replicated state, from the
// leader to an engine that no node uses yet. It returns the number of records copied.
func copySignIns(ctx context.Context, from *profile.Client, to newStore) (copied int, err error) {
	leading, stop := context.WithCancel(ctx)
	defer stop()
	err = fault.New(fault.Unavailable, "this command could not become the leader of the new engine")
	// Only a leader can write records. RunAsLeader's error is ignored, because it only reports that its context
	// was canceled.
	_ = to.RunAsLeader(leading, func(ctx context.Context, term store.Term) error {
		defer stop()
		c := &signInCopy{to: to, term: term}
		err = from.Call(ctx, c.attempt)
		copied = c.count
		return nil
	})
	return copied, err
}

type signInCopy struct {
	to    newStore
	term  store.Term
	count int
}

// attempt copies all records, and verifies that the engine holds exactly those records.
func (c *signInCopy) attempt(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
	ctx, cancel := context.WithCancel(ctx) // closes the stream on return
	defer cancel()
	if err := c.clear(ctx); err != nil {
		return err
	}

	stream, err := iapmeshv1.NewMigrationServiceClient(conn).ExportSignIns(ctx,
		&iapmeshv1.ExportSignInsRequest{}, o...)
	if err != nil {
		return err
	}

	sent := snapshotfile.NewSum()
	for {
		part, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}

		var todo []store.Entry
		for _, e := range part.GetEntries().GetEntries() {
			todo = append(todo, store.Entry{Key: e.GetKey(), Value: e.GetValue()})
			sent.Add(todo[len(todo)-1])
		}
		for len(todo) > 0 {
			batch := txn.FirstBatch(todo)
			if err := c.to.WriteRecords(ctx, store.Txn{Term: c.term, Puts: batch}); err != nil {
				return err
			}
			todo = todo[len(batch):]
		}
	}

	stored := snapshotfile.NewSum()
	c.count = 0
	for e, err := range c.to.Records(ctx) {
		if err != nil {
			return err
		}
		stored.Add(store.Entry{Key: e.Key, Value: e.Value})
		c.count++
	}
	if stored.Digest() != sent.Digest() {
		return fault.New(fault.Internal, "the new engine's %d records do not match the old engine's %d: run the "+
			"migration again", stored.Count(), sent.Count())
	}
	return nil
}

// clear deletes the records copied by an earlier attempt, because some of those sign-ins may have ended
// since.
func (c *signInCopy) clear(ctx context.Context) error {
	var keys []string
	for e, err := range c.to.Records(ctx) {
		if err != nil {
			return err
		}
		keys = append(keys, e.Key)
	}
	for batch := range slices.Chunk(keys, store.MaxOps) {
		if err := c.to.WriteRecords(ctx, store.Txn{Term: c.term, Deletes: batch}); err != nil {
			return err
		}
	}
	return nil
}
