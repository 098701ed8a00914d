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
	missesToWarn = 2 // consecutive failed probes
)

// Watch probes identity providers to detect outages. Sign-ins do not reveal an outage, because a node
// redirects the browser using cached endpoints, and the browser simply never returns.
type Watch struct {
	Views   *state.Source
	Leading func() bool   // only the leader probes, regardless of the number of nodes
	Every   time.Duration // probe interval; defaults to 20s

	mu     sync.Mutex
	missed map[string]miss // by provider; guarded by mu
}

// miss describes a provider's consecutive failed probes.
type miss struct {
	count int
	since time.Time
	err   error
}

// Run probes the providers periodically until ctx is canceled.
func (w *Watch) Run(ctx context.Context) error {
	for range wait.Ticks(ctx, cmp.Or(w.Every, watchEvery)) {
		w.round(ctx)
	}
	return nil
}

func (w *Watch) round(ctx context.Context) {
	specs := w.watched()
	errs := make([]error, len(specs))
	var wg sync.WaitGroup
	for i, spec := range specs {
		wg.Go(func() { errs[i] = AskDiscovery(ctx, spec) })
	}
	wg.Wait()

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

// watched returns the providers that routes use and that can be probed. It returns nil unless this node is
// the leader.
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

// Warnings returns a warning for each provider that has failed its recent probes.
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
