// Package public determines whether a request is public, meaning that the policies would allow it without a
// sign-in, from every address and in every region. Only the responses to such requests may be stored in a
// shared cache.
//
// The result comes from real policy decisions, one for each class of addresses that the policies distinguish,
// so it honors all rules about equivalent path spellings. If the classes cannot be enumerated, nothing on the
// route is public.
package public

import (
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// Checker checks requests against one configuration. It analyzes each route on first use, and is safe for
// concurrent use.
type Checker struct {
	config *resource.Configuration
	routes sync.Map // maps *resource.Route to func() *analysis
}

// NewChecker returns a Checker for the routes of a configuration.
func NewChecker(config *resource.Configuration) *Checker { return &Checker{config: config} }

func (c *Checker) analysisOf(route *resource.Route) *analysis {
	get, ok := c.routes.Load(route)
	if !ok {
		get, _ = c.routes.LoadOrStore(route,
			sync.OnceValue(func() *analysis { return analyze(c.config.Policy, route.Name) }))
	}
	return get.(func() *analysis)()
}

// Never reports whether the route is guaranteed to have no public requests. It is much cheaper than Allows.
func (c *Checker) Never(route *resource.Route) bool { return len(c.analysisOf(route).addresses) == 0 }

// Always reports whether every request that the route's policies allow is guaranteed to be public.
func (c *Checker) Always(route *resource.Route) bool {
	a := c.analysisOf(route)
	return len(a.addresses) == 1 && !a.readsRegion && !a.favorsIdentity
}

// Allows reports whether a request to a route is public. It ignores the request's caller and address.
// regions lists the mesh's regions, and is called only if a policy reads the region.
func (c *Checker) Allows(route *resource.Route, r policy.Request, regions func() []string) bool {
	r.Principal, r.Anonymous = identity.Identity{}, true

	// A request for /admin.json must also satisfy the route of /admin.
	for _, deciding := range [...]*resource.Route{route, c.config.PageOf(route, r.Host, r.Path)} {
		if deciding == nil {
			continue
		}

		a := c.analysisOf(deciding)
		refusedIn := func(region string) bool {
			regional := r
			regional.Region = region
			return !c.allowsEveryAddress(route, regional, a)
		}
		if refusedIn(r.Region) || a.readsRegion && slices.ContainsFunc(regions(), refusedIn) {
			return false
		}
	}
	return true
}

func (c *Checker) allowsEveryAddress(route *resource.Route, r policy.Request, a *analysis) bool {
	for _, address := range a.addresses {
		r.SourceIP = address
		if !c.config.Decide(route, r, nil).Allow {
			return false
		}
	}
	return len(a.addresses) > 0
}
