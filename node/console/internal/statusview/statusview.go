// Package statusview presents the leader's warnings and the health of routes, for all console sections.
package statusview

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Problem combines a warning with advice, usually from warn.AdviceAbout, and links to its subject.
func Problem(r *web.Request, w *iapmeshv1.Warning, a warn.Advice) ui.Problem {
	name, link := escape.Lines(w.Subject), ui.Cell{}
	if slices.Contains(ProviderWarnings, w.Kind) {
		link = ui.Cell{Text: "Show the identity providers", Link: "/access/providers"}
	} else if request := emergencyOf(r, w); request != nil {
		link = ui.Cell{Text: "Show the request and its activity", Link: ui.AccessRequestURL(request.Id)}
		a.Meaning += " Their reason: “" + escape.Lines(request.Reason) + "”"
	} else if n := r.View.Keyring.Nodes[w.Subject]; n != nil {
		name, link = n.Name, ui.Cell{Text: "Show " + n.Name, Link: "/nodes/" + n.ID}
	} else if k := r.View.Keyring.Keys[w.Subject]; k != nil {
		name, link = k.Name, ui.Cell{Text: "Show the key " + k.Name, Link: "/keys/" + k.ID}
	} else if isAboutRoute(w) && r.View.Config.Route(w.Subject) != nil {
		link = ui.Cell{Text: "Show the route " + name, Link: ui.RouteURL(name)}
	}

	title := strings.Replace(a.Title, "%s", name, 1)
	if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_ROUTE && len(diag.Route.Names(w.Objects)) > 1 {
		title = "Several routes cannot be served"
	}
	if w.Count > 0 {
		noun := "node"
		if w.Subject == health.SubjectManyRegions {
			noun = "region"
		}
		title = ui.Count(w.Count, noun) + " have the same problem"
		link = ui.Cell{Text: "Show the nodes", Link: "/nodes"}
	}
	return ui.Problem{Title: title, Urgent: a.Urgent,
		Meaning: ui.Sentence(r.Humanize(w.Text)) + " " + a.Meaning, Do: a.Do, Link: link,
		Command: compat.VerbFirst(w.Command)}
}

// Problems lists the warnings that concern a node, key or route, for the object's own page. It leaves out
// node outages, which a node's page shows in its heading.
func Problems(r *web.Request, kind diag.Kind, name string) (problems []ui.Problem) {
	uncertain := false
	for _, w := range r.Status().Warnings {
		switch {
		case IsOutage(w):
		case kind == diag.Node && w.Subject != name && w.Subject != health.SubjectManyNodes:
			// Skip warnings about other subjects, which list this node only because it reported them.
		case diag.Concerns(w, kind, name):
			// Show the warning under this object's name, not under the name of another route or key.
			if diag.Concerns(w, kind, w.Subject) {
				w = proto.CloneOf(w)
				w.Subject = name
			}
			p := Problem(r, w, warn.AdviceAbout(w))
			if w.Subject == name {
				p.Link = ui.Cell{}
			}
			problems = append(problems, p)
		case w.Incomplete && canConcern(w, kind):
			uncertain = true
		}
	}

	if uncertain {
		problems = append(problems, ui.Problem{Title: "Another problem may affect this " + string(kind),
			Meaning: "A current warning does not list everything that it affects.", Do: "review the warnings.",
			Link: ui.Cell{Text: "Open the overview", Link: "/"}})
	}
	return problems
}

// canConcern reports whether an incomplete warning may have omitted objects of the given kind.
func canConcern(w *iapmeshv1.Warning, kind diag.Kind) bool {
	return kind == diag.Node || len(kind.Names(w.Objects)) > 0 ||
		kind == diag.Route && (isAboutRoute(w) || warn.AdviceFor(w.Kind).Urgent)
}

// emergencyOf returns the self-approved request that a warning is about, or nil.
func emergencyOf(r *web.Request, w *iapmeshv1.Warning) *iapmeshv1.AccessRequest {
	ids := diag.Membership.Names(w.Objects)
	if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL || len(ids) == 0 {
		return nil
	}
	return r.View.AccessRequest(ids[0])
}

func isAboutRoute(w *iapmeshv1.Warning) bool {
	return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM ||
		w.Kind == iapmeshv1.WarningKind_WARNING_KIND_ROUTE
}

// IsOutage reports whether a warning is about a node that is down, unreachable or quarantined.
func IsOutage(w *iapmeshv1.Warning) bool {
	return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN ||
		w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED ||
		w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED
}

// ProviderWarnings are the warnings whose subject is an identity provider.
var ProviderWarnings = []iapmeshv1.WarningKind{ // read-only
	iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER, iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN,
	iapmeshv1.WarningKind_WARNING_KIND_NO_GROUPS,
}

// RouteHealth summarizes the health of a route's upstreams.
func RouteHealth(r *web.Request, route *resource.Route) ui.Cell {
	upstreams := r.Upstreams(route)
	state, text := access.Health(upstreams)
	isFailing := func(u access.Upstream) bool { return u.State == access.Failing }
	switch {
	case state == "":
		return ui.Cell{State: ui.Off, Text: "none"}
	case r.NoLeader:
		return ui.Cell{State: ui.Off, Text: "unknown"}
	case state == access.Unreported:
		return ui.Cell{State: ui.Off, Text: text}
	case state == access.Failing && !slices.ContainsFunc(upstreams, isFailing): // only a link is broken
		return ui.Cell{State: ui.Bad, Text: text}
	case state == access.Failing:
		return ui.Cell{State: ui.Bad, Text: "failing", Small: text}
	}
	return ui.Cell{State: ui.OK, Text: text}
}
