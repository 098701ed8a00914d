package idpclient

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	watchEvery   = 20 * time.Second
	watchTimeout = 10 * time.Second
	missesToWarn = 2 // in a row
)

// Watch notices providers that are down. No sign-in shows that: a node sends the browser there by what it
// knows already, and the browser never returns.
type Watch struct {
	Views   *state.Source
	Leading func() bool   // only the leader asks, however many nodes there are
	Every   time.Duration // zero: 20 s

	mu     sync.Mutex
	missed map[string]miss // by provider; guarded by mu
}

// miss is how a provider has failed the last rounds.
type miss struct {
	count int
	since time.Time
	err   error
}

// Run asks the providers until ctx ends.
func (w *Watch) Run(ctx context.Context) error {
	for range wait.Ticks(ctx, cmp.Or(w.Every, watchEvery)) {
		w.round(ctx)
	}
	return nil
}

func (w *Watch) round(ctx context.Context) {
	specs := w.watched()
	errs := make([]error, len(specs))
	var asking sync.WaitGroup
	for i, spec := range specs {
		asking.Go(func() { errs[i] = AskDiscovery(ctx, spec) })
	}
	asking.Wait()

	w.mu.Lock()
	defer w.mu.Unlock()
	missed := map[string]miss{}
	for i, spec := range specs {
		if errs[i] != nil {
			before := w.missed[spec.Name]
			missed[spec.Name] = miss{before.count + 1, cmp.Or(before.since, time.Now()), errs[i]}
		}
	}
	w.missed = missed
}

// CanAsk reports whether a provider has a discovery document, or metadata at a URL.
func CanAsk(spec *resource.IdentityProvider) bool {
	return spec.SAML.MetadataURL != "" || !spec.UsesSAML() && spec.Preset != resource.GitHub
}

// watched are the providers of routes that can be asked.
func (w *Watch) watched() (specs []*resource.IdentityProvider) {
	v := w.Views.Load()
	if v == nil || !w.Leading() {
		return nil
	}
	for _, spec := range v.Config.Providers {
		if CanAsk(spec) && inUse(v, spec.Name) {
			specs = append(specs, spec)
		}
	}
	return specs
}

// AskDiscovery fetches the discovery document or the metadata of a provider.
func AskDiscovery(ctx context.Context, spec *resource.IdentityProvider) error {
	ctx, cancel := context.WithTimeout(ctx, watchTimeout)
	defer cancel()
	client, err := fetch.NewClient(cmp.Or(spec.OIDC.CA, spec.SAML.CA), watchTimeout)
	if err != nil {
		return err
	}
	defer client.CloseIdleConnections()
	if spec.UsesSAML() {
		_, err = discoverSAML(ctx, spec, "", client)
		return err
	}
	_, err = fetchDiscovery(ctx, client, spec.OIDC.Issuer)
	return err
}

// Warnings are about the providers that have failed the last rounds.
func (w *Watch) Warnings() (out []*iapmeshv1.Warning) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for name, m := range w.missed {
		if m.count >= missesToWarn {
			out = append(out, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER, Subject: name, Since: state.Stamp(m.since),
				Text: fmt.Sprintf("identity provider %s is not responding to the leader, so users may be unable to "+
					"sign in: %.400s", name, m.err),
			})
		}
	}
	return out
}
