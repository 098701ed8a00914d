package idpclient

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// What doctor finds at a provider counts like the failures of users. The node then repeats doctor's checks
// until they no longer find it.

// verdict is what a diagnosis says of the next sign-in at this node.
type verdict struct {
	err     error // why it fails; nil: no reason was found
	passing bool  // err may be over in a moment, so it needs a second try
	unknown bool  // the checks did not get far enough
}

// stops notes a finding by which all sign-ins fail. The first that lasts counts.
func (v *verdict) stops(err error, passing bool) {
	if v.err == nil || v.passing && !passing {
		v.err, v.passing = err, passing
	}
}

// inUse reports whether users of a route sign in with the provider.
func inUse(view *state.View, provider string) bool {
	return view.Config != nil && view.Config.Settings != nil &&
		slices.ContainsFunc(view.Config.Routes, func(r *resource.Route) bool { return r.Takes(provider) })
}

// diagnosed begins or ends the failure of a provider by the verdict of a run of doctor.
func (c *Client) diagnosed(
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
	if !v.passing {
		f.count = max(f.count, failuresToWarn)
	}
}

// diagnoseAgain is tryStep for a failure that doctor has found.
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
