package node

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/offline"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// commitCutoff replicates that a sign-in has ended or changed.
func (a *assembly) commitCutoff(ctx context.Context, c offline.Cutoff) error {
	_, err := a.control.ActConcurrently(ctx, "record the end or change of a sign-in", func(t *txn.Tx) error {
		t.Upkeep(action.OfSignIns)
		if _, err := t.Get(state.PrefixSignInCutoff + c.Shard()); err != nil { // guards the shard
			return err
		}

		t.Put(state.PutSignInCutoffs(c.AddTo(t.View.SignInCutoffs(c.Shard()), a.clock.Confirmed())))
		return nil
	})
	return err
}

// renewUndelivered asks the leader about a sign-in that may still be in another proxy's outbox.
func (a *assembly) renewUndelivered(
	ctx context.Context, req *iapmeshv1.RenewSessionRequest,
) (*iapmeshv1.RenewSessionResponse, error) {
	return a.link.Mesh("renew a session").RenewSession(ctx, req)
}
