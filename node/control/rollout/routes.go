package rollout

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxRouteWarnings limits the number of causes that a status lists, and therefore the number of metric
// series.
const maxRouteWarnings = 20

// routeReview caches the route warnings until the view or the set of working proxies changes. The zero value
// is ready to use.
type routeReview struct {
	mu       sync.Mutex // guards all fields
	view     *state.View
	troubles map[string]string
	found    routeOutages
}

// routeOutages is the immutable result of a routeReview.
type routeOutages struct {
	warnings []*iapmeshv1.Warning
	lost     map[string][]string // see topology.lostRoutes
}

// routeWarnings returns warnings for routes that the working proxies cannot serve. The warnings are derived
// from what the routes need, so they persist after a proxy leaves the mesh.
func (t *Tracker) routeWarnings(v *state.View) []*iapmeshv1.Warning {
	return t.reviewRoutes(v).warnings
}

func (t *Tracker) reviewRoutes(v *state.View) routeOutages {
	if len(v.Config.Routes) == 0 || v.Keyring.Unconfirmed() != nil { // a restore has its own warning
		return routeOutages{}
	}

	problems, ws := map[string]string{}, t.newWitnesses(v)
	for _, n := range v.Keyring.Nodes {
		if !n.HasRole(keyring.RoleProxy) {
			continue
		}
		if problem := ws.troubleOf(n); problem != "" {
			problems[n.ID] = problem
		}
	}

	r := &t.routes
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.view != v || !maps.Equal(r.troubles, problems) {
		r.view, r.troubles = v, problems
		w := newTopology(v, problems)
		r.found.warnings = slices.Concat(w.warnings(), providerSecretWarnings(v), missingProviderWarnings(v.Config))
		r.found.lost = w.lostRoutes()
	}
	return r.found
}

// troubleOf describes why a node is not working. It returns "" if the node is working, even if it is cut off
// from the leader, or has not yet had time to report to this leader.
func (ws *witnesses) troubleOf(n *keyring.Node) string {
	report, _ := ws.Reports.Get(n.ID)
	live := ws.Reports.Live(n.ID)
	_, leading := ws.Leading()
	switch {
	case n.State == keyring.NodeLeft:
		return "has left the mesh"
	case !n.Trusted():
		return "is " + string(n.State)
	case live && report.GetProblem() != "":
		return "cannot use the state"
	case live, n.ID == ws.NodeID:
		return ""
	case n.State != keyring.NodeExpired &&
		min(ws.since(leading), ws.since(n.StateSince)) <= keyring.LiveWithin:
		return ""
	case n.State == keyring.NodeActive && ws.stillServes(n):
		return "" // if a cut link keeps some users from a route, the link's warning names the route
	}
	return "is down or unreachable"
}

// stillServes reports whether requests can reach a proxy that does not report to the leader. Users connect to
// a public proxy directly, so it only has to run. Any other proxy must be reachable from another region.
func (ws *witnesses) stillServes(n *keyring.Node) bool {
	if ws.links().AwaitsAnswer(n) {
		return true
	}
	if n.Private || n.Addresses.DialOut {
		return ws.links().Answers(n.ID)
	}
	return ws.verdict(n) != noEvidence
}

// proxySet identifies a set of interchangeable proxies.
type proxySet struct {
	region, selector string
	dialOut, private bool
}

// topology models how requests get from users to applications. It mirrors planUpstreams in node/proxy.
type topology struct {
	view     *state.View
	troubles map[string]string // why each failed proxy is not working, by node ID
	// These lists hold one proxy for each proxySet, preferably a working proxy. Working proxies come first.
	entries  []*keyring.Node // proxies that accept user connections
	inRegion map[string][]*keyring.Node
}

func newTopology(v *state.View, problems map[string]string) *topology {
	w := &topology{view: v, troubles: problems, inRegion: map[string][]*keyring.Node{}}
	proxies := slices.DeleteFunc(v.Keyring.NodesByRegion(), func(n *keyring.Node) bool {
		return !n.HasRole(keyring.RoleProxy)
	})
	slices.SortStableFunc(proxies, func(a, b *keyring.Node) int { return cmp.Compare(w.rank(a), w.rank(b)) })

	seen := map[proxySet]bool{}
	for _, n := range proxies {
		set := proxySet{n.Region, n.RouteSelector, n.Addresses.DialOut, n.Private}
		if seen[set] {
			continue
		}
		seen[set] = true
		w.inRegion[n.Region] = append(w.inRegion[n.Region], n)
		if !set.dialOut {
			w.entries = append(w.entries, n)
		}
	}

	return w
}

func (w *topology) works(n *keyring.Node) bool { return w.troubles[n.ID] == "" }

// rank orders proxies for sorting: working proxies first, then proxies that can come back, then proxies that
// are permanently gone.
func (w *topology) rank(n *keyring.Node) int {
	switch {
	case w.works(n):
		return 0
	case !n.State.Final():
		return 1
	}
	return 2
}

// warnings returns one warning for each reason why routes cannot be served.
func (w *topology) warnings() (out []*iapmeshv1.Warning) {
	var causes, rest []string
	var served []*resource.Route
	routes := map[string][]string{}
	for _, r := range w.view.Config.Routes {
		switch cause := w.obstacle(r); {
		case cause == "":
			served = append(served, r)
		case routes[cause] != nil:
			routes[cause] = append(routes[cause], r.Name)
		case len(causes) < maxRouteWarnings:
			causes, routes[cause] = append(causes, cause), []string{r.Name}
		default:
			rest = append(rest, r.Name)
		}
	}

	for _, cause := range causes {
		out = append(out, health.RouteWarning(routes[cause], cause))
	}
	if len(rest) > 0 {
		out = append(out, health.RouteWarning(rest, "more proxies are missing or not working"))
	}

	out = append(out, w.unusedUpstreamWarnings(served)...)
	for _, warning := range out {
		warning.Code, warning.Command = diag.WarnRouteNoProxy, "iapmesh get nodes"
	}
	return out
}

// unusedUpstreamWarnings returns a warning for each region in which the served routes have upstreams, but no
// proxy. A proxy that is merely down has its own warning.
func (w *topology) unusedUpstreamWarnings(served []*resource.Route) (out []*iapmeshv1.Warning) {
	routes := map[string][]string{} // by region
	for _, r := range served {
		serves := func(n *keyring.Node) bool { return !n.State.Final() && w.view.Selects(n, r) }
		seen := map[string]bool{"": true}
		for _, u := range r.Upstreams {
			if !seen[u.Region] && !slices.ContainsFunc(w.inRegion[u.Region], serves) {
				routes[u.Region] = append(routes[u.Region], r.Name)
			}
			seen[u.Region] = true
		}
	}

	regions := slices.Sorted(maps.Keys(routes))
	for _, region := range regions[:min(len(regions), maxRouteWarnings)] {
		names := routes[region]
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM, Subject: names[0], Objects: diag.Route.Refs(names...),
			Text: fmt.Sprintf("no proxy in region %s serves %s, so the upstreams in that region get no requests",
				region, health.Routes(names)),
		})
	}
	return out
}

// lostRoutes returns, by region, the routes that cannot be served because the region's proxies are down. It
// ignores dial-out proxies, because users do not connect to them, and the route warning already names their
// region.
func (w *topology) lostRoutes() map[string][]string {
	lost := map[string][]string{}
	for _, r := range w.view.Config.Routes {
		if w.obstacle(r) == "" {
			continue
		}

		noEntry, listed := w.entryObstacle(r) != "", map[string]bool{}
		for _, n := range w.entries {
			needed := w.view.Selects(n, r) && (noEntry && !n.Private || hasUpstreamIn(r, n.Region))
			if needed && !w.works(n) && !n.State.Final() && !listed[n.Region] {
				lost[n.Region], listed[n.Region] = append(lost[n.Region], r.Name), true
			}
		}
	}
	return lost
}

func hasUpstreamIn(r *resource.Route, region string) bool {
	return slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool { return u.Region == region })
}

// entryObstacle explains why no proxy can accept user requests for a route. It returns "" if some proxy can.
func (w *topology) entryObstacle(r *resource.Route) string {
	public := func(n *keyring.Node) bool { return !n.Private }
	// A private proxy never forwards to another proxy, and connects only within its region.
	canAccept := func(n *keyring.Node) bool {
		return w.view.Selects(n, r) && (public(n) || len(r.Upstreams) == 0 || hasUpstreamIn(r, n.Region))
	}
	if why := w.whyUnavailable(w.entries, canAccept); why != "" {
		return "no proxy is accepting user requests: " + why
	}
	if why := w.whyUnavailable(w.entries, public); why != "" && len(r.IdentityProviders) > 0 {
		return "no proxy can sign users in: " + why
	}
	return ""
}

// obstacle explains why a route cannot be served, or returns "" if it can.
func (w *topology) obstacle(r *resource.Route) string {
	if why := w.entryObstacle(r); why != "" {
		return why
	}

	serves := func(n *keyring.Node) bool { return w.view.Selects(n, r) }
	var causes []string
	seen := map[string]bool{}
	for _, u := range r.Upstreams {
		if seen[u.Region] {
			continue
		}
		seen[u.Region] = true

		why := ""
		if u.Region != "" {
			why = w.whyUnavailable(w.inRegion[u.Region], serves)
		}

		switch {
		case why != "":
			causes = append(causes, fmt.Sprintf("no proxy can reach the upstreams in region %s: %s", u.Region, why))
		case !r.IsFleet(): // fleet servers are not interchangeable, so all must be reachable
			return ""
		}
	}

	slices.Sort(causes)
	return strings.Join(slices.Compact(causes), "; ")
}

// whyUnavailable explains why there is no working proxy for which fits returns true. It returns "" if there
// is such a proxy.
func (w *topology) whyUnavailable(proxies []*keyring.Node, fits func(*keyring.Node) bool) string {
	switch i := slices.IndexFunc(proxies, fits); {
	case len(proxies) == 0:
		return "none has joined"
	case i < 0:
		return "the existing proxies only serve other routes"
	case !w.works(proxies[i]):
		return proxies[i].Name + " " + w.troubles[proxies[i].ID]
	}
	return ""
}

// providerSecretWarnings returns warnings for identity providers that routes use but whose client secret is
// not set.
func providerSecretWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for _, name := range slices.Sorted(maps.Keys(v.Config.Providers)) {
		secret := v.Config.Providers[name].OIDC.ClientSecret.Secret
		if secret == "" || v.Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret(secret)] != nil {
			continue
		}

		var routes []string
		for _, r := range v.Config.Routes {
			if slices.Contains(r.IdentityProviders, name) {
				routes = append(routes, r.Name)
			}
		}

		if len(routes) > 0 {
			out = append(out, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_ROUTE, Subject: routes[0], Code: diag.WarnRouteSecret,
				Objects: append(diag.Route.Refs(routes...), diag.Secret.Ref(secret), diag.IdentityProvider.Ref(name)),
				Command: phrase.SetSecret(secret),
				Text: fmt.Sprintf("nobody can sign in to %s with %s: its client secret %s is not set",
					health.Routes(routes), name, secret),
			})
		}
	}
	return out
}

// missingProviderWarnings returns warnings for user-facing routes that have no identity provider.
func missingProviderWarnings(c *resource.Configuration) (out []*iapmeshv1.Warning) {
	var rest []string
	for _, w := range c.MissingProviders() {
		name := w.Resource.Name
		if len(out) == maxRouteWarnings {
			rest = append(rest, name)
			continue
		}

		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_ROUTE, Subject: name, Code: diag.WarnRouteNoProvider,
			Command: "iapmesh get route " + name + " -o yaml",
			Text:    fmt.Sprintf("nobody can sign in to route %s: %s", name, w.Text),
		})
	}

	if len(rest) > 0 {
		w := health.RouteWarning(rest, "identity_providers is also missing")
		w.Code = diag.WarnRouteNoProvider
		out = append(out, w)
	}
	return out
}

// aggregatorWarnings returns a warning if the mesh has no aggregator. It stays quiet for a mesh that has no
// routes and has never had an aggregator, because that mesh is still being set up.
func aggregatorWarnings(v *state.View) []*iapmeshv1.Warning {
	needed := len(v.Config.Routes) > 0
	for _, n := range v.Keyring.Nodes {
		if n.HasRole(keyring.RoleAggregator) && n.Trusted() {
			return nil
		}
		needed = needed || n.HasRole(keyring.RoleAggregator)
	}
	if !needed || v.Keyring.Unconfirmed() != nil {
		return nil
	}
	return []*iapmeshv1.Warning{{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT, Command: "iapmesh grant role --help",
		Code: diag.WarnAuditNoAggregator,
		Text: "the mesh has no aggregator: audit records stay on the nodes, and when a node's log is full, its " +
			"users get 503",
	}}
}
