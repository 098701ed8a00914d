package zonecheck

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// checkCaching rejects the response headers with which a shared cache could publish a private zone. A stored
// header has no effect there, so it does not block other edits.
func checkCaching(c *resource.Configuration, r *resource.Route) (found resource.Violations) {
	var kept []string
	if stored := c.Route(r.Name); stored != nil {
		kept = c.ForbiddenCacheHeaders(stored)
	}

	for _, name := range c.ForbiddenCacheHeaders(r) {
		if !slices.ContainsFunc(kept, func(old string) bool { return strings.EqualFold(old, name) }) {
			found.Add("response_headers", "this %s lets a CDN or other shared cache serve protected responses to "+
				"anyone, which Zone/%s does not permit (editors.public is false): remove the header or make it "+
				"private, or ask an owner", name, r.Zone)
		}
	}
	return found
}
