package rollout

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/links"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// upstreamWarnings returns warnings for failing upstreams, and for proxies in other regions that are running
// but unreachable. It leaves a proxy to the warnings about links if the node that reports it also reports
// its dials.
func (t *Tracker) upstreamWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	type at struct{ route, upstream, code string }
	type failing struct {
		first *iapmeshv1.FailingUpstream
		cause string
		nodes []*keyring.Node
	}
	found := map[at]*failing{}
	running := map[string]*keyring.Node{} // by name
	for n, report := range t.liveReports(v.Keyring.NodesByRegion()) {
		running[n.Name] = n
		for _, f := range report.GetFailingUpstreams() {
			code, cause := f.Code, wording.UpstreamCause(f.Error)
			if code == diag.WarnUpstreamLogin {
				continue // reported by a separate warning
			}
			if code != diag.WarnUpstreamMisconfigured {
				code = diag.WarnUpstreamDown // This includes any code that this leader does not know.
			}

			where := at{f.Route, f.Upstream, code}
			if found[where] == nil {
				found[where] = &failing{first: f, cause: cause}
			}
			found[where].nodes = append(found[where].nodes, n)
		}
	}

	for where, f := range found {
		more, objects := "", diag.Upstream.Refs(where.upstream)
		switch name, isNode := strings.CutPrefix(where.upstream, "node://"); {
		case !isNode:
		case running[name] == nil:
			continue // the node and any routes that depend on it have their own warnings
		default:
			f.nodes = slices.DeleteFunc(f.nodes, func(n *keyring.Node) bool {
				report, _ := t.Reports.Get(n.ID)
				return links.FailsToReach(v.Keyring, n, report.dials, running[name].Region)
			})
			if len(f.nodes) == 0 {
				continue
			}

			routes := routesVia(v, running[name])
			objects = slices.Concat(objects, diag.Node.Refs(running[name].ID), diag.Route.Refs(routes...))
			if len(routes) > 1 {
				more = ". This proxy serves " + health.Routes(routes)
			}
		}

		verdict := "does not answer"
		if where.code == diag.WarnUpstreamMisconfigured {
			verdict = "fails the HTTP check from"
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM, Subject: where.route, Since: f.first.Since,
			Code: where.code, Objects: append(objects, nodeRefs(f.nodes)...),
			Text: fmt.Sprintf("upstream %s of route %s %s %s (%s in total): %s%s", where.upstream, where.route,
				verdict, f.nodes[0].Name, phrase.Count(len(f.nodes), "node"), f.cause, more),
		})
	}
	return out
}

// routesVia returns all routes that other regions forward to a proxy. Nodes report an unreachable proxy under
// only one of these routes.
func routesVia(v *state.View, proxy *keyring.Node) (routes []string) {
	for _, r := range v.Config.Routes {
		if v.Selects(proxy, r) && hasUpstreamIn(r, proxy.Region) {
			routes = append(routes, r.Name)
		}
	}
	return routes
}
