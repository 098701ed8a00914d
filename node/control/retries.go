package control

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
)

// serveOnce runs the handler of an authorized call, unless an earlier attempt with the same request ID has
// completed the call. See docs/decisions/0127-a-retry-finds-its-receipt.md.
func (c *Controller) serveOnce(
	ctx context.Context, method string, req any, handler grpc.UnaryHandler,
) (any, error) {
	ids := metadata.ValueFromIncomingContext(ctx, rpc.RequestIDHeader)
	if row, _ := rpctable.Of(method); len(ids) == 0 || !row.Mutates || row.AnsweredBy != rpctable.Leader {
		return handler(ctx, req)
	}

	by := txn.Actor(ctx)
	message, _ := req.(proto.Message)
	call, err := receipt.New(receipt.Request{ID: ids[0], Caller: by.Subject + " " + by.SessionID,
		Method: method, Message: message})
	if err != nil {
		return nil, err
	}
	call.Act = c.commitReceipt
	ctx = receipt.WithCall(ctx, call)

	attempt := func() (any, error) {
		if resp, at, done := call.Response(); done {
			return c.withRollout(resp, at), nil
		}
		return handler(ctx, req)
	}

	c.loadReceipt(ctx, call)
	resp, err := attempt()
	// The error may be caused by an earlier attempt that has just committed, or by a commit whose outcome was
	// unknown.
	if err != nil && c.loadReceipt(ctx, call) {
		resp, err = attempt()
	}

	if err != nil {
		changed := rpc.Unchanged
		if call.Changed() {
			changed = rpc.MaybeChanged
		}
		_ = grpc.SetTrailer(ctx, metadata.Pairs(rpc.ChangedTrailer, changed)) // cannot fail inside an RPC
	}
	return resp, err
}

// loadReceipt reports whether it has found a receipt that this attempt has not seen before. A failure is
// harmless, because each commit checks for the receipt again.
func (c *Controller) loadReceipt(ctx context.Context, call *receipt.Call) bool {
	if c.CatchUp(ctx) != nil {
		return false
	}

	found, err := call.Load(ctx, c.Store)
	return found && err == nil
}

func (c *Controller) commitReceipt(ctx context.Context, stage func()) error {
	_, err := c.ActConcurrently(ctx, "store a receipt", func(t *txn.Tx) error {
		t.Upkeep(action.Step)
		t.Certain = true
		stage()
		return nil
	})
	return err
}

// withRollout sets the rollout of a stored response, if its type has one.
func (c *Controller) withRollout(resp proto.Message, at store.Revision) proto.Message {
	m := resp.ProtoReflect()
	if field := m.Descriptor().Fields().ByName("rollout"); field != nil {
		m.Set(field, protoreflect.ValueOfMessage(c.Rollout(at).ProtoReflect()))
	}
	return resp
}

// expireReceipts returns a leader task that deletes the receipts that are too old to be needed by a retry.
func (c *Controller) expireReceipts() func(context.Context, *state.View) error {
	var expiry receipt.Expiry
	return func(ctx context.Context, _ *state.View) error {
		receipts, at, err := c.Store.List(ctx, state.PrefixReceipt)
		if err != nil {
			return err
		}

		term, _ := c.Leading()
		for keys := range slices.Chunk(expiry.Due(receipts, at, term, c.Clock.Confirmed()), txn.FullBatch) {
			if _, err := c.ActConcurrently(ctx, "delete receipts", func(t *txn.Tx) error {
				t.Upkeep(action.Expiry)
				for _, key := range keys {
					t.Delete(key)
				}
				return nil
			}); err != nil {
				return err
			}
		}
		return nil
	}
}
