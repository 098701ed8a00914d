package control

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// compareWithHistory adds findings if the change reverts earlier edits or takes over another writer's
// resources.
func (c *checkedChange) compareWithHistory(ctx context.Context, history changelog.Store, r request) error {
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
