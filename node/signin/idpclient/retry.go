package idpclient

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/node/state"
)

// retryAfter is the interval at which a node retries a failing provider. One failed sign-in followed by one
// failed retry raises a warning.
const retryAfter = 30 * time.Second

// step is the part of a sign-in that has failed.
type step int

const (
	stepDiscovery step = iota
	stepToken          // the token endpoint does not respond
	stepClient         // the token endpoint rejects the client's credentials
	stepKeys           // the keys that verify ID tokens cannot be fetched
	stepUser           // a step that cannot be retried without a user
	stepDiagnosis      // a failure found by "iapmesh doctor"
)

// Retry repeats the failed sign-in steps that are due for a retry, so that warnings are raised and cleared
// without waiting for more sign-ins. It involves no user's account.
func (c *Client) Retry(ctx context.Context, view *state.View) {
	if view.Config.Settings == nil { // sign-in is not configured
		return
	}
	var trying sync.WaitGroup
	defer trying.Wait()
	for _, f := range c.dueFailures(view) {
		trying.Go(func() { c.retry(ctx, view, f) })
	}
}

func (c *Client) dueFailures(view *state.View) (out []Failure) {
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	for _, f := range c.failures.byProvider {
		now := c.now()
		f.followSecret(view, now)
		if f.applies(view, now) && f.conclusive() && f.step != stepUser && now.Sub(f.last).Abs() >= retryAfter {
			out = append(out, *f)
		}
	}
	return out
}

func (c *Client) retry(ctx context.Context, view *state.View, f Failure) {
	why := c.tryStep(ctx, view, f)
	if ctx.Err() != nil {
		return
	}
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	switch present := c.failures.byProvider[f.Provider]; {
	case present == nil || present.count != f.count: // a sign-in has changed the entry in the meantime
	case why.err != nil:
		present.count = max(present.count+1, failuresToWarn)
		present.Err, present.step, present.last = why.err, why.step, c.now()
		present.evidence |= why.shows
	case why.step == stepUser:
		present.step = stepUser
	default:
		delete(c.failures.byProvider, f.Provider)
	}
}

// tryStep repeats a failed step. The returned cause has no error if the step works. If the result is
// inconclusive, the cause has no error and its step is stepUser.
func (c *Client) tryStep(ctx context.Context, view *state.View, f Failure) cause {
	if f.step == stepDiagnosis {
		return c.diagnoseAgain(ctx, view, f)
	}
	p, err := c.Provider(ctx, view.Config.Providers[f.Provider])
	switch {
	case err != nil:
		return cause{f.step, undiscovered, err}
	case f.step == stepDiscovery:
		return cause{}
	case f.step != stepKeys:
		return c.tryTokenEndpoint(ctx, view, p, f.step)
	}
	if err := p.Keys.Fetch(ctx); err != nil {
		return cause{stepKeys, certain, fmt.Errorf("its ID tokens cannot be verified: its keys: %w", err)}
	}
	return cause{}
}

// tryTokenEndpoint probes the token endpoint with an invalid code, as doctor does.
func (c *Client) tryTokenEndpoint(ctx context.Context, view *state.View, p *Provider, failed step) cause {
	secret, err := c.secretOf(view, p)
	if err != nil {
		return cause{stepToken, certain, err}
	}

	redirectURI := "https://" + view.Config.Settings.SignInHost + PathCallback
	for _, g := range p.invalidGrants(redirectURI) {
		_, err := p.tokens(ctx, secret, g)
		switch e, answered := errors.AsType[*tokenError](err); {
		case notByVisitor(err):
			return cause{stepOf(err), certain, p.warningOf(err)}
		case failed == stepToken, secret == "":
			return cause{}
		case answered && e.refuses() && e.status != http.StatusUnauthorized &&
			(&diagnosis{Client: c, p: p}).checksClientFirst(ctx, g):
			return cause{}
		}
	}
	return cause{step: stepUser}
}

// stepOf returns the step to which a token endpoint error belongs.
func stepOf(err error) step {
	if e, answered := errors.AsType[*tokenError](err); answered && e.wrongClient() {
		return stepClient
	}
	return stepToken
}

// invalidGrants returns dummy grants for testing the client's credentials without a user. Besides a code,
// they include a refresh token, because some providers reject an invalid code before they authenticate the
// client, but check a refresh token only afterwards.
func (p *Provider) invalidGrants(redirectURI string) []grant {
	grants := []grant{{"check", redirectURI, oauth2.GenerateVerifier()}}
	if p.doc != nil && slices.Contains(p.doc.Grants, "refresh_token") {
		grants = append(grants, grant{value: "check"})
	}
	return grants
}
