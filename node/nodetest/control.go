package nodetest

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TryTransferLeadership transfers leadership to a node, by id or name; to any that votes if that is empty.
func (m *Mesh) TryTransferLeadership(to string) (resp *iapmeshv1.TransferLeadershipResponse, err error) {
	return try(m, iapmeshv1.ControlServiceClient.TransferLeadership,
		&iapmeshv1.TransferLeadershipRequest{To: to})
}

// OnCommit has the leader call f after each commit, until stop is called. The committer, whose context f
// gets, waits until f returns, so f can hold an operation between two of its commits.
func (m *Mesh) OnCommit(f func(ctx context.Context, leader *Region, t store.Txn)) (stop func()) {
	m.onCommit.Store(&f)
	return func() { m.onCommit.CompareAndSwap(&f, nil) }
}

func (r *Region) afterCommit(ctx context.Context, t store.Txn) {
	if f := r.mesh.onCommit.Load(); f != nil {
		(*f)(ctx, r, t)
	}
}
