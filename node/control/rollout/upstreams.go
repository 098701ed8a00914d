package rollout

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// upstreamWarnings are about applications that fail, and proxies of other regions that run but cannot be
// reached.
func (t *Tracker) upstreamWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	type at struct{ route, upstream string }
	type failing struct {
		first *iapmeshv1.FailingUpstream
		by    string // the node with the first name
		nodes int
	}
	found := map[at]*failing{}
	running := map[string]*keyring.Node{} // by name
	for _, n := range v.Keyring.NodesByRegion() {
		if !n.Trusted() || !t.Reports.Live(n.ID) {
			continue
		}
		running[n.Name] = n
		report, _ := t.Reports.Get(n.ID)
		for _, f := range report.GetFailingUpstreams() {
			if strings.HasPrefix(f.Error, health.LoginFailure) {
				continue // it has a warning of its own
			}

			where := at{f.Route, f.Upstream}
			if found[where] == nil {
				found[where] = &failing{first: f, by: n.Name}
			}
			found[where].nodes++
		}
	}
	for where, f := range found {
		var more string
		switch name, isNode := strings.CutPrefix(where.upstream, "node://"); {
		case !isNode:
			more = withoutProxy(v, where.route, where.upstream)
		case running[name] == nil:
			continue // it has its own warning, and so have the routes that no other proxy serves
		default:
			more = routesOver(v, running[name])
		}

		verdict := "does not answer"
		cause, misconfigured := strings.CutPrefix(f.first.Error, health.Misconfigured)
		if misconfigured {
			verdict = "fails the HTTP check from"
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM, Subject: where.route, Since: f.first.Since,
			Text: fmt.Sprintf("upstream %s of route %s %s %s (%s in total): %s%s", where.upstream, where.route,
				verdict, f.by, phrase.Count(f.nodes, "node"), cause, more),
		})
	}
	return out
}

// withoutProxy is a further sentence if the upstream's region has no proxy: its name may be misspelt.
func withoutProxy(v *state.View, route, url string) string {
	r := v.Config.Route(route)
	if r == nil {
		return ""
	}
	for _, u := range r.Upstreams {
		if strings.TrimSuffix(u.URL, "/") == url && u.Region != "" && !v.HasProxy(u.Region) {
			return fmt.Sprintf(". Its region %s has no proxy, so other regions connect to it directly", u.Region)
		}
	}
	return ""
}

// routesOver is a further sentence if several routes lead over a proxy: nodes report it for only one.
func routesOver(v *state.View, proxy *keyring.Node) string {
	var routes []string
	for _, r := range v.Config.Routes {
		if v.Selects(proxy, r) &&
			slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool { return u.Region == proxy.Region }) {
			routes = append(routes, r.Name)
		}
	}
	if len(routes) < 2 {
		return ""
	}
	return ". This proxy serves " + health.Routes(routes)
}
