package node

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// catchUpDir holds a temporary copy of the state while Raft's messages do not reach a control node.
const catchUpDir = "catch-up"

// catchUpOnRevocations keeps a control node behind a one-way partition from serving revoked users. Raft
// replicates only over connections that the leader opens, so the node fetches the state as a proxy would
// (docs/decisions/0100-an-unreachable-leader-hands-over.md).
func (a *assembly) catchUpOnRevocations(ctx context.Context) error {
	dir := filepath.Join(a.config.DataDir, catchUpDir)
	_ = os.RemoveAll(dir) // left by a crash; if it stays, it is reused

	for range wait.Ticks(ctx, time.Second) {
		if a.checkReplication() == nil {
			continue
		}

		if err := a.followUntilReplicated(ctx, dir); err != nil {
			a.quiet.Warn("cannot fetch the revocations that Raft does not deliver", "error", err)
		}
		_ = os.RemoveAll(dir)
	}
	return nil
}

func (a *assembly) followUntilReplicated(ctx context.Context, dir string) error {
	copied, err := replica.Open(replica.Config{
		Dir: dir, Seal: a.id.Sealer, MeshID: a.id.MeshID, Dial: a.followAnotherNode,
		Logger: a.quiet, Now: a.env.Now,
	})
	if err != nil {
		return err
	}

	ctx, stop := context.WithCancel(ctx)
	tasks, ctx := errgroup.WithContext(ctx)
	tasks.Go(func() error { return copied.Run(ctx) })
	tasks.Go(func() error { return state.NewSource(copied, a.quiet, a.source.AdoptRevocations).Run(ctx) })

	for range wait.Ticks(ctx, time.Second) {
		if a.checkReplication() == nil {
			break
		}
	}
	stop()
	return tasks.Wait()
}

func (a *assembly) followAnotherNode(ctx context.Context) (iapmeshv1.MeshServiceClient, string, error) {
	client, id, err := a.membership.Follow(ctx)
	if id == a.id.NodeID {
		return a.membership.Follow(ctx) // each call picks the next control node
	}
	return client, id, err
}
