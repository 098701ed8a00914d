package accesspages

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
)

type providersPage struct {
	Problems  []ui.Problem
	Providers *ui.Table
}

func (c *providerChecker) showProviders(r *web.Request) (*web.Page, error) {
	known, err := r.Directory(r.Context())
	if err != nil {
		return nil, err
	}

	data := providersPage{Providers: &ui.Table{ID: "providers",
		Columns: []string{"Provider", "Health", "Last sign-in", "#Users", "#Routes"}, Caption: whoIsCounted,
		Empty: "No identity providers yet. Add one to mesh.yaml and apply it."}}

	warnings := map[string][]ui.Problem{}
	for _, w := range r.Status().Warnings {
		if slices.Contains(statusview.ProviderWarnings, w.Kind) {
			p := statusview.Problem(r, w, warn.AdviceAbout(w))
			p.Link = ui.Cell{}
			data.Problems, warnings[w.Subject] = append(data.Problems, p), append(warnings[w.Subject], p)
		}
	}

	all, answers, failing := r.View.Config.Providers, c.askProviders(r), 0
	for _, name := range slices.Sorted(maps.Keys(all)) {
		users, last := signInsWith(name, known.All())
		signedIn := ui.Cell{Text: "None in 30 days"}
		if users > 0 {
			signedIn.Text = ui.Time(last, r.Now())
		}
		routes := slices.DeleteFunc(slices.Clone(r.View.Config.Routes),
			func(route *resource.Route) bool { return !route.Takes(name) })
		health := providerHealth(r, answers[name], warnings[name])
		if health.State == ui.Bad || health.State == ui.Warn {
			failing++
		}
		data.Providers.Add(ui.Cell{Text: name, Small: describeProvider(all[name]) + describeUsername(all[name])},
			health, signedIn, ui.Cell{Text: ui.Number(users)}, ui.Cell{Text: ui.Number(len(routes))})
	}

	heading := ui.Count(len(all), "identity provider")
	if failing > 0 {
		heading = ui.Number(failing) + " of " + heading + ui.Plural(failing, " has a problem", " have problems")
	}
	return &web.Page{Section: "Applications", Title: "Identity providers", Heading: heading,
		Data: data, Live: true,
		Lead: r.NodeName(r.NodeID) + " checks the providers while this page is open. Run “iapmesh doctor” " +
			"to check them from every region.",
		Command: "iapmesh get identityproviders"}, nil
}

// signInsWith counts the known users of a provider, and finds their newest sign-in.
func signInsWith(provider string, known []*directory.Entry) (users int, last time.Time) {
	for _, s := range known {
		if !strings.HasPrefix(s.Subject, provider+"/") {
			continue
		}
		users++
		if at := s.SignedInAt(); at.After(last) {
			last = at
		}
	}
	return users, last
}

func describeProvider(p *resource.IdentityProvider) string {
	switch {
	case p.UsesSAML():
		return "SAML, " + ui.Clip(cmp.Or(p.SAML.MetadataURL, p.SAML.EntityID, "with metadata in the configuration"))
	case p.Preset == resource.GitHub:
		return "OAuth, GitHub"
	}
	return "OpenID Connect, " + ui.Clip(p.OIDC.Issuer)
}

func describeUsername(p *resource.IdentityProvider) string {
	switch {
	case p.Username.Claim != "":
		return "; usernames from the claim " + ui.Clip(p.Username.Claim)
	case p.Username.Domain != "":
		return "; usernames from addresses at " + p.Username.Domain
	}
	return ""
}

// providerHealth returns a provider's health cell, which is green only if the provider has just responded and
// the leader has no warning about it. answer is nil if the provider has no endpoint to probe.
func providerHealth(r *web.Request, answer *providerAnswer, problems []ui.Problem) ui.Cell {
	switch {
	case answer != nil && answer.err != nil:
		return ui.Cell{State: ui.Bad, Text: "Not responding", Small: ui.Clip(answer.err.Error())}
	case slices.ContainsFunc(problems, func(p ui.Problem) bool { return p.Urgent }):
		return ui.Cell{State: ui.Bad, Text: "Failing", Small: problems[0].Title}
	case len(problems) > 0:
		return ui.Cell{State: ui.Warn, Text: "Has a problem", Small: problems[0].Title}
	case r.NoLeader:
		return ui.Cell{State: ui.Off, Text: "Unknown", Small: "Only the leader tracks failed sign-ins"}
	case answer == nil:
		return ui.Cell{State: ui.Off, Text: "Not checked", Small: "Problems show up only when users sign in"}
	}
	return ui.Cell{State: ui.OK, Text: "Answers", Small: "No repeated sign-in failures"}
}

const (
	// askProvidersEvery is the minimum time between probes, regardless of how many pages are open.
	askProvidersEvery = 20 * time.Second
	providerWait      = 5 * time.Second
)

// providerAnswer is the result of probing a provider from this node.
type providerAnswer struct{ err error }

// providerChecker probes the identity providers and caches the results.
type providerChecker struct {
	mu     sync.Mutex
	config *resource.Configuration
	at     time.Time
	byName map[string]*providerAnswer
}

// askProviders fetches the discovery document or the metadata of each provider that has one.
func (c *providerChecker) askProviders(r *web.Request) map[string]*providerAnswer {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.config == r.View.Config && r.Now().Sub(c.at).Abs() < askProvidersEvery {
		return c.byName
	}

	// The results are shared between requests, so the probes must outlive this request.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.Context()), providerWait)
	defer cancel()
	answers := map[string]*providerAnswer{}
	var wg sync.WaitGroup
	for name, spec := range r.View.Config.Providers {
		if idpclient.CanAsk(spec) {
			answer := &providerAnswer{}
			answers[name] = answer
			wg.Go(func() { answer.err = idpclient.AskDiscovery(ctx, spec) })
		}
	}
	wg.Wait()

	c.config, c.at, c.byName = r.View.Config, r.Now(), answers
	return answers
}
