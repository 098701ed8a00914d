package control

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/config/changelog"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// compareWithHistory adds findings if the change reverts earlier edits or takes over another writer's
// resources. It does nothing if the storage engine cannot read the history.
func (c *checkedChange) compareWithHistory(ctx context.Context, s store.Reader, r request) error {
	history, ok := s.(changelog.Store)
	if !ok {
		return nil
	}

	p := r.proposal
	p.Changes = c.changes
	compared, err := changelog.Compare(ctx, history, p)
	if err != nil {
		return err
	}

	handovers, err := changelog.Handovers(ctx, history, p, r.old)
	if err != nil {
		return err
	}

	c.findings, c.reapplied = slices.Concat(compared.Reverts, handovers, c.findings), compared.Reapplied
	c.deliberate = compared.Deliberate
	return nil
}

// forHistory returns the parts of a request that are stored in the history with the replaced manifest.
func (c *checkedChange) forHistory(req *iapmeshv1.ApplyRequest) *iapmeshv1.ApplyRequest {
	return &iapmeshv1.ApplyRequest{Reason: req.Reason, Exports: req.Exports, Via: changelog.Via(req),
		Resources: c.reapplied}
}

// resourceWriters looks up in the history who has written the resources. It returns nil if the storage engine
// cannot read the history.
func resourceWriters(ctx context.Context, s store.Reader) (*iapmeshv1.ResourceWriters, error) {
	history, ok := s.(changelog.Store)
	if !ok {
		return nil, nil
	}
	return changelog.Writers(ctx, history, txn.Caller(ctx))
}
