package rollout

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxAffectedRoutes limits the routes that addAffectedRoutes lists in all warnings together. Thousands of
// proxies may each have a warning that affects thousands of routes.
const maxAffectedRoutes = 200_000

// impact finds the routes that are affected by warnings about other objects, such as nodes and hosts.
type impact struct {
	*Tracker
	view      *state.View
	lost      map[string][]string // see topology.lostRoutes
	reachable []string            // the route selectors of the proxies that users can connect to
	cache     map[proxyFault][]string
}

// proxyFault identifies a kind of warning on a set of interchangeable proxies. Even thousands of proxies form
// only a few such sets, because they have only a few route selectors.
type proxyFault struct {
	kind iapmeshv1.WarningKind
	proxySet
}

// addAffectedRoutes adds the routes that each warning affects to its objects and its text.
func (t *Tracker) addAffectedRoutes(v *state.View, warnings []*iapmeshv1.Warning) {
	if len(warnings) == 0 {
		return
	}

	im := &impact{Tracker: t, view: v, reachable: t.reachableSelectors(v, warnings),
		lost: t.reviewRoutes(v).lost, cache: map[proxyFault][]string{}}
	share := maxAffectedRoutes / len(warnings)
	for _, w := range warnings {
		if routes := im.of(w); len(routes) > 0 {
			w.Text += ". This affects " + health.Routes(routes)
			w.Objects = append(w.Objects, diag.Route.Refs(routes[:min(len(routes), share)]...)...)
			w.Incomplete = w.Incomplete || len(routes) > share
		}
	}
}

// of returns the routes that a warning affects. An unreachable proxy affects only the routes that have no
// other proxy, because clients fail over. A proxy that responds with errors affects all of its routes.
func (im *impact) of(w *iapmeshv1.Warning) []string {
	all := func(*resource.Route) bool { return true }

	switch w.Kind {
	case iapmeshv1.WarningKind_WARNING_KIND_RESTORATION:
		return im.routes(all)
	case iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN:
		return im.lost[w.Subject]
	case iapmeshv1.WarningKind_WARNING_KIND_USER_PORT:
		return im.ofProxy(w, func(r *resource.Route) bool { return !slices.ContainsFunc(im.reachable, r.Selected) })
	case iapmeshv1.WarningKind_WARNING_KIND_CLOCK, iapmeshv1.WarningKind_WARNING_KIND_NODE_PROBLEM,
		iapmeshv1.WarningKind_WARNING_KIND_COPY:
		return im.ofProxy(w, all)
	case iapmeshv1.WarningKind_WARNING_KIND_AUDIT:
		if report, _ := im.Reports.Get(w.Subject); report.GetAuditFullness() >= 1 {
			return im.ofProxy(w, func(r *resource.Route) bool { return !r.ServeUnrecorded() })
		}
	case iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_MISSING,
		iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE_FILE:
		return im.ofHosts(diag.Host.Names(w.Objects))
	case iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN, iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER:
		if w.Code == diag.WarnAccountCheck {
			return nil
		}
		return im.routes(func(r *resource.Route) bool { return slices.Contains(r.IdentityProviders, w.Subject) })
	}
	return nil
}

func (im *impact) routes(match func(*resource.Route) bool) (names []string) {
	for _, r := range im.view.Config.Routes {
		if match(r) {
			names = append(names, r.Name)
		}
	}
	return names
}

// ofProxy returns the matching routes whose requests pass through the warning's node. A private proxy, or one
// that dials out, handles only the routes that have an upstream in its region.
func (im *impact) ofProxy(w *iapmeshv1.Warning, match func(*resource.Route) bool) []string {
	n := im.view.Keyring.Nodes[w.Subject]
	if n == nil || !n.Trusted() || !n.HasRole(keyring.RoleProxy) {
		return nil
	}

	key := proxyFault{w.Kind, proxySet{n.Region, n.RouteSelector, n.Addresses.DialOut, n.Private}}
	if _, cached := im.cache[key]; !cached {
		im.cache[key] = im.routes(func(r *resource.Route) bool {
			return (!key.dialOut && !key.private || hasUpstreamIn(r, n.Region)) && im.view.Selects(n, r) && match(r)
		})
	}
	return im.cache[key]
}

// ofHosts returns the routes that are served on the given hosts. A failure of the sign-in host affects every
// route that requires sign-in.
func (im *impact) ofHosts(hosts []string) []string {
	failing := map[string]bool{}
	for _, host := range hosts {
		failing[host] = true
	}

	signIn := im.view.Config.Settings != nil && failing[im.view.Config.Settings.SignInHost]
	return im.routes(func(r *resource.Route) bool {
		return signIn && len(r.IdentityProviders) > 0 ||
			slices.ContainsFunc(r.Hosts, func(host string) bool { return failing[host] })
	})
}

// reachableSelectors returns the route selectors of the working public proxies whose HTTPS listener is open.
func (t *Tracker) reachableSelectors(v *state.View, warnings []*iapmeshv1.Warning) []string {
	closed, selectors := map[string]bool{}, map[string]bool{}
	for _, w := range warnings {
		closed[w.Subject] = closed[w.Subject] || w.Kind == iapmeshv1.WarningKind_WARNING_KIND_USER_PORT
	}

	ws := t.newWitnesses(v)
	for _, n := range v.Keyring.TrustedNodes() {
		public := n.HasRole(keyring.RoleProxy) && !n.Private && !n.Addresses.DialOut
		if public && !selectors[n.RouteSelector] && !closed[n.ID] && ws.troubleOf(n) == "" {
			selectors[n.RouteSelector] = true
		}
	}
	return slices.Collect(maps.Keys(selectors))
}
