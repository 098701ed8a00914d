package accesspages

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/routetext"
)

// maxUpstreams is the maximum number of upstreams listed on an application's page. A fleet can have
// thousands.
const maxUpstreams = 6

// summary holds the facts shown at the top of an application's page.
type summary struct {
	Facts, Upstreams, Connect []ui.Cell
}

func summarize(r *web.Request, route *resource.Route) summary {
	state := statusview.RouteHealth(r, route)
	state.Label = "Health"

	facts := []ui.Cell{{Label: "Type", Text: typeOf(route)}, state,
		{Label: "Address", Text: strings.Join(access.Addresses(route), ", ")}}
	if headers := identityHeaders(route); headers != "" {
		facts = append(facts, ui.Cell{Label: "Identity headers", Text: headers})
	}
	if route.Assertion.BareGroups {
		facts = append(facts, ui.Cell{Label: "Group names", Text: "Sent without the provider's name"})
	}
	if contact := cmp.Or(route.Contact, r.View.Config.Settings.Contact); contact != "" {
		facts = append(facts, ui.Cell{Label: "Contact", Text: contact})
	}

	return summary{Facts: facts, Upstreams: upstreamCells(r, route), Connect: connectCells(route, r.PortalURL())}
}

// identityHeaders lists a route's claim headers, as in "Remote-Email: email, Remote-User: username".
func identityHeaders(route *resource.Route) string {
	var headers []string
	for name, claim := range route.Assertion.ClaimHeaders {
		headers = append(headers, name+": "+claim)
	}

	slices.Sort(headers)
	return strings.Join(headers, ", ")
}

func typeOf(route *resource.Route) string {
	switch {
	case route.IsFleet():
		return "SSH fleet"
	case route.Gateway() == resource.SchemeSSH:
		return "SSH"
	case route.Gateway() == resource.SchemePostgres:
		return "PostgreSQL"
	case route.Gateway() == resource.SchemeMySQL:
		return "MySQL"
	case route.TCPPort() != "":
		return "TCP"
	case route.MCP != nil:
		return "MCP"
	case route.Kubernetes != nil:
		return "Kubernetes"
	case route.Redirect != "":
		return "Redirect"
	case route.AnswersItself():
		return "Fixed response"
	}
	return "Web"
}

// upstreamCells returns the state of each upstream, labeled with its address. Failing upstreams come first.
func upstreamCells(r *web.Request, route *resource.Route) []ui.Cell {
	var failing, others []ui.Cell
	for i, u := range r.Upstreams(route) {
		c := ui.Cell{Label: escape.Lines(strings.TrimSpace(u.Server + " " + u.URL)), Text: u.State}
		if region := route.Upstreams[i].Region; region != "" {
			c.Label += " in " + region
		}

		switch {
		case len(u.UnreachableFrom) > 0 && u.State != access.Failing:
			c.State, c.Text = ui.Bad, "unreachable from "+health.Some(u.UnreachableFrom)
			failing = append(failing, c)
		case r.NoLeader || u.State == access.Unreported:
			c.State, c.Text = ui.Off, access.Unreported
			others = append(others, c)
		case u.State == access.Failing:
			c.State = ui.Bad
			failing = append(failing, c)
		default:
			c.State = ui.OK
			others = append(others, c)
		}
	}

	all := slices.Concat(failing, others)
	if more := len(all) - maxUpstreams; more > 0 {
		all = append(all[:maxUpstreams], ui.Cell{Label: "and " + ui.Number(more) + " more"})
	}
	return all
}

// connectCells lists the steps with which a user reaches an application. It assumes that all proxies use the
// portal's port.
func connectCells(route *resource.Route, portal *url.URL) []ui.Cell {
	exact := slices.IndexFunc(route.Hosts, func(host string) bool { return !strings.HasPrefix(host, "*") })
	host := route.Hosts[max(exact, 0)]
	if !route.IsFleet() {
		host = strings.Replace(host, "*", "NAME", 1)
	}

	login := ui.Cell{Text: "iapmesh login " + portal.Host, Copy: true}
	if c := routetext.Connect(route, host); c != nil {
		command := ui.Cell{Text: c.Command, Copy: true, Small: c.Then}
		if c.Local != "" {
			command.Small = "Then connect your client to " + c.Local + "."
		}
		return []ui.Cell{login, command}
	}

	if port := portal.Port(); port != "" {
		host += ":" + port
	}
	address := "https://" + host + cmp.Or(route.Path, "/")
	switch {
	case route.Kubernetes != nil:
		return []ui.Cell{login, {Text: "iapmesh kubeconfig --all --merge", Copy: true, Small: "Then use kubectl."}}
	case route.MCP != nil:
		return []ui.Cell{{Text: address, Copy: true, Small: "Add this URL to an MCP client."}}
	case exact < 0:
		return []ui.Cell{{Text: address, Code: true, Small: "Replace NAME, and open the URL in a browser."}}
	}
	return []ui.Cell{{Text: address, Copy: true, Small: "Open in the browser", SmallLink: address}}
}
