package resource

import (
	"fmt"
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
)

// ForbiddenCacheHeaders returns the sorted keys of a route's response_headers that would let a shared cache
// publish an editor's route in a private zone. Proxies mark such a route's protected responses as private
// anyway. r need not be stored.
func (c *Configuration) ForbiddenCacheHeaders(r *Route) (names []string) {
	if editors := c.DelegatedZones[r.Zone]; editors == nil || editors.Public {
		return nil
	}

	overrides := cachecontrol.OverridesIn(r.ResponseHeaders)
	if len(overrides) == 0 || len(c.OwnerOnly(r)) > 0 {
		return nil
	}

	for name := range r.ResponseHeaders {
		if overrides[http.CanonicalHeaderKey(name)] != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// cachingHazards returns a hazard for each of the [Configuration.ForbiddenCacheHeaders].
func (c *Configuration) cachingHazards() (out []Hazard) {
	for _, r := range c.Routes {
		if len(r.Upstreams) == 0 { // response_headers apply only to an application's responses
			continue
		}

		for _, name := range c.ForbiddenCacheHeaders(r) {
			out = append(out, Hazard{
				Code: diag.FindingZonePublic, Resource: r.Ref(), Subject: http.CanonicalHeaderKey(name),
				OnlyIfEdited: true, // an owner may make the zone private
				Problem: fmt.Sprintf("response_headers: this %s lets a CDN or other shared cache serve protected "+
					"responses to anyone, although editors.public is false in Zone/%s", name, r.Zone),
				ClosedTo: "shared caches: proxies mark the responses as private",
				Remedy:   "remove public and s-maxage, or set editors.public in the Zone",
			})
		}
	}
	return out
}
