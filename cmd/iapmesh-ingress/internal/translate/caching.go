package translate

import (
	"fmt"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
)

// omitCacheHeaders removes the caching headers that the route's zone does not permit. The route is safe
// without them, so the Ingress need not fail closed.
func (in *Input) omitCacheHeaders(route *resource.Route) {
	route.ResponseHeaders = maps.Clone(route.ResponseHeaders) // all routes of the Ingress share the original
	for _, name := range in.Config.ForbiddenCacheHeaders(route) {
		delete(route.ResponseHeaders, name)
	}
}

// omissionWarning describes the response headers of the template that some routes lack, or returns "".
func omissionWarning(template *resource.Route, routes []resource.Document) string {
	headers, addresses := map[string]bool{}, map[string]bool{}
	for _, doc := range routes {
		route := routeIn(doc)
		for name := range template.ResponseHeaders {
			if _, kept := route.ResponseHeaders[name]; !kept {
				headers[name], addresses[route.Hosts[0]+route.Path] = true, true
			}
		}
	}
	if len(headers) == 0 {
		return ""
	}

	return fmt.Sprintf("response_headers: omitted %s for %s, because a CDN or other shared cache could serve "+
		"protected responses to anyone. Remove public and s-maxage, or ask an owner to set editors.public in "+
		"Zone/%s", phrase.Some(slices.Sorted(maps.Keys(headers)), 3),
		phrase.Some(slices.Sorted(maps.Keys(addresses)), 3), template.Zone)
}
