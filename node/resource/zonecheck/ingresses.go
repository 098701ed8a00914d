package zonecheck

import (
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// maxListedIngresses limits how many Ingresses a finding lists. It is high because an owner has to review
// each of them.
const maxListedIngresses = 100

var (
	// The Ingress controller names a route ZONE.k8s.INGRESS.ID, and stores NAMESPACE/INGRESS as its source.
	ingressRouteName = lazy.MustCompile(`\.k8s\..+\.[0-9a-v]{23}$`)
	ingressSource    = lazy.MustCompile(`^[a-z0-9-]+/[a-z0-9.-]+$`)
)

// IsIngressRoute reports whether a route is named like the routes of an Ingress controller.
func IsIngressRoute(r *resource.Route) bool { return ingressRouteName.MatchString(r.Name) }

// Opening is a set of Ingresses that may admit more users because a change gives their zone another sole
// identity provider.
type Opening struct {
	Zone, Provider string
	Ingresses      []string // sorted; NAMESPACE/NAME, or Route/NAME if a route was edited by hand
}

// Openings returns the Ingresses that a change opens indirectly. Unless an Ingress sets identity_providers,
// the controller gives it the zone's only provider, and rewrites the routes shortly after the zone changes.
// Adding a second provider opens nothing.
//
// A stored route does not say where its provider came from, so an Ingress that names the previous provider is
// included too.
func Openings(before, after *resource.Configuration) (out []Opening) {
	for _, zone := range slices.Sorted(maps.Keys(after.DelegatedZones)) {
		var previous []string
		if editors := before.DelegatedZones[zone]; editors != nil {
			previous = editors.IdentityProviders
		}

		current := after.DelegatedZones[zone].IdentityProviders
		if len(current) != 1 || slices.Equal(previous, current) {
			continue
		}

		provider, opened := current[0], map[string]bool{}
		for _, r := range after.Routes {
			if r.Zone == zone && followsZone(after, r, previous) && !r.Takes(provider) &&
				mayAdmit(after.Policy, r, provider) {
				opened[ingressOf(after, r)] = true
			}
		}
		if len(opened) > 0 {
			out = append(out, Opening{zone, provider, slices.Sorted(maps.Keys(opened))})
		}
	}
	return out
}

// followsZone reports whether the Ingress controller may have chosen a route's identity provider, in a zone
// with these providers.
func followsZone(c *resource.Configuration, r *resource.Route, providers []string) bool {
	return IsIngressRoute(r) && len(r.Upstreams) > 0 && Editable(c, r) &&
		(len(providers) == 0 || slices.ContainsFunc(providers, r.Takes))
}

func ingressOf(c *resource.Configuration, r *resource.Route) string {
	if source := c.Document(r.Ref()).Source; ingressSource.MatchString(source) {
		return source
	}
	return r.Ref().String()
}

// mayAdmit reports whether signing in with a provider could grant access to a route, if the route accepted
// that provider.
func mayAdmit(policies *policy.Set, r *resource.Route, provider string) bool {
	// Check the allow rules even if the route is currently closed, because they apply again once the Ingress is
	// corrected. Email and domain rules match users of any provider, since any provider can assert any address.
	for _, rule := range r.Allow {
		if rule.Authenticated || len(rule.Emails) > 0 || len(rule.Domains) > 0 {
			return true
		}
	}

	needsSignIn := func(t policy.Term) bool { return !t.Anyone }
	for _, user := range sampleUsers(policies, r.Name, provider) {
		request := policy.Request{Principal: user, Route: r.Name, Method: http.MethodGet, Host: r.Hosts[0],
			Path: r.Path + "/", SourceIP: netip.IPv6Loopback(), Region: r.Upstreams[0].Region, Now: time.Now()}
		access := policies.Access(&request, func(*policy.Request) bool { return true })
		if slices.ContainsFunc(access.Allow, needsSignIn) {
			return true
		}
	}
	return false
}

// sampleUsers returns representative users of a provider: one that the route's policies do not mention, one
// in all of the groups that they mention, and one for each user, address, domain and group that they mention.
func sampleUsers(policies *policy.Set, route, provider string) []identity.Identity {
	unlisted := identity.Identity{Subject: provider + "/anybody", Email: "anybody@example.invalid"}
	users, member := []identity.Identity{unlisted}, unlisted

	for _, named := range policies.Named(route) {
		user := unlisted
		switch {
		case named.Email != "":
			user.Email = named.Email
		case providerOf(named.Subject) == provider:
			user.Subject = named.Subject
		case len(named.Groups) > 0 && providerOf(named.Groups[0]) == provider:
			user.Groups = named.Groups
			member.Groups = append(member.Groups, named.Groups...)
		default:
			continue
		}
		users = append(users, user)
	}

	if len(member.Groups) > 1 {
		users = append(users, member)
	}
	return users
}

// openingFindings warns about each of a change's [Openings].
func openingFindings(before, after *resource.Configuration) (out finding.List) {
	for _, o := range Openings(before, after) {
		text := fmt.Sprintf("Zone/%s: making %s the only identity provider may let its users access %s: %s. "+
			"An Ingress uses its zone's only provider, unless it sets identity_providers in the annotation "+
			"iapmesh.dev/route. To keep these users out, first set that field in each Ingress that lacks it",
			o.Zone, o.Provider, o.Count(), phrase.Some(o.Ingresses, maxListedIngresses))
		out = append(out, finding.New(diag.FindingOtherRoutes, text, diag.Resource("Zone").Ref(o.Zone),
			diag.Resource("IdentityProvider").Ref(o.Provider)))
	}
	return out
}

// Count returns a phrase such as "2 Ingresses".
func (o Opening) Count() string {
	if len(o.Ingresses) == 1 {
		return "1 Ingress"
	}
	return fmt.Sprintf("%d Ingresses", len(o.Ingresses))
}
