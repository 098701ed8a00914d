package control

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// checkTimeout limits how long an administrator waits for unresponsive identity providers and platforms.
	checkTimeout = 5 * time.Second
	// maxChecked limits the number of providers and services that one apply checks.
	maxChecked = 20
)

// checkDocuments returns the problems that would keep docs from working, such as a missing secret or an error
// from an identity provider or a service's platform. It contacts external servers only for the resources that
// mayAsk allows.
func (c *Controller) checkDocuments(
	ctx context.Context, config *resource.Configuration, docs map[resource.Ref]resource.Document,
	mayAsk func(resource.Ref) bool,
) (out, skipped finding.List) {
	view := c.Source.Load()
	if view == nil {
		return nil, nil
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	out = slices.Concat(secretWarnings(view.Keyring, docs), c.webhookWarnings(view.Keyring, docs))

	var mu sync.Mutex // guards out
	var wait sync.WaitGroup
	asked := 0
	ask := func(ref resource.Ref, about func() []string) {
		if asked++; asked > maxChecked {
			skipped = append(skipped, finding.About(diag.FindingNotChecked, ref,
				fmt.Sprintf("not checked: a single apply checks at most %d providers and services", maxChecked))...)
			return
		}
		wait.Go(func() {
			warnings := about()
			mu.Lock()
			defer mu.Unlock()
			out = append(out, finding.About(diag.FindingIssuerCheck, ref, warnings...)...)
		})
	}

	for ref := range docs {
		switch p, s := config.Providers[ref.Name], config.Services[ref.Name]; {
		case !mayAsk(ref):
		case ref.Kind == "IdentityProvider" && p != nil && c.checkProvider != nil:
			ask(ref, func() []string {
				return c.checkProvider(ctx, p, signInHosts(config.Settings, view.Keyring))
			})
		case ref.Kind == "Service" && s != nil && c.checkService != nil:
			ask(ref, func() []string { return c.checkService(ctx, s) })
		}
	}

	wait.Wait()
	slices.SortFunc(out, byText)
	slices.SortFunc(skipped, byText)
	return out, skipped
}

func byText(a, b *iapmeshv1.Finding) int { return cmp.Compare(a.Text, b.Text) }

// namedSecrets returns the names of the secrets that a resource refers to. Some names may be empty.
func namedSecrets(d resource.Document) (names []string) {
	switch spec := d.Spec.(type) {
	case *resource.IdentityProvider:
		return []string{spec.OIDC.ClientSecret.Secret, spec.SCIMToken.Secret, spec.SharedSignals.Token.Secret,
			spec.SharedSignals.ClientSecret.Secret}
	case *resource.Settings:
		names = storedcert.Named(spec)
		if spec.ACME != nil {
			names = append(names, spec.ACME.ExternalAccount.HMACKey.Secret)
		}
	case *resource.TemporaryGroup:
		return []string{spec.Webhook.Secret}
	case *resource.Route:
		names = slices.Collect(maps.Values(spec.SecretHeaders))
		for _, u := range spec.Upstreams {
			names = append(names, u.ClientCertificate.Secret)
		}
		names = slices.AppendSeq(names, maps.Values(spec.AccountSecrets()))
	}
	return names
}

// signInHosts returns the addresses at which users may reach the sign-in host: on the default port, or on a
// port on which proxies listen.
func signInHosts(settings *resource.Settings, s *keyring.Snapshot) []string {
	if settings == nil || settings.SignInHost == "" {
		return nil
	}
	ports := map[string]bool{}
	for _, n := range s.Nodes {
		if _, port, err := net.SplitHostPort(n.Addresses.Proxy); err == nil && port != "443" && len(ports) < 4 {
			ports[port] = true
		}
	}
	hosts := []string{settings.SignInHost}
	for _, port := range slices.Sorted(maps.Keys(ports)) {
		hosts = append(hosts, net.JoinHostPort(settings.SignInHost, port))
	}
	return hosts
}
