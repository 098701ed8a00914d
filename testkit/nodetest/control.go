package nodetest

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TryTransferLeadership transfers leadership to the node with the given ID or name, or to any voter if to is
// empty.
func (m *Mesh) TryTransferLeadership(to string) (resp *iapmeshv1.TransferLeadershipResponse, err error) {
	return try(m, iapmeshv1.ControlServiceClient.TransferLeadership,
		&iapmeshv1.TransferLeadershipRequest{To: to})
}

// OnCommit makes the leader call f after each commit, until stop is called. f receives the committer's
// context and blocks the committer, so it can pause an operation between two commits.
func (m *Mesh) OnCommit(f func(ctx context.Context, leader *Region, t store.Txn)) (stop func()) {
	m.onCommit.Store(&f)
	return func() { m.onCommit.CompareAndSwap(&f, nil) }
}

func (r *Region) afterCommit(ctx context.Context, t store.Txn) {
	if f := r.mesh.onCommit.Load(); f != nil {
		(*f)(ctx, r, t)
	}
}
