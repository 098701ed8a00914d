package doctor

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource/notice"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const wholeConfiguration = "the configuration"

// review returns the warnings that apply would show, as findings. For a large configuration, it may time out.
func (r *round) review(ctx context.Context) []*iapmeshv1.Check {
	if r.Review == nil {
		return nil
	}
	done := make(chan []*iapmeshv1.Check, 1)
	go func() { done <- r.repeatApply(ctx) }()
	select {
	case checks := <-done:
		return checks
	case <-ctx.Done():
		return []*iapmeshv1.Check{notReviewed("timed out")}
	}
}

func notReviewed(why string) *iapmeshv1.Check {
	return health.AreaWarnings.NotChecked(health.About(diag.CheckConfiguration, wholeConfiguration), why,
		"run iapmesh diff with your files")
}

func (r *round) repeatApply(ctx context.Context) (out []*iapmeshv1.Check) {
	findings, unchecked := r.Review(ctx, r.view)
	for _, why := range unchecked {
		out = append(out, notReviewed(why.Text))
	}

	labels := map[string]string{}
	for _, d := range r.view.Config.Documents() {
		labels[diag.Resource(d.Ref().Kind).Ref(d.Ref().Name)] = d.Ref().String()
	}
	for _, f := range findings {
		label := wholeConfiguration
		if len(f.Objects) > 0 && labels[f.Objects[0]] != "" {
			label = labels[f.Objects[0]]
		}
		c := health.AreaWarnings.Finding(health.About(f.Code, label, f.Objects...), f.Text,
			"fix the reported problem; iapmesh apply shows the same warning")
		c.Incomplete = f.Incomplete
		out = append(out, c)
	}

	// Only the administrator knows whether these are intended, so they are not findings.
	for _, n := range notice.All(ctx, r.view.Config, r.view.Keyring, r.Now()) {
		topic := health.About(diag.FindingNotice, n.Resource.String(),
			diag.Resource(n.Resource.Kind).Ref(n.Resource.Name))
		out = append(out, health.AreaWarnings.NotChecked(topic, n.Cause, "if this is not intended, "+n.Remedy))
	}

	if ctx.Err() != nil {
		return []*iapmeshv1.Check{notReviewed("timed out")}
	}
	if len(out) == 0 {
		out = append(out, health.AreaWarnings.OK(health.About(diag.CheckConfiguration, wholeConfiguration),
			"iapmesh apply reports no warnings"))
	}
	return out
}
