package resource

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

// Decide applies the route's identity providers, its policies, and other spellings of the path. It is the one
// function by which proxies decide, and by which their answers are predicted. It does no I/O.
//
// route is what Match returned for the request. barred says why the caller may not use another route,
// whatever its policies say; it may be nil.
func (c *Configuration) Decide(route *Route, r policy.Request, barred func(*Route) error) policy.Decision {
	provider := r.Principal.Provider()
	foreign := route.Address(&r)
	d := c.Policy.Decide(&r)
	switch {
	case d.Allow:
		if why := route.cannotImpersonate(&r); why != "" {
			return policy.Decision{Reason: "refused: " + why}
		}
		if account := r.Operation.Account; account != "" && route.Gateway() != "" &&
			!slices.Contains(route.Accounts(), account) {
			return policy.Decision{Reason: "refused: the account is not in " + route.Gateway() + ".accounts"}
		}
		if other := c.elsewhere(route, &r, barred); !other.Allow {
			other.Spelling, other.OtherRoute = true, true
			return other
		}
	case foreign && len(route.IdentityProviders) == 0:
		d.Reason += "; nobody can sign in at this route"
	case foreign:
		d.Reason += "; this route needs a sign-in with " + strings.Join(route.IdentityProviders, " or ") +
			", not " + provider
	}
	return d
}

// DecideAcrossRegions is Decide for the whole way of a request. The proxy of r.Region decides first. If only
// other regions can reach the application, a proxy there decides again; one region that allows is enough.
// hasProxy reports whether a region has a proxy. If it is nil, none has.
func (c *Configuration) DecideAcrossRegions(
	route *Route, r policy.Request, hasProxy func(region string) bool,
) policy.Decision {
	first, entry := c.Decide(route, r, nil), r.Region
	if !first.Allow || hasProxy == nil {
		return first
	}
	d := first
	for _, u := range route.Upstreams {
		if u.Region == "" || u.Region == entry || !hasProxy(u.Region) {
			return first
		}
		r.Region = u.Region
		if d = c.Decide(route, r, nil); d.Allow {
			return first
		}
		d.OtherRegion, d.Reason = u.Region, "in "+u.Region+", where the application is: "+d.Reason
	}
	return d
}

// Address makes a request one to this route. A user of an identity provider that the route does not take
// counts as not signed in there; the result reports this. For Kubernetes, the method may change.
func (r *Route) Address(request *policy.Request) (foreign bool) {
	request.Route = r.Name
	if r.Kubernetes != nil {
		request.Method = KubernetesMethod(request.Method, request.Path)
	}
	if request.Anonymous || request.Principal.Subject == "" || r.Takes(request.Principal.Provider()) {
		return false
	}
	request.Principal, request.Anonymous = identity.Identity{}, true
	return true
}

// Elsewhere decides as if the application took the path of a request for one of another route. It allows
// where there is none. It is the last step of Decide, and has the same arguments.
func (c *Configuration) Elsewhere(route *Route, r policy.Request, barred func(*Route) error) policy.Decision {
	return c.elsewhere(route, &r, barred)
}

// elsewhere changes the request.
func (c *Configuration) elsewhere(
	route *Route, r *policy.Request, barred func(*Route) error,
) policy.Decision {
	if c.LeadsElsewhere(route, r.Host, r.Path) {
		return policy.Decision{Reason: "the application may take the path for another spelling of it, which is " +
			"another route's"}
	}
	page := c.PageOf(route, r.Host, r.Path)
	if page == nil {
		return policy.Decision{Allow: true}
	}
	const format = "the application may take the path for another format of a page of route "
	if has := page.Operations(); has != (policy.Operations{}) && has != route.Operations() {
		// Its rules would take every call for a request without a tool.
		return policy.Decision{Reason: format + page.Name + ", which has another protocol"}
	}
	if barred != nil {
		if err := barred(page); err != nil {
			return policy.Decision{Reason: err.Error()}
		}
	}
	page.Address(r)
	d := c.Policy.Decide(r)
	d.Reason = format + page.Name + ": " + d.Reason
	return d
}
