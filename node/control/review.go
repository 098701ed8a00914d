package control

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/checks/expiry"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// review compiles the configuration that results from a request, and collects all warnings that do not
// require contacting other servers. Both Apply and Review call it, so doctor also reports any warning that is
// added here.
func (c *Controller) review(
	ctx context.Context, v *state.View, now time.Time, r request,
) (*checkedChange, error) {
	out, err := c.compile(ctx, v, now, r)
	if err != nil {
		return nil, err
	}
	lostBlocks, err := c.ids.LostBlocks(ctx, v, out.config)
	if err != nil {
		return nil, err
	}

	out.findings = slices.Concat(out.findings, lostBlocks, blockWarnings(v, out.config, out.changes, now),
		renameWarnings(v, out.changes), c.ids.OfChange(ctx, v, out.config, now),
		regionWarnings(v, out.config, out.changes),
		entranceWarnings(v, out.config), loopWarnings(v, out.config, out.changes),
		signInLoopWarnings(v, out.config, out.changes, now),
		expiry.OfChanges(out.config, out.changes, now), out.widenings)
	out.findings = hideBlockedUsers(ctx, out.findings)
	return out, nil
}

// Review returns the findings that Apply would give if the resources in v were applied again, and the checks
// that it had to skip. It works without a leader. It does not contact identity providers, because doctor does
// that from each region.
func (c *Controller) Review(ctx context.Context, v *state.View) (findings, unchecked finding.List) {
	docs := map[resource.Ref]resource.Document{}
	for _, d := range v.Config.Documents() {
		docs[d.Ref()] = d
	}
	known, unchecked := c.usersFor(ctx, docs)
	checked, err := c.review(ctx, v, c.Now(), request{old: docs, set: docs, known: known, again: true})
	if err != nil && ctx.Err() != nil {
		return nil, append(unchecked, finding.New(diag.FindingNotChecked, err.Error()))
	}
	if err != nil {
		return finding.List{finding.New(diag.FindingInvalidResource, err.Error())}, unchecked
	}
	answers, skipped := c.checkDocuments(ctx, checked.config, docs, func(ref resource.Ref) bool {
		return ref.Kind != "IdentityProvider"
	})
	return slices.Concat(checked.findings, answers), append(unchecked, skipped...)
}
