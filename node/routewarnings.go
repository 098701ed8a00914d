package node

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/upstream"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// routeWarnings say why this node refuses the users of some routes.
func (a *assembly) routeWarnings() []*iapmeshv1.Warning {
	if a.users == nil {
		return nil
	}
	return a.users.proxy.Warnings()
}

// anonymousShareWarnings says that this proxy records no more anonymous requests.
func (a *assembly) anonymousShareWarnings() []*iapmeshv1.Warning {
	if a.users == nil {
		return nil
	}
	err := a.spool.AdmitsAnonymous()
	if err == nil {
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT, Subject: a.id.NodeID,
		Text: "public routes that require an audit record refuse users who are not signed in: " + err.Error()}}
}

// describeUpstreams adds to a report the failing upstreams that fit into it, and a warning about the others.
// Each application is named once before any is named for a second route.
func describeUpstreams(r *iapmeshv1.NodeReport, failing []proxy.FailingUpstream) {
	var first, nodes, again []proxy.FailingUpstream
	seen := map[string]bool{}
	for _, f := range failing {
		switch {
		case strings.HasPrefix(f.Upstream, upstream.NodeURL):
			nodes = append(nodes, f)
		case seen[f.Upstream]:
			again = append(again, f)
		default:
			first = append(first, f)
		}
		seen[f.Upstream] = true
	}
	failing = slices.Concat(first, nodes, again)
	for _, f := range few(failing) {
		r.FailingUpstreams = append(r.FailingUpstreams, &iapmeshv1.FailingUpstream{
			Route: f.Route, Upstream: f.Upstream, Error: f.Err.Error(), Since: timestamppb.New(f.Since)})
	}
	rest := failing[len(r.FailingUpstreams):]
	if len(rest) == 0 {
		return
	}
	var routes []string
	for _, f := range rest {
		routes = append(routes, f.Route)
	}
	slices.Sort(routes)
	routes = slices.Compact(routes)
	r.Warnings = health.ForReport(slices.Insert(r.Warnings, 0, &iapmeshv1.Warning{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM, Subject: routes[0],
		Text: fmt.Sprintf("upstreams of %s are not responding either, such as %s: %v", health.Routes(routes),
			rest[0].Upstream, rest[0].Err),
	}))
}

func (a *assembly) failingAggregators() []collect.FailingAggregator {
	failing := a.shipper.Failing() // before the view, which they came from
	return stillAggregators(a.source.Load(), failing)
}

// stillAggregators leaves out those that were removed: nothing tries them again. Without a view, none fails.
func stillAggregators(v *state.View, failing []collect.FailingAggregator) []collect.FailingAggregator {
	return slices.DeleteFunc(failing, func(f collect.FailingAggregator) bool {
		n := v.Keyring.Nodes[f.Name]
		return n == nil || !n.Trusted() || !n.HasRole(keyring.RoleAggregator)
	})
}
