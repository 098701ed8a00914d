package idpclient

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	outageProbeTimeout = 3 * time.Second // matches the leader's timeout for checking a sign-in
	outageProbeLife    = 5 * time.Second // how long a probe's result is reused
)

// outageProbe is the result of a provider's last probe. Callers hold mu while probing, so that concurrent
// callers share one probe.
type outageProbe struct {
	mu   sync.Mutex
	at   time.Time
	down bool
}

// IsDown reports whether an OAuth provider is failing in a way that would break every sign-in, as seen from
// this node. Unless it has a recent result, it probes the provider, without involving any user's account.
func (c *Client) IsDown(ctx context.Context, view *state.View, provider string) bool {
	spec := view.Config.Providers[provider]
	if spec == nil || spec.UsesSAML() || view.Config.Settings == nil {
		return false
	}

	stored, _ := c.outageProbes.LoadOrStore(provider, new(outageProbe))
	last := stored.(*outageProbe)
	last.mu.Lock()
	defer last.mu.Unlock()

	if last.at.IsZero() || clock.Elapsed(last.at, c.now()).Abs() >= outageProbeLife {
		// A caller that disconnects must not make the provider look down.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), outageProbeTimeout+c.Patience())
		defer cancel()

		last.down = c.probeOutage(ctx, view, spec)
		last.at = c.now()
	}
	return last.down
}

// probeOutage sends an invalid code to the token endpoint, because a CDN may keep serving the discovery
// document during an outage. A refusal shows that the provider is up. So does a rate limit, which any visitor
// could provoke.
func (c *Client) probeOutage(ctx context.Context, view *state.View, spec *resource.IdentityProvider) bool {
	p, err := c.Provider(ctx, spec)
	if err != nil {
		return true
	}

	secret, err := c.secretOf(view, p)
	if err != nil {
		return discoveryFails(ctx, spec)
	}

	callback := "https://" + view.Config.Settings.SignInHost + PathCallback
	_, err = p.tokens(ctx, secret, p.invalidGrants(callback)[0])
	response, answered := errors.AsType[*tokenError](err)
	switch {
	case !answered:
		return errors.Is(err, signins.ErrNoAnswer)
	case response.status == http.StatusInternalServerError: // some providers return 500 for an invalid code
		return discoveryFails(ctx, spec)
	}
	return response.status >= http.StatusBadGateway
}

func discoveryFails(ctx context.Context, spec *resource.IdentityProvider) bool {
	return CanAsk(spec) && AskDiscovery(ctx, spec) != nil
}
