package console

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These pages are not live: each time that they are shown, all proxies are asked.

// connectionLister asks the proxies.
type connectionLister interface {
	ListConnections(
		context.Context, *iapmeshv1.ListConnectionsRequest,
	) (*iapmeshv1.ListConnectionsResponse, error)
}

func (v *visit) listConnections(
	req *iapmeshv1.ListConnectionsRequest,
) (*iapmeshv1.ListConnectionsResponse, error) {
	if v.cfg.Connections != nil {
		return v.cfg.Connections.ListConnections(v.r.Context(), req)
	}
	v.needsLeader = true
	return ask(v, iapmeshv1.NewConnectionServiceClient, iapmeshv1.ConnectionServiceClient.ListConnections, req)
}

type connectionsPage struct {
	User       string
	Routes     []option
	Incomplete *note
	Open       *table
	Unanswered *table
	Needs      string
}

func (v *visit) connections() (*screen, error) {
	query := v.r.URL.Query()
	req := &iapmeshv1.ListConnectionsRequest{
		User:  strings.ToValidUTF8(strings.TrimSpace(query.Get("user")), "?"),
		Route: strings.ToValidUTF8(query.Get("route"), "?")}
	resp, err := v.listConnections(req)
	if err != nil {
		return nil, err
	}
	data := connectionsPage{User: req.User, Routes: v.routesWithConnections(req.Route),
		Incomplete: incompleteNote(resp), Unanswered: v.unanswered(resp),
		Open: &table{Columns: []string{"User", "Connection", "Server", "Started", "Proxy", ""}}}
	users := map[string]bool{}
	for _, c := range resp.Connections {
		users[c.Subject] = true
	}
	var shown []*iapmeshv1.Connection
	shown, data.Open.Pages = pageOf(v, "skip", resp.Connections)
	for _, c := range shown {
		v.addConnection(data.Open, c)
	}
	if !v.may(keyring.Operator) && len(shown) > 0 {
		data.Needs = v.needs(keyring.Operator, "end connections")
	}
	s := &screen{Section: "Sessions", Title: "Connections", Command: "iapmesh get connections",
		Lead: "SSH, database, kubectl and tunnel connections in all regions. This page does not refresh " +
			"automatically."}
	if req.User != "" {
		s.Command += " --user " + argument(req.User)
	}
	if req.Route != "" {
		s.Command += " --route " + argument(req.Route)
	}
	open, filtered := count(len(resp.Connections), "connection"), req.User != "" || req.Route != ""
	switch {
	case len(shown) == 0 && !resp.Complete:
		s.Heading = "No connections found, but some may be open"
	case len(shown) == 0 && filtered:
		s.Heading = "No matching connections"
	case len(shown) == 0:
		s.Heading = "No open connections"
		data.Open.Empty = "Websites and MCP servers are not listed here. Their users are under “Signed in”."
	case !resp.Complete:
		s.Heading = "At least " + open + agree(len(resp.Connections), " is", " are") + " open"
	case filtered:
		s.Heading = open + agree(len(resp.Connections), " matches", " match")
	default:
		s.Heading = count(len(users), "user") + agree(len(users), " has ", " have ") + open + " open"
	}
	if hints := v.filterHints(req.User, req.Route); len(shown) == 0 && hints != "" {
		s.Lead = hints
	}
	s.Data = data
	return s, nil
}

// filterHints says what may be wrong with a user and a route that have matched nothing.
func (v *visit) filterHints(user, route string) string {
	var hints []string
	if user != "" && !strings.ContainsAny(user, "@/") {
		hints = append(hints, "To find a user, enter the full email address or PROVIDER/ID.")
	}
	if route != "" && v.view.Config.Route(route) == nil {
		hints = append(hints, "The mesh currently has no route “"+printable(clip(route))+"”.")
	}
	return strings.Join(hints, " ")
}

// routesWithConnections are the choices of the filter.
func (v *visit) routesWithConnections(chosen string) []option {
	all, known := options(chosen, "", "All routes"), chosen == ""
	for _, r := range v.view.Config.Routes {
		if r.TCPPort() != "" || r.Kubernetes != nil {
			all, known = append(all, options(chosen, r.Name, r.Name)...), known || r.Name == chosen
		}
	}
	if !known {
		all = append(all, options(chosen, chosen, printable(chosen))...)
	}
	return all
}

func incompleteNote(resp *iapmeshv1.ListConnectionsResponse) *note {
	if resp.Complete {
		return nil
	}
	n := &note{Class: "warnbg", Head: "This list is incomplete."}
	if silent := len(resp.Unanswered); silent > 0 {
		n.Text = number(silent) + agree(silent, " proxy", " proxies") + " did not respond: see below. "
	}
	if resp.Truncated {
		n.Text += "Older connections are omitted. Filter by user or route."
	}
	return n
}

func (v *visit) unanswered(resp *iapmeshv1.ListConnectionsResponse) *table {
	t := &table{Caption: "Proxies whose connections are unknown", Columns: []string{"Proxy", "Region", "Why"}}
	var shown []*iapmeshv1.UnansweredNode
	shown, t.Pages = pageOf(v, "skip-nodes", resp.Unanswered)
	for _, n := range shown {
		t.add(cell{Text: n.Node, Link: "/nodes/" + url.PathEscape(n.NodeId)}, cell{Text: n.Region},
			cell{Text: sentence(n.Reason)})
	}
	return t
}

// kubernetesNames are those of the connections that are no tunnel. Never written.
var kubernetesNames = map[string]string{"exec": "kubectl exec", "attach": "kubectl attach",
	"portforward": "kubectl port-forward", "proxy": "Kubernetes proxy", "kubernetes": "Kubernetes"}

func userOfConnection(c *iapmeshv1.Connection) string { return cmp.Or(c.Email, c.Subject, "Anonymous") }

// howConnected is "SSH as deploy".
func howConnected(c *iapmeshv1.Connection) string {
	how := cmp.Or(protocolNames[c.Protocol], kubernetesNames[c.Protocol], c.Protocol)
	if c.Account != "" {
		how += " as " + c.Account
	}
	return how
}

func (v *visit) addConnection(t *table, c *iapmeshv1.Connection) {
	name, id := userOfConnection(c), url.PathEscape(c.Id)
	user, proxy := cell{Text: name, Small: c.SourceAddress}, cell{Text: c.Node, Small: c.Region}
	if c.Subject != "" {
		user.Link = userLink(name)
	}
	if c.FromNodeId != "" {
		proxy.Small += ", through " + v.nodeName(c.FromNodeId)
	}
	started := cell{Text: "unknown"}
	if c.StartedAt != nil {
		at, now := c.StartedAt.AsTime(), v.cfg.Now()
		started = cell{Text: when(at, now), Small: "just now"}
		if open := now.Sub(at); open >= time.Second {
			started.Small = "for " + span(open)
		}
	}
	var end cell
	if v.may(keyring.Operator) {
		end.Action = &action{URL: "/connections/" + id + "/end", Class: dangerous, Text: "End…",
			Hidden: "the connection from " + name + " to " + cmp.Or(c.Server, c.Route)}
	}
	t.add(user,
		cell{Text: howConnected(c), Small: fmt.Sprintf("Request %.8s", c.Id), SmallLink: "/requests/" + id},
		cell{Text: cmp.Or(c.Server, "unknown"), Small: "Route " + c.Route}, started, proxy, end)
}

func (v *visit) waysToEndConnection() (*screen, error) {
	if v.tried != nil {
		return v.tried, nil
	}
	id := strings.ToValidUTF8(v.r.PathValue("connection"), "?")
	resp, err := v.listConnections(&iapmeshv1.ListConnectionsRequest{Id: id})
	switch {
	case err != nil:
		return nil, err
	case len(resp.Connections) == 0 && resp.Complete:
		return nil, fault.New(fault.NotFound, "this connection is no longer open")
	case len(resp.Connections) == 0:
		return nil, fault.New(fault.Unavailable, "the connection was not found, but some proxies did not respond")
	}
	c := resp.Connections[0]
	// With the whole id, the button can end only the connection that the page shows.
	data := ways{URL: "/connections/" + url.PathEscape(c.Id) + "/end", Reason: v.reason(),
		Back: cell{Text: "Cancel", Link: "/connections"}}
	w := way{Title: howConnected(c),
		For: "Server " + cmp.Or(c.Server, "unknown") + ", route " + c.Route + ".",
		Effects: []cell{{Text: "The connection closes immediately. Unsaved work may be lost."},
			{Text: "The user sees your reason, but not your name."},
			{Text: "They stay signed in, and can connect again. To prevent that, block them under “Signed in”."}}}
	if v.may(keyring.Operator) {
		w.Button = &action{Do: "end", Class: final, Text: "End the connection"}
	} else {
		data.Needs = v.needs(keyring.Operator, "end connections")
	}
	data.Ways = []way{w}
	return &screen{Section: "Sessions", Title: "End a connection", Data: data,
		Heading: "End this connection from " + userOfConnection(c) + "?", Lead: "Nothing has been changed yet.",
		Command: "iapmesh delete connection " + argument(c.Id) + " --reason TEXT"}, nil
}

// endConnection answers with a page of its own. A redirect could not prove that a proxy has confirmed.
func (v *visit) endConnection() (string, error) {
	if v.r.PostFormValue("do") != "end" {
		return "", errNoSuchButton
	}
	id := strings.ToValidUTF8(v.r.PathValue("connection"), "?")
	resp, err := ask(v, iapmeshv1.NewConnectionServiceClient, iapmeshv1.ConnectionServiceClient.EndConnection,
		&iapmeshv1.EndConnectionRequest{Id: id, Reason: strings.ToValidUTF8(v.reason(), "?")})
	if fault.Is(err, fault.Conflict) {
		return "", unconfirmed{err}
	}
	if err != nil {
		return "", err
	}
	c := resp.Connection
	v.tried = &screen{Section: "Sessions", Title: "The connection has ended",
		Heading: "The connection from " + userOfConnection(c) + " has ended",
		Lead:    "Confirmed by " + list(resp.ConfirmedBy) + ". The user can connect again.",
		Command: "iapmesh delete connection " + argument(c.Id) + " --reason TEXT",
		Data:    ways{Done: true, Back: cell{Text: "Show who is connected now", Link: "/connections"}}}
	if resp.StatementMayRun {
		v.tried.Lead += " The proxy has not confirmed that it canceled the running statement. The statement may " +
			"still run and commit: check the database."
	}
	var silent []string
	for _, n := range resp.Unanswered {
		silent = append(silent, n.Node)
	}
	if len(silent) > 0 {
		v.tried.Lead += " No response from " + health.Some(silent) + ". If the connection also passed through " +
			"there, that leg may still be open."
	}
	return "", nil
}

// unconfirmed is the error of a change that may have been made.
type unconfirmed struct{ error }

func (e unconfirmed) Unwrap() error { return e.error }
