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

// retryAfter is the time between two attempts of a node at a provider with which sign-ins fail. One
// failed sign-in and one such attempt make a warning.
const retryAfter = 30 * time.Second

// step is the part of a sign-in that has failed.
type step int

const (
	stepDiscovery step = iota
	stepToken          // the token endpoint does not answer
	stepClient         // it refuses the client's credentials
	stepKeys           // those that verify ID tokens
	stepUser           // it cannot be tried without a user
	stepDiagnosis      // doctor has found it
)

// Retry repeats, without a user, the steps at which sign-ins have failed, if that is due. So a warning begins
// and ends without further sign-ins. No user's account is involved.
func (c *Client) Retry(ctx context.Context, view *state.View) {
	if view.Config.Settings == nil { // nobody signs in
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
		if f.holds(view, now) && f.conclusive() && f.step != stepUser && now.Sub(f.last).Abs() >= retryAfter {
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
	case present == nil || present.count != f.count: // a user has tried meanwhile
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

// tryStep returns no error if the step works, or, with stepUser, if that is not known.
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

// tryTokenEndpoint sends a code that no provider has issued, as doctor does.
func (c *Client) tryTokenEndpoint(ctx context.Context, view *state.View, p *Provider, failed step) cause {
	secret, err := c.secretOf(view, p)
	if err != nil {
		return cause{stepToken, certain, err}
	}
	back := "https://" + view.Config.Settings.SignInHost + PathCallback
	for _, g := range p.invalidGrants(back) {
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

// stepOf is the step at which a call of the token endpoint has failed.
func stepOf(err error) step {
	if e, answered := errors.AsType[*tokenError](err); answered && e.wrongClient() {
		return stepClient
	}
	return stepToken
}

// invalidGrants are for trying the client's credentials without a user. Some providers look at a code before
// the client, but not at a refresh token.
func (p *Provider) invalidGrants(back string) []grant {
	grants := []grant{{"check", back, oauth2.GenerateVerifier()}}
	if p.doc != nil && slices.Contains(p.doc.Grants, "refresh_token") {
		grants = append(grants, grant{value: "check"})
	}
	return grants
}
