package auditview

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// isConnection reports whether a record is a decision about a tunnel.
func isConnection(r *audit.Record) bool {
	return r.Kind == audit.KindDecision && r.Method == http.MethodConnect && r.Path == ""
}

// protocolOf returns the display name of a record's protocol. It prefers the record's upstream to the route,
// which may have changed since.
func protocolOf(r *audit.Record, route *resource.Route) string {
	name := scheme.Of(r.Destination).Name
	if name == "" && route != nil && len(route.Upstreams) > 0 {
		name = scheme.Of(route.Upstreams[0].URL).Name
	}
	return auditsummary.Protocol(name)
}

// requestCell describes a request or connection in its protocol's terms, with the destination below. route is
// the route's current configuration, or nil if there is none.
func requestCell(e *Entry, route *resource.Route) ui.Cell {
	r := &e.last().Record
	what, where, longLived := "", []string{r.Route, r.Host + r.Path}, e.status() == http.StatusSwitchingProtocols
	as := ""
	if account := r.Detail["account"]; account != "" {
		as = " as " + account
	}

	switch verb := resource.KubernetesConnection(r.Path); {
	case r.Detail[audit.DetailLoginCheck] != "":
		what = "Checked the mesh's login to " + cmp.Or(protocolOf(r, route), "the server") + as
	case isConnection(r):
		what, longLived = cmp.Or(protocolOf(r, route), "Connection")+as, e.status() < http.StatusMultipleChoices
	case r.Detail["mcp_method"] == "resources/read" && r.Detail["tool"] != "resources/read":
		what = "MCP page of tool " + r.Detail["tool"]
	case r.Detail["tool"] != "":
		what = "MCP tool " + r.Detail["tool"]
	case r.Detail["mcp_method"] != "":
		what = "MCP " + r.Detail["mcp_method"]
	case route != nil && route.MCP != nil:
		what = "MCP " + r.Method
	case verb != "" && (route != nil && route.Kubernetes != nil || r.Detail["command"] != ""):
		what, where[1] = "Kubernetes "+verb+" "+kubernetesObject(r.Path, verb), r.Detail["command"]
	case route != nil && route.Kubernetes != nil:
		what, where[1] = "Kubernetes "+r.Method+" "+r.Path, ""
	case r.Route == "" && ownPageWords(r) != "":
		what = ownPageWords(r)
	case longLived:
		what, where[1] = "WebSocket "+r.Host+r.Path, ""
	default:
		what, where[1] = r.Method+" "+r.Host+r.Path, r.Detail["account"]
	}

	parts := []string{ui.Clip(what)}
	if longLived && !e.refused() {
		parts = append(parts, e.usage()...)
	}
	where = slices.DeleteFunc(where, func(text string) bool { return text == "" })
	return ui.Cell{Text: strings.Join(parts, ", "), Small: ui.Clip(strings.Join(where, ", "))}
}

// kubernetesObject describes the object in a Kubernetes API path. For example, it returns "in pods/web-1 of
// shop" for /api/v1/namespaces/shop/pods/web-1/exec.
func kubernetesObject(path, verb string) string {
	parts := strings.Split(path, "/")
	if len(parts) == 8 && parts[3] == "namespaces" && parts[7] == verb {
		return "in " + parts[5] + "/" + parts[6] + " of " + parts[4]
	}
	return "at " + path
}

// ownPageWords describes a refused action on the portal's access request pages, or returns "".
func ownPageWords(r *audit.Record) string {
	group, isForm := strings.CutPrefix(r.Path, login.PathAccess)
	isRequest, post := strings.HasPrefix(r.Path, login.PathRequests), r.Method == http.MethodPost
	switch {
	case r.Decision != audit.Deny: // successes are shown from the leader's record, which proxies cannot forge
	case isForm:
		return "Tried to request temporary access to " + group
	case isRequest && post:
		return "Tried to answer an access request"
	case isRequest:
		return "Tried to read an access request"
	}
	return ""
}

// usage returns a connection's duration and activity counts, or nil if its end has not been recorded.
func (e *Entry) usage() (parts []string) {
	if ms := cmp.Or(e.end, e.farEnd, e.Record).DurationMS; ms != 0 {
		parts = append(parts, took(ms))
	}
	if end := cmp.Or(e.farEnd, e.end); end != nil {
		for _, noun := range []string{"shell", "command", "statement"} {
			if n, _ := strconv.ParseUint(end.Detail[noun+"s"], 10, 64); n > 0 { // the gateway always writes a number
				parts = append(parts, ui.Count(n, noun))
			}
		}
	}
	return parts
}

// entryOfExplanation returns the entry that contains an explanation's deciding record.
func entryOfExplanation(x *access.Explanation) *Entry {
	records := append(slices.Clone(x.Others), x.Record)
	slices.SortStableFunc(records, func(a, b access.Record) int { return a.Time.Compare(b.Time) })
	for _, e := range Entries(records) {
		isDeciding := func(r *access.Record) bool { return r != nil && r.ID == x.Record.ID }
		if isDeciding(e.Record) || isDeciding(e.relayed) || isDeciding(e.account) {
			attachOutcomes([]*Entry{e}, records)
			return e
		}
	}
	return &Entry{Record: &x.Record}
}

// UseProtocolTerms rewrites an explanation in the terms of its protocol, for example "SSH as root" instead of
// "CONNECT".
func UseProtocolTerms(r *web.Request, x *access.Explanation) {
	if x.Record.Kind != audit.KindDecision {
		return
	}
	e := entryOfExplanation(x)
	c := requestCell(e, r.View.Config.Route(e.Route))
	x.Request = c.Text
	if c.Small != "" {
		x.Request += " (" + c.Small + ")"
	}
	if !isConnection(&x.Record.Record) {
		return
	}
	if x.Cause == access.ByOther && !x.Allowed {
		x.Headline = c.Text + " was refused: " + ui.Clip(x.Record.Reason)
	}
	x.Facts = slices.DeleteFunc(x.Facts, func(f access.Fact) bool { return f.Name == "Status" })
}
