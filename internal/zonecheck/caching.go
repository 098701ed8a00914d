package zonecheck

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/hostpattern"
	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
	"github.com/iapmesh/iapmesh/node/resource"
)

// RefusedCacheHeaders returns the keys of a route's response_headers that editors cannot write, because a
// shared cache could then publish a zone that is not public. A route can keep the headers of its stored
// version, but cannot extend them to other hosts or paths.
func RefusedCacheHeaders(c *resource.Configuration, r *resource.Route) []string {
	if editors := c.DelegatedZones[r.Zone]; editors != nil && editors.Public {
		return nil
	}

	var kept map[string]string
	if stored := c.Route(r.Name); stored != nil && staysWithin(r, stored) {
		kept = stored.ResponseHeaders
	}
	return cachecontrol.Widened(kept, r.ResponseHeaders)
}

// staysWithin reports whether a route forwards only requests that its stored version forwards too.
func staysWithin(r, stored *resource.Route) bool {
	// The stored version has no upstreams, so it forwards nothing and its response_headers have had no effect.
	if len(stored.Upstreams) == 0 && len(r.Upstreams) > 0 {
		return false
	}

	isNew := func(host string) bool { return !hostpattern.Covers(stored.Hosts, host) }
	return !slices.ContainsFunc(r.Hosts, isNew) &&
		strings.HasPrefix(r.Path+"/", strings.TrimRight(stored.Path, "/")+"/") &&
		r.UpstreamPath == stored.UpstreamPath && r.TCPPort() == stored.TCPPort()
}

func checkCaching(c *resource.Configuration, r *resource.Route) (found resource.Violations) {
	for _, name := range RefusedCacheHeaders(c, r) {
		found.Add("response_headers", "this %s lets a CDN or other shared cache serve protected responses to "+
			"anyone. Editors of Zone/%s cannot add such a header, widen it, or extend it to other hosts or paths "+
			"(editors.public is false): remove the header or make it private, or ask an owner", name, r.Zone)
	}
	return found
}
