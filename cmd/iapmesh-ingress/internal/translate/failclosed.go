package translate

import (
	"net/http"
	"reflect"
	"slices"

	networkingv1 "k8s.io/api/networking/v1"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	"github.com/iapmesh/iapmesh/policy"
)

// closed returns an invalid Ingress's routes with a rule that denies everyone. Keeping the routes preserves
// the Ingress's claim to its hosts. A route is omitted if the zone no longer admits it, or if the Ingress no
// longer lists its host.
func (in *Input) closed(ing *networkingv1.Ingress, stored []resource.Document) (routes []resource.Document) {
	for _, doc := range stored {
		route := *routeIn(doc)
		listed := slices.ContainsFunc(ing.Spec.Rules,
			func(rule networkingv1.IngressRule) bool { return slices.Contains(route.Hosts, rule.Host) })
		// A route without upstreams was emptied earlier, and is only waiting to be deleted.
		if !listed || len(route.Upstreams) == 0 {
			continue
		}

		// The Service may point anywhere by now, so the proxies must not even send it health checks.
		route.Health = resource.HealthPassive
		if denied, ok := in.denyAll(route, doc.Source); ok {
			routes = append(routes, denied)
		}
	}
	return routes
}

// emptied returns versions of the stored routes that keep only their address and deny everyone. It is the
// last resort for routes that cannot be deleted, for example because a Policy refers to them. A route that
// the controller cannot edit is returned unchanged.
func (in *Input) emptied(stored []resource.Document) (routes []resource.Document) {
	for _, doc := range stored {
		old := routeIn(doc)
		empty := resource.Route{Kind: old.Kind, Name: old.Name, Zone: old.Zone, Hosts: old.Hosts, Path: old.Path,
			ExactPaths: old.ExactPaths, FrameOrigins: old.FrameOrigins, // must match across all routes of a host
			Answer: resource.Answer{Status: http.StatusForbidden}}

		if denied, ok := in.denyAll(empty, doc.Source); ok && zonecheck.Editable(in.Config, old) {
			doc = denied
		}
		routes = append(routes, doc)
	}
	return routes
}

// denyAll returns a version of route that denies everyone, and reports whether the zone admits that version.
func (in *Input) denyAll(route resource.Route, source string) (resource.Document, bool) {
	route.Deny = denyAnyone()
	doc, err := resource.NewDocument(&route, source)
	return doc, err == nil && zonecheck.CheckRoute(in.Config, &route) == nil
}

func denyAnyone() []policy.Item { return []policy.Item{{Anyone: true}} }

// OpenRoutes returns the names of the stored routes that do not deny everyone.
func (r *Result) OpenRoutes() (names []string) {
	for _, doc := range r.Stored {
		if route := routeIn(doc); !reflect.DeepEqual(route.Deny, denyAnyone()) {
			names = append(names, route.Name)
		}
	}
	return names
}
