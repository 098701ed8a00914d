package console

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/directory"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// aboutProviders are the warnings whose subject is an identity provider.
var aboutProviders = []iapmeshv1.WarningKind{ // never written
	iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER, iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN,
	iapmeshv1.WarningKind_WARNING_KIND_NO_GROUPS,
}

type providersPage struct {
	Problems  []problem
	Providers *table
}

func (v *visit) providers() (*screen, error) {
	known, err := v.Directory(v.r.Context())
	if err != nil {
		return nil, err
	}
	data := providersPage{Providers: &table{ID: "providers",
		Columns: []string{"Provider", "Health", "Last sign-in", "#Users", "#Routes"}, Caption: whoIsCounted,
		Empty: "No identity providers yet. Add one to mesh.yaml and apply it."}}
	warnings := map[string][]problem{}
	for _, w := range v.status().Warnings {
		if slices.Contains(aboutProviders, w.Kind) {
			p := v.problemOf(w)
			p.Link = cell{}
			data.Problems, warnings[w.Subject] = append(data.Problems, p), append(warnings[w.Subject], p)
		}
	}
	all, answers, failing := v.view.Config.Providers, v.askProviders(), 0
	for _, name := range slices.Sorted(maps.Keys(all)) {
		users, last := signInsWith(name, known.All())
		signedIn := cell{Text: "None in 30 days"}
		if users > 0 {
			signedIn.Text = when(last, v.cfg.Now())
		}
		routes := slices.DeleteFunc(slices.Clone(v.view.Config.Routes),
			func(r *resource.Route) bool { return !r.Takes(name) })
		health := v.providerHealth(answers[name], warnings[name])
		if health.State == bad || health.State == warning {
			failing++
		}
		data.Providers.add(cell{Text: name, Small: describeProvider(all[name])}, health, signedIn,
			cell{Text: number(users)}, cell{Text: number(len(routes))})
	}
	heading := count(len(all), "identity provider")
	if failing > 0 {
		heading = number(failing) + " of " + heading + agree(failing, " has a problem", " have problems")
	}
	return &screen{Section: "Access", Title: "Identity providers", Heading: heading, Data: data, Live: true,
		Lead: v.nodeName(v.cfg.NodeID) + " checks the providers while this page is open. Run “iapmesh doctor” " +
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
		return "SAML, " + clip(cmp.Or(p.SAML.MetadataURL, p.SAML.EntityID, "with metadata in the configuration"))
	case p.Preset == resource.GitHub:
		return "OAuth, GitHub"
	}
	return "OpenID Connect, " + clip(p.OIDC.Issuer)
}

// providerHealth is green only for a provider that has just answered, and of which the leader knows no
// problem. answer is nil if it cannot be asked.
func (v *visit) providerHealth(answer *providerAnswer, problems []problem) cell {
	switch {
	case answer != nil && answer.err != nil:
		return cell{State: bad, Text: "Not responding", Small: clip(answer.err.Error())}
	case slices.ContainsFunc(problems, func(p problem) bool { return p.Urgent }):
		return cell{State: bad, Text: "Failing", Small: problems[0].Title}
	case len(problems) > 0:
		return cell{State: warning, Text: "Has a problem", Small: problems[0].Title}
	case v.noLeader:
		return cell{State: off, Text: "Unknown", Small: "Only the leader tracks failed sign-ins"}
	case answer == nil:
		return cell{State: off, Text: "Not checked", Small: "Problems show up only when users sign in"}
	}
	return cell{State: good, Text: "Answers", Small: "No repeated sign-in failures"}
}

const (
	askProvidersEvery = 20 * time.Second // however many pages are open
	providerWait      = 5 * time.Second
)

// providerAnswer is how a provider has answered this node.
type providerAnswer struct{ err error }

// providerAnswers remembers the last round.
type providerAnswers struct {
	mu     sync.Mutex
	config *resource.Configuration
	at     time.Time
	byName map[string]*providerAnswer
}

// askProviders fetches the discovery document or the metadata of each provider that has one.
func (v *visit) askProviders() map[string]*providerAnswer {
	last := &v.providerAnswers
	last.mu.Lock()
	defer last.mu.Unlock()
	if last.config == v.view.Config && v.cfg.Now().Sub(last.at).Abs() < askProvidersEvery {
		return last.byName
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(v.r.Context()), providerWait) // others use it, too
	defer cancel()
	answers := map[string]*providerAnswer{}
	var asking sync.WaitGroup
	for name, spec := range v.view.Config.Providers {
		if idpclient.CanAsk(spec) {
			answer := &providerAnswer{}
			answers[name] = answer
			asking.Go(func() { answer.err = idpclient.AskDiscovery(ctx, spec) })
		}
	}
	asking.Wait()
	last.config, last.at, last.byName = v.view.Config, v.cfg.Now(), answers
	return answers
}
