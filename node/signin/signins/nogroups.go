package signins

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These constants set how many consecutive users must sign in without groups to trigger a warning. A single
// user is not enough, because some users belong to no group.
const (
	withoutGroupsAtFirst = 2 // applies if no sign-in has had groups yet
	withoutGroupsLater   = 5
)

// groupWatch detects identity providers that send no groups. Its state does not depend on the order in which
// it sees sign-ins, so a new leader can rebuild it from the stored sign-ins. The zero value is ready to use.
type groupWatch struct {
	mu        sync.Mutex
	providers map[string]*groupsSeen // guarded by mu
}

// groupsSeen tracks whether recent sign-ins included groups, for one version of an IdentityProvider.
type groupsSeen struct {
	version [32]byte
	since   revision.Revision // a revision at which this version is known to have been in force
	with    *signInMark       // the last sign-in with groups, or nil
	without []signInMark      // the latest sign-ins without groups, one per user, newest first

	routesIn *resource.Configuration // the configuration from which routes was computed
	routes   []string
}

// signInMark records the user and time of a sign-in.
type signInMark struct {
	subject string
	at      time.Time
	cause   string // see identity.Identity.GroupsCause
}

// forProvider returns the state for the provider's current version, or nil if the provider does not exist.
func (g *groupWatch) forProvider(view *state.View, provider string) *groupsSeen {
	if view.Config.Providers[provider] == nil {
		delete(g.providers, provider)
		return nil
	}
	version := view.Config.Document(resource.Ref{Kind: "IdentityProvider", Name: provider}).Hash
	if seen := g.providers[provider]; seen != nil && seen.version == version {
		return seen
	}
	if g.providers == nil {
		g.providers = map[string]*groupsSeen{}
	}
	g.providers[provider] = &groupsSeen{version: version, since: view.ConfigRevision}
	return g.providers[provider]
}

// note records a sign-in and whether its provider sent groups.
func (g *groupWatch) note(view *state.View, in *iapmeshv1.SignIn, hasGroups bool) {
	who := identity.Identity{Subject: in.Identity.GetSubject(), GroupsCause: in.Identity.GetGroupsCause()}
	g.mu.Lock()
	defer g.mu.Unlock()
	seen := g.forProvider(view, who.Provider())
	if seen == nil || state.RevisionOf(in.Revision).Before(seen.since) {
		return
	}
	mark := signInMark{who.Subject, in.SignedInAt.AsTime(), who.GroupsCause}
	switch {
	case !hasGroups:
		seen.addWithout(mark)
	case seen.with == nil || mark.at.After(seen.with.at):
		seen.with = new(mark)
	}
}

func (s *groupsSeen) addWithout(mark signInMark) {
	i := slices.IndexFunc(s.without, func(m signInMark) bool { return m.subject == mark.subject })
	if i < 0 {
		s.without = append(s.without, mark)
	} else if mark.at.After(s.without[i].at) {
		s.without[i] = mark
	}
	slices.SortFunc(s.without, func(a, b signInMark) int { return b.at.Compare(a.at) })
	s.without = s.without[:min(len(s.without), withoutGroupsLater)]
}

func (s *groupsSeen) lacksGroups() bool {
	if s.with == nil {
		return len(s.without) >= withoutGroupsAtFirst
	}
	return len(s.without) == withoutGroupsLater && s.without[withoutGroupsLater-1].at.After(s.with.at)
}

// cause returns the most frequent cause among the recent sign-ins without groups.
func (s *groupsSeen) cause() (commonest string) {
	counts := map[string]int{}
	for _, mark := range s.without {
		cause := cmp.Or(mark.cause, identity.GroupsNotSent)
		// Another node received groups without the scope, so the missing scope is not the cause.
		if cause == identity.GroupsNeedScope && s.with != nil {
			cause = identity.GroupsNotSent
		}

		counts[cause]++
		if counts[cause] > counts[commonest] {
			commonest = cause
		}
	}
	return commonest
}

// describe completes the sentence "the last users who signed in ...".
func (s *groupsSeen) describe(p *resource.IdentityProvider) string {
	none := "had no groups in " + sourceOfGroups(p)

	switch cause := s.cause(); cause {
	case identity.GroupsNotSent:
		text := none + ". Either they are in no group, or the provider does not send groups there."
		if !p.UsesSAML() && p.Product() == "" && !slices.Contains(p.OIDC.Scopes, "groups") {
			text += " Some providers need groups in oidc.scopes, although they do not advertise that scope."
		}
		return text
	case identity.GroupsNeedScope:
		return none + ". The provider's groups scope is not requested: add groups to oidc.scopes."
	default:
		reason, remedy := identity.DescribeGroupsCause(cause)
		return "had unknown groups because " + reason + ". " + remedy
	}
}

// routesUsingGroups returns the routes whose rules refer to the provider's groups.
func (s *groupsSeen) routesUsingGroups(c *resource.Configuration, provider string) []string {
	if s.routesIn == c {
		return s.routes
	}
	s.routesIn, s.routes = c, nil
	for _, r := range c.Routes {
		if r.Takes(provider) && len(c.Policy.Matched(r.Name, c.Policy.Groups(provider))) > 0 {
			s.routes = append(s.routes, r.Name)
		}
	}
	return s.routes
}

func (g *groupWatch) warnings(view *state.View) (out []*iapmeshv1.Warning) {
	if view == nil {
		return nil
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	for name := range g.providers {
		seen := g.forProvider(view, name)
		if seen == nil || !seen.lacksGroups() {
			continue
		}

		routes := seen.routesUsingGroups(view.Config, name)
		var neededFor string
		switch {
		case len(routes) > 0:
			neededFor = phrase.Noun(len(routes), "route") + " " + health.Some(routes)
		// For console roles, warn only about a missing scope. It is normal for only administrators to belong to a
		// group, so other causes of missing groups do not indicate a problem.
		case seen.cause() == identity.GroupsNeedScope && resource.AdminEntries(view.Config).HasGroupOf(name):
			neededFor = "the console's roles"
		default:
			continue
		}

		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_NO_GROUPS, Subject: name, Objects: diag.Route.Refs(routes...),
			Command: "iapmesh get identityprovider " + name + " -o yaml",
			Text: fmt.Sprintf("the last %d users who signed in with identity provider %s %s Groups are needed for %s",
				len(seen.without), name, seen.describe(view.Config.Providers[name]), neededFor),
		})
	}
	return out
}

// sourceOfGroups describes where the mesh reads a user's groups from, and which field configures that.
func sourceOfGroups(p *resource.IdentityProvider) string {
	switch {
	case p.UsesSAML() && p.SAML.GroupsAttribute == "":
		return "any of the usual attributes (saml.groups_attribute)"
	case p.UsesSAML():
		return fmt.Sprintf("the attribute %q (saml.groups_attribute)", p.SAML.GroupsAttribute)
	case p.Product() == resource.GitHub:
		return "their organizations and teams (oidc.scopes)"
	}
	return fmt.Sprintf("the claim %q (oidc.groups_claim)", cmp.Or(p.OIDC.GroupsClaim, "groups"))
}
