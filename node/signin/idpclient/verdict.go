package idpclient

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// A finding by "iapmesh doctor" counts toward a provider's warning, like users' failed sign-ins. The node
// then repeats the checks until the finding is gone.

// verdict is a diagnosis's prediction for the next sign-in at this node.
type verdict struct {
	err       error // why the sign-in will fail; nil if no problem was found
	transient bool  // err may be temporary, so a retry must confirm it
	unknown   bool  // the checks were inconclusive
}

// noteFailure records a finding that breaks all sign-ins. It keeps the first finding, except that a permanent
// finding replaces a transient one.
func (v *verdict) noteFailure(err error, passing bool) {
	if v.err == nil || v.transient && !passing {
		v.err, v.transient = err, passing
	}
}

// inUse reports whether any route accepts sign-ins from the provider.
func inUse(view *state.View, provider string) bool {
	return view.Config != nil && view.Config.Settings != nil &&
		slices.ContainsFunc(view.Config.Routes, func(r *resource.Route) bool { return r.Takes(provider) })
}

// recordDiagnosis records or clears a provider's failure according to the verdict of a doctor run.
func (c *Client) recordDiagnosis(
	ctx context.Context, view *state.View, provider string, hosts []string, v verdict,
) {
	if ctx.Err() != nil || v.unknown || !inUse(view, provider) {
		return
	}

	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	if v.err == nil {
		if f := c.failures.byProvider[provider]; f != nil && f.step == stepDiagnosis {
			delete(c.failures.byProvider, provider)
		}
		return
	}

	f := c.count(view, provider, cause{stepDiagnosis, certain, v.err})
	f.hosts, f.signInHost = hosts, view.Config.Settings.SignInHost
	if !v.transient {
		f.count = max(f.count, failuresToWarn)
	}
}

// diagnoseAgain repeats the diagnosis for a failure that doctor found. tryStep calls it for stepDiagnosis.
func (c *Client) diagnoseAgain(ctx context.Context, view *state.View, f Failure) cause {
	if !inUse(view, f.Provider) {
		return cause{}
	}
	_, v := c.diagnose(ctx, view, view.Config.Providers[f.Provider], f.hosts)
	if v.unknown {
		v.err = f.Err
	}
	return cause{stepDiagnosis, certain, v.err}
}
