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
	"github.com/iapmesh/iapmesh/node/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

// Anybody can begin a sign-in, and come back with a wrong code, an error or a forged SAML response. So only
// those failures count for a warning that a provider and a configuration without faults never give.

const (
	failuresToWarn = 3         // in a row
	forgetFailures = time.Hour // after the last one
)

// evidence says what a failure shows.
type evidence int

const (
	// The client was refused with one method of authentication, and then the code with the other. A visitor can
	// cause this with a client that has only the other method, until the node has learned that.
	basicRefused evidence = 1 << iota
	postRefused
	undiscovered

	certain = basicRefused | postRefused
)

// cause is what is known of one failure.
type cause struct {
	step  step
	shows evidence
	err   error
}

// Failure says that sign-ins with a provider keep failing.
type Failure struct {
	Provider string
	Since    time.Time
	Err      error // of the last one

	count      int
	step       step // of the last one
	last       time.Time
	evidence   evidence // of all
	digest     string   // of its specification
	ciphertext []byte   // of its client secret

	// With stepDiagnosis: the hosts that doctor has tried, and the setting that they are made of.
	hosts      []string
	signInHost string
}

// holds reports whether the failures still say something about the next sign-in.
func (f *Failure) holds(view *state.View, now time.Time) bool {
	spec, settings := view.Config.Providers[f.Provider], view.Config.Settings
	if f.step == stepDiagnosis && (settings == nil || settings.SignInHost != f.signInHost) {
		return false
	}
	return spec != nil && now.Sub(f.last) < forgetFailures && SpecDigest(spec) == f.digest &&
		bytes.Equal(ciphertextOf(view, spec), f.ciphertext)
}

// followSecret makes a new secret end the warning of a refused one only until the next Retry, which is due at
// once. The new secret may be wrong, too.
func (f *Failure) followSecret(view *state.View, now time.Time) {
	spec := view.Config.Providers[f.Provider]
	if spec == nil || f.step != stepClient && f.step != stepDiagnosis || now.Sub(f.last) >= forgetFailures {
		return
	}
	if stored := ciphertextOf(view, spec); stored != nil && !bytes.Equal(stored, f.ciphertext) {
		f.ciphertext, f.count, f.last = stored, 0, now.Add(-retryAfter)
	}
}

// conclusive reports whether no visitor can have caused the failures.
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

// unusableToken is an ID token that the provider has just issued, and that is not valid for any user.
type unusableToken struct{ error }

func (e unusableToken) Unwrap() error { return e.error }

// notByVisitor reports whether an error of the token endpoint cannot come from the code that a visitor has
// sent. Strange codes make some providers answer 500, and some firewalls 403.
func notByVisitor(err error) bool {
	e, answered := errors.AsType[*tokenError](err)
	if !answered {
		return errors.Is(err, signins.ErrNoAnswer)
	}
	return e.wrongClient() || e.status >= http.StatusBadGateway && e.status <= http.StatusGatewayTimeout
}

// warningOf is an error of the token endpoint for every administrator to read. It leaves out the provider's
// description, which may repeat what a visitor has sent.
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

// exchangeFailed counts an error of the token endpoint, unless any visitor can cause it.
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

// failed counts a sign-in that has failed, unless the visitor has broken it off.
func (c *Client) failed(ctx context.Context, view *state.View, provider string, why cause) {
	if ctx.Err() != nil || view.Config.Providers[provider] == nil {
		return
	}
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	// What doctor has found says more, and no visitor may replace it by a failure that the next retry ends.
	if f := c.failures.byProvider[provider]; f != nil && f.step == stepDiagnosis && f.holds(view, c.now()) &&
		why.shows != certain {
		return
	}
	c.count(view, provider, why)
}

// count adds a failure of a provider that the view has. The caller holds c.failures.mu.
func (c *Client) count(view *state.View, provider string, why cause) *Failure {
	spec, now := view.Config.Providers[provider], c.now()
	f := c.failures.byProvider[provider]
	if f == nil || !f.holds(view, now) {
		f = &Failure{Provider: provider, Since: now, digest: SpecDigest(spec), ciphertext: ciphertextOf(view, spec)}
		c.failures.byProvider[provider] = f
	}
	f.count++
	f.Err, f.last, f.step, f.evidence = why.err, now, why.step, f.evidence|why.shows
	return f
}

// worked forgets the failures of a provider. A discovery ends only those of discovery.
func (c *Client) worked(provider string, discovery bool) {
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	if f := c.failures.byProvider[provider]; f != nil && (f.evidence == undiscovered || !discovery) {
		delete(c.failures.byProvider, provider)
	}
}

// Begin is Provider for a user who begins a sign-in.
func (c *Client) Begin(
	ctx context.Context, view *state.View, spec *resource.IdentityProvider,
) (*Provider, error) {
	p, err := c.Provider(ctx, spec)
	if err != nil {
		c.failed(ctx, view, spec.Name, cause{stepDiscovery, undiscovered, err})
		return nil, err
	}
	c.worked(spec.Name, true)
	return p, nil
}

// Failures lists by name the providers with which the last three sign-ins have failed, or one and its Retry,
// or with which Diagnose has proved that all fail. A sign-in or a Retry that works, a new secret or a change
// of the provider ends that.
func (c *Client) Failures(view *state.View) (out []Failure) {
	c.failures.mu.Lock()
	defer c.failures.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(c.failures.byProvider)) {
		f := c.failures.byProvider[name]
		f.followSecret(view, c.now())
		if !f.holds(view, c.now()) {
			delete(c.failures.byProvider, name)
		} else if f.count >= failuresToWarn && f.conclusive() {
			out = append(out, *f)
		}
	}
	return out
}
