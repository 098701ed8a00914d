package rollout

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// WarningSource returns current warnings. The leader calls it for every status request, possibly
// concurrently, and does not modify the result.
type WarningSource func(context.Context, *state.View) []*iapmeshv1.Warning

// WithView converts a function that needs only the view to a WarningSource.
func WithView(source func(*state.View) []*iapmeshv1.Warning) WarningSource {
	return func(_ context.Context, v *state.View) []*iapmeshv1.Warning { return source(v) }
}

// WithoutView converts a function without arguments to a WarningSource.
func WithoutView(source func() []*iapmeshv1.Warning) WarningSource {
	return func(context.Context, *state.View) []*iapmeshv1.Warning { return source() }
}

// AddWarningSources registers warning sources from other components. Call it before the node serves requests.
func (t *Tracker) AddWarningSources(sources ...WarningSource) {
	t.sources = append(t.sources, sources...)
}

// builtInSources lists the sources that need only the state and the nodes' reports.
func (t *Tracker) builtInSources() []WarningSource {
	return []WarningSource{
		// The control plane and its credentials.
		t.stateWarnings, WithView(t.expiryWarnings), WithView(t.recoveredOwnerWarnings), WithView(t.sshWarnings),
		// Nodes.
		WithView(t.nodeWarnings), WithView(t.problemWarnings), WithView(t.unknownWarnings),
		WithView(t.gossipWarnings), WithView(t.duplicateAddressWarnings), WithView(t.removedProxyWarnings),
		WithView(t.dialOutWarnings), WithView(t.lateReturns),
		WithView(t.returnedNodes), WithView(t.reportedWarnings), WithView(t.unrecognizedWarnings),
		// The audit log.
		WithView(aggregatorWarnings), WithView(t.auditWarnings), WithView(t.copyWarnings),
		WithView(t.bucketWarnings), WithView(t.exportWarnings), WithView(t.roleWarnings),
		WithoutView(t.spoolWarnings),
		// Routes and their users.
		WithView(t.routeWarnings), WithView(t.rules.warnings), WithView(t.upstreamWarnings),
		WithView(t.certificateWarnings), WithView(t.userWarnings),
	}
}

// Warnings returns the warnings from all sources, most serious first. Every warning has a code. Warnings
// about nodes and regions that are down are added by Status.
func (t *Tracker) Warnings(ctx context.Context, v *state.View) (out []*iapmeshv1.Warning) {
	for _, source := range append(t.builtInSources(), t.sources...) {
		for _, w := range source(ctx, v) {
			out = append(out, warn.Complete(proto.CloneOf(w)))
		}
	}

	health.Sort(out)
	return out
}
