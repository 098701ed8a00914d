package control

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// applyResponse returns the response to Apply, without its rollout.
func (a *Applied) applyResponse() *iapmeshv1.ApplyResponse {
	return &iapmeshv1.ApplyResponse{Changes: a.Changes, ManifestDigest: a.Digest[:],
		Warnings: finding.Texts(a.findings), Findings: a.findings, TracksOwners: true}
}

// deleteResponse returns the response to DeleteResource, without its rollout.
func (a *Applied) deleteResponse() *iapmeshv1.DeleteResourceResponse {
	findings := append(sideeffect.Filter(a.findings), a.widenings...)
	return &iapmeshv1.DeleteResourceResponse{Warnings: finding.Texts(findings), Findings: findings,
		Kept: !a.changed()}
}

// complete stores the response in the call's receipt, so that a retry can return it. The stored response
// lacks the findings about identity providers, which are contacted after the commit. If it is too large, the
// specs are dropped first, and then the list of changes.
func (a *applyRun) complete(ctx context.Context, s *keyring.Snapshot) {
	if receipt.From(ctx) == nil {
		return
	}

	full := a.applied
	full.findings = slices.Concat(a.rollback, a.checked.findings, secretWarnings(s, a.set),
		a.controller.webhookWarnings(s, a.set))
	full.widenings = slices.Clone(full.widenings)
	a.editor.adjustFindings(ctx, &full, a.checked.config)

	brief, bare := full, full
	full.Changes, brief.Changes, bare.Changes = nil, nil, nil
	redact := func(spec []byte) []byte { return resource.HidePrivateKeys(headerVisibility(ctx).Hide(spec)) }
	for _, ch := range a.applied.Changes {
		full.Changes = append(full.Changes, &iapmeshv1.ResourceChange{Kind: ch.Kind, Name: ch.Name,
			Action: ch.Action, Before: redact(ch.Before), After: redact(ch.After)})
		brief.Changes = append(brief.Changes,
			&iapmeshv1.ResourceChange{Kind: ch.Kind, Name: ch.Name, Action: ch.Action})
	}

	receipt.Complete(ctx, full.deleteResponse(), full.applyResponse(), brief.applyResponse(),
		bare.applyResponse(), (&Applied{Digest: full.Digest}).applyResponse())
}
