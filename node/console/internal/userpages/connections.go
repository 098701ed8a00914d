package userpages

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These pages have no live updates, because rendering them queries every proxy.

type connectionLister interface {
	ListConnections(
		context.Context, *iapmeshv1.ListConnectionsRequest,
	) (*iapmeshv1.ListConnectionsResponse, error)
}

func (h *handlers) listConnections(
	r *web.Request, req *iapmeshv1.ListConnectionsRequest,
) (*iapmeshv1.ListConnectionsResponse, error) {
	if h.connections != nil {
		return h.connections.ListConnections(r.Context(), req)
	}
	r.NeedsLeader = true
	return web.Call(r, iapmeshv1.NewConnectionServiceClient, iapmeshv1.ConnectionServiceClient.ListConnections,
		req)
}

type connectionsPage struct {
	User       string
	Routes     []ui.Option
	Incomplete *ui.Note
	Open       *ui.Table
	Unanswered *ui.Table
	Needs      string
}

func (h *handlers) showConnections(r *web.Request) (*web.Page, error) {
	query := r.URL.Query()
	req := &iapmeshv1.ListConnectionsRequest{
		User:  strings.ToValidUTF8(strings.TrimSpace(query.Get("user")), "?"),
		Route: strings.ToValidUTF8(query.Get("route"), "?")}
	resp, err := h.listConnections(r, req)
	if err != nil {
		return nil, err
	}

	data := connectionsPage{User: req.User, Routes: routesWithConnections(r, req.Route),
		Incomplete: incompleteNote(resp), Unanswered: unanswered(r, resp),
		Open: &ui.Table{Columns: []string{"User", "Connection", "Server", "Started", "Proxy", ""}}}

	users := map[string]bool{}
	for _, c := range resp.Connections {
		users[c.Subject] = true
	}

	var shown []*iapmeshv1.Connection
	shown, data.Open.Pages = web.Paginate(r, "skip", resp.Connections)
	for _, c := range shown {
		addConnection(r, data.Open, c)
	}
	if len(shown) > 0 {
		data.Needs = r.RoleHint(keyring.Operator, "end connections")
	}

	s := &web.Page{Section: "Users", Title: "Connections", Command: "iapmesh get connections",
		Lead: "SSH, database, kubectl and tunnel connections in all regions. This page does not refresh " +
			"automatically."}
	if req.User != "" {
		s.Command += " --user " + shell.Quote(req.User)
	}
	if req.Route != "" {
		s.Command += " --route " + shell.Quote(req.Route)
	}

	open, filtered := ui.Count(len(resp.Connections), "connection"), req.User != "" || req.Route != ""
	switch {
	case len(shown) == 0 && !resp.Complete:
		s.Heading = "No connections found, but some may be open"
	case len(shown) == 0 && filtered:
		s.Heading = "No matching connections"
	case len(shown) == 0:
		s.Heading = "No open connections"
		data.Open.Empty = "Websites and MCP servers are not listed here. Their users are under “Sessions”."
	case !resp.Complete:
		s.Heading = "At least " + open + ui.Plural(len(resp.Connections), " is", " are") + " open"
	case filtered:
		s.Heading = open + ui.Plural(len(resp.Connections), " matches", " match")
	default:
		s.Heading = ui.Count(len(users), "user") + ui.Plural(len(users), " has ", " have ") + open + " open"
	}
	if hints := auditview.FilterHints(r, req.User, req.Route); len(shown) == 0 && hints != "" {
		s.Lead = hints
	}

	s.Data = data
	return s, nil
}

// routesWithConnections returns the options for the route filter, which lists the routes that can have
// connections.
func routesWithConnections(r *web.Request, chosen string) []ui.Option {
	all, known := ui.Options(chosen, "", "All routes"), chosen == ""
	for _, route := range r.View.Config.Routes {
		if route.TCPPort() != "" || route.Kubernetes != nil {
			all, known = append(all, ui.Options(chosen, route.Name, route.Name)...), known || route.Name == chosen
		}
	}
	if !known {
		all = append(all, ui.Options(chosen, chosen, escape.Lines(chosen))...)
	}
	return all
}

func incompleteNote(resp *iapmeshv1.ListConnectionsResponse) *ui.Note {
	if resp.Complete {
		return nil
	}
	n := &ui.Note{Class: "warnbg", Head: "This list is incomplete."}
	if silent := len(resp.Unanswered); silent > 0 {
		n.Text = ui.Count(silent, "proxy") + " did not respond: see below. "
	}
	if resp.Truncated {
		n.Text += "Older connections are omitted. Filter by user or route."
	}
	return n
}

func unanswered(r *web.Request, resp *iapmeshv1.ListConnectionsResponse) *ui.Table {
	t := &ui.Table{Caption: "Proxies whose connections are unknown", Columns: []string{"Proxy", "Region", "Why"}}
	var shown []*iapmeshv1.UnansweredNode
	shown, t.Pages = web.Paginate(r, "skip-nodes", resp.Unanswered)
	for _, n := range shown {
		t.Add(ui.Cell{Text: n.Node, Link: "/nodes/" + url.PathEscape(n.NodeId)}, ui.Cell{Text: n.Region},
			ui.Cell{Text: ui.Sentence(n.Reason)})
	}
	return t
}

// kubernetesNames maps Kubernetes connection protocols to display names. It is never modified.
var kubernetesNames = map[string]string{"exec": "kubectl exec", "attach": "kubectl attach",
	"portforward": "kubectl port-forward", "proxy": "Kubernetes proxy", "kubernetes": "Kubernetes"}

func userOfConnection(c *iapmeshv1.Connection) string { return cmp.Or(c.Email, c.Subject, "Anonymous") }

// howConnected returns a connection's protocol and account, such as "SSH as deploy".
func howConnected(c *iapmeshv1.Connection) string {
	text := cmp.Or(auditsummary.Protocol(c.Protocol), kubernetesNames[c.Protocol], c.Protocol)
	if c.Account != "" {
		text += " as " + c.Account
	}
	return text
}

func addConnection(r *web.Request, t *ui.Table, c *iapmeshv1.Connection) {
	name, id := userOfConnection(c), url.PathEscape(c.Id)
	user, proxy := ui.Cell{Text: name, Small: c.SourceAddress}, ui.Cell{Text: c.Node, Small: c.Region}
	if c.Subject != "" {
		user.Link = ui.UserURL(name)
	}
	if c.FromNodeId != "" {
		proxy.Small += ", through " + r.NodeName(c.FromNodeId)
	}

	started := ui.Cell{Text: "unknown"}
	if c.StartedAt != nil {
		at, now := c.StartedAt.AsTime(), r.Now()
		started = ui.Cell{Text: ui.Time(at, now), Small: "just now"}
		if open := now.Sub(at); open >= time.Second {
			started.Small = "for " + ui.Duration(open)
		}
	}

	var end ui.Cell
	if r.HasRole(keyring.Operator) {
		end.Action = &ui.Action{URL: "/connections/" + id + "/end", Class: ui.DangerButton, Text: "End…",
			Hidden: "the connection from " + name + " to " + cmp.Or(c.Server, c.Route)}
	}

	t.Add(user,
		ui.Cell{Text: howConnected(c), Small: fmt.Sprintf("Request %.8s", c.Id), SmallLink: "/requests/" + id},
		ui.Cell{Text: cmp.Or(c.Server, "unknown"), Small: "Route " + c.Route}, started, proxy, end)
}

func (h *handlers) confirmEndConnection(r *web.Request) (*web.Page, error) {
	if r.Result != nil {
		return r.Result, nil
	}

	id := strings.ToValidUTF8(r.PathValue("connection"), "?")
	resp, err := h.listConnections(r, &iapmeshv1.ListConnectionsRequest{Id: id})
	switch {
	case err != nil:
		return nil, err
	case len(resp.Connections) == 0 && resp.Complete:
		return nil, fault.New(fault.NotFound, "this connection is no longer open")
	case len(resp.Connections) == 0:
		return nil, fault.New(fault.Unavailable, "the connection was not found, but some proxies did not respond")
	}

	c := resp.Connections[0]
	// Use the full ID, because a prefix could match another connection by the time the user confirms.
	data := ui.Confirmation{URL: "/connections/" + url.PathEscape(c.Id) + "/end", Reason: r.Reason(),
		Needs: r.RoleHint(keyring.Operator, "end connections"), Back: ui.Cell{Text: "Cancel", Link: "/connections"}}

	choice := ui.Choice{Title: howConnected(c),
		Description: "Server " + cmp.Or(c.Server, "unknown") + ", route " + c.Route + ".",
		Effects: []ui.Cell{{Text: "The connection closes immediately. Unsaved work may be lost."},
			{Text: "The user sees your reason, but not your name."},
			{Text: "They stay signed in, and can connect again. To prevent that, block them under “Sessions”."}}}
	if r.HasRole(keyring.Operator) {
		choice.Button = &ui.Action{Do: "end", Class: ui.ConfirmButton, Text: "End the connection"}
	}
	data.Choices = []ui.Choice{choice}

	return &web.Page{Section: "Users", Title: "End a connection", Data: data,
		Heading: "End this connection from " + userOfConnection(c) + "?", Lead: "Nothing has been changed yet.",
		Command: "iapmesh delete connection " + shell.Quote(c.Id) + " --reason TEXT"}, nil
}

// endConnection closes a connection. It renders the result instead of redirecting, because a URL can be
// forged and so cannot show that a proxy confirmed the close.
func endConnection(r *web.Request) (string, error) {
	if r.PostFormValue("do") != "end" {
		return "", web.ErrUnknownAction
	}

	id := strings.ToValidUTF8(r.PathValue("connection"), "?")
	resp, err := web.Call(r, iapmeshv1.NewConnectionServiceClient,
		iapmeshv1.ConnectionServiceClient.EndConnection,
		&iapmeshv1.EndConnectionRequest{Id: id, Reason: strings.ToValidUTF8(r.Reason(), "?")})
	if fault.Is(err, fault.Conflict) {
		return "", web.UnconfirmedError{Err: err}
	}
	if err != nil {
		return "", err
	}

	c := resp.Connection
	r.Result = &web.Page{Section: "Users", Title: "The connection has ended",
		Heading: "The connection from " + userOfConnection(c) + " has ended",
		Lead:    "Confirmed by " + ui.List(resp.ConfirmedBy) + ". The user can connect again.",
		Command: "iapmesh delete connection " + shell.Quote(c.Id) + " --reason TEXT",
		Data: ui.Confirmation{Done: true,
			Back: ui.Cell{Text: "Show who is connected now", Link: "/connections"}}}
	if resp.StatementMayRun {
		r.Result.Lead += " The proxy has not confirmed that it canceled the running statement. The statement may " +
			"still run and commit: check the database."
	}

	var silent []string
	for _, n := range resp.Unanswered {
		silent = append(silent, n.Node)
	}
	if len(silent) > 0 {
		r.Result.Lead += " No response from " + health.Some(silent) + ". If the connection also passed through " +
			"there, that leg may still be open."
	}
	return "", nil
}
