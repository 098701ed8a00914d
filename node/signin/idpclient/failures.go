package idpclient

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

// Anyone can start a sign-in and return with a wrong code, an error or a forged SAML response. A failure
// therefore counts toward a warning only if it cannot happen with a healthy provider and a correct
// configuration.

const (
	failuresToWarn = 3         // consecutive failures
	forgetFailures = time.Hour // how long after the last failure a provider's failures are forgotten
)

// evidence is a bit set that describes what a provider's failures prove.
type evidence int

const (
	// basicRefused and postRefused mean that the provider rejected the client's credentials with
	// client_secret_basic or client_secret_post, respectively, and then rejected the code when the node retried
	// with the other method. Either alone is inconclusive: if the client supports only the other method, a
	// visitor can cause it with a wrong code until the node has learned the right method.
	basicRefused evidence = 1 << iota
	postRefused
	undiscovered

	certain = basicRefused | postRefused
)

// cause describes a single failure.
type cause struct {
	step  step
	shows evidence
	err   error
}

// Failure describes a provider whose sign-ins keep failing.
type Failure struct {
	Provider string
	Since    time.Time
	Err      error // the most recent error

	count      int
	step       step // the step that failed most recently
	last       time.Time
	evidence   evidence // accumulated over all failures
	digest     string   // SpecDigest of the provider's configuration
	ciphertext []byte   // the provider's encrypted client secret

	// hosts and signInHost are set for stepDiagnosis. They hold the hosts that doctor tried, and the sign-in
	// host setting from which they were derived.
	hosts      []string
	signInHost string
}

// applies reports whether the failures are recent and the provider's configuration in view is unchanged, so
// that they still predict the next sign-in.
func (f *Failure) applies(view *state.View, now time.Time) bool {
	spec, settings := view.Config.Providers[f.Provider], view.Config.Settings
	if f.step == stepDiagnosis && (settings == nil || settings.SignInHost != f.signInHost) {
		return false
	}
	return spec != nil && now.Sub(f.last) < forgetFailures && SpecDigest(spec) == f.digest &&
		bytes.Equal(ciphertextOf(view, spec), f.ciphertext)
}

// followSecret handles a change of the client secret after it was rejected. The new secret may be wrong too,
// so the warning is only suspended until the next Retry, which becomes due immediately.
func (f *Failure) followSecret(view *state.View, now time.Time) {
	spec := view.Config.Providers[f.Provider]
	if spec == nil || f.step != stepClient && f.step != stepDiagnosis || now.Sub(f.last) >= forgetFailures {
		return
	}
	if stored := ciphertextOf(view, spec); stored != nil && !bytes.Equal(stored, f.ciphertext) {
		f.ciphertext, f.count, f.last = stored, 0, now.Add(-retryAfter)
	}
}

// conclusive reports whether the failures cannot have been caused by a visitor.
func (f *Failure) conclusive() bool { return f.evidence != basicRefused && f.evidence != postRefused }

func ciphertextOf(view *state.View, spec *resource.IdentityProvider) []byte {
	name := keyring.GroupProxies + "/" + keyring.UserSecret(spec.OIDC.ClientSecret.Secret)
	if s := view.Keyring.Secrets[name]; s != nil {
		return s.Ciphertext
	}
	return nil
}

type failures struct {
	mu         sync.Mutex
	byProvider map[string]*Failure // guarded by mu
}

// unusableToken is the error for a freshly issued ID token that would be invalid for any user.
type unusableToken struct{ error }

func (e unusableToken) Unwrap() error { return e.error }

// notByVisitor reports whether a token endpoint error cannot have been caused by the authorization code that
// a visitor sent. Malformed codes make some providers respond with 500, and some firewalls with 403.
func notByVisitor(err error) bool {
	e, answered := errors.AsType[*tokenError](err)
	if !answered {
		return errors.Is(err, signins.ErrNoAnswer)
	}
	return e.wrongClient() || e.status >= http.StatusBadGateway && e.status <= http.StatusGatewayTimeout
}

// warningOf converts a token endpoint error into a warning that is safe to show to all administrators. It
// omits the provider's description, which may echo a visitor's input.
func (p *Provider) warningOf(err error) error {
	e, answered := errors.AsType[*tokenError](err)
	switch {
	case !answered:
		return fmt.Errorf("its token endpoint: %w", err)
	case !e.wrongClient():
		return fmt.Errorf("its token endpoint returns %d", e.status)
	case p.OIDC.ClientSecret.Secret == "":
		return fmt.Errorf("it rejects client %s, which has no client secret (%s)", p.OIDC.ClientID, e.code)
	}
	return fmt.Errorf("it rejects client %s with the client secret stored as %s (%s)",
		p.OIDC.ClientID, p.OIDC.ClientSecret.Secret, e.code)
}

// exchangeFailed counts a token endpoint error as a failure, unless any visitor could have caused it.
func (c *Client) exchangeFailed(ctx context.Context, view *state.View, p *Provider, err error) {
	switch e, _ := errors.AsType[*tokenError](err); {
	case notByVisitor(err):
		c.failed(ctx, view, p.Name, cause{stepOf(err), certain, p.warningOf(err)})
	case e == nil || e.before == nil:
	case e.before.inBody:
		c.failed(ctx, view, p.Name, cause{stepClient, postRefused, p.warningOf(e.before)})
	default:
		c.failed(ctx, view, p.Name, cause{stepClient, basicRefused, p.warningOf(e.before)})
	}
}

// failed counts a failed sign-in, unless the visitor canceled it.
func (c *Client) failed(ctx context.Context, view *state.View, provider string, why cause) {
	if ctx.Err() != nil || view.Config.Providers[provider] == nil {
		return
	}
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	// A finding by doctor is more informative, and a visitor must not be able to replace it with a failure that
	// the next retry clears.
	if f := c.failures.byProvider[provider]; f != nil && f.step == stepDiagnosis && f.applies(view, c.now()) &&
		why.shows != certain {
		return
	}
	c.count(view, provider, why)
}

// count records a failure for a provider, which must exist in view. The caller must hold c.failures.mu.
func (c *Client) count(view *state.View, provider string, why cause) *Failure {
	spec, now := view.Config.Providers[provider], c.now()
	f := c.failures.byProvider[provider]
	if f == nil || !f.applies(view, now) {
		f = &Failure{Provider: provider, Since: now, digest: SpecDigest(spec), ciphertext: ciphertextOf(view, spec)}
		c.failures.byProvider[provider] = f
	}
	f.count++
	f.Err, f.last, f.step, f.evidence = why.err, now, why.step, f.evidence|why.shows
	return f
}

// clearFailures forgets a provider's failures after a success. If discovery is true, only discovery
// succeeded, so only discovery failures are cleared.
func (c *Client) clearFailures(provider string, discovery bool) {
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	if f := c.failures.byProvider[provider]; f != nil && (f.evidence == undiscovered || !discovery) {
		delete(c.failures.byProvider, provider)
	}
}

// Begin is like Provider, but also tracks discovery failures. Call it when a user starts a sign-in.
func (c *Client) Begin(
	ctx context.Context, view *state.View, spec *resource.IdentityProvider,
) (*Provider, error) {
	p, err := c.Provider(ctx, spec)
	if err != nil {
		c.failed(ctx, view, spec.Name, cause{stepDiscovery, undiscovered, err})
		return nil, err
	}
	c.clearFailures(spec.Name, true)
	return p, nil
}

// Failures returns the failing providers, sorted by name. A provider is failing if the last three sign-ins
// failed, if one sign-in and its Retry failed, or if Diagnose showed that all sign-ins will fail. A
// successful sign-in or Retry, a new secret, or a change to the provider's configuration clears the failure.
func (c *Client) Failures(view *state.View) (out []Failure) {
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(c.failures.byProvider)) {
		f := c.failures.byProvider[name]
		f.followSecret(view, c.now())
		if !f.applies(view, c.now()) {
			delete(c.failures.byProvider, name)
		} else if f.count >= failuresToWarn && f.conclusive() {
			out = append(out, *f)
		}
	}
	return out
}
