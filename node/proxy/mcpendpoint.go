package proxy

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// warnOfEndpointFor is how long the status reports an MCP message that was sent to the wrong path.
	warnOfEndpointFor = 15 * time.Minute
	// maxQuotedPath limits a path in a warning, because the user chooses it.
	maxQuotedPath = 80
)

// checkEventStream withholds the response to a GET unless it is an event stream, if the caller is allowed
// only by tool rules. A conventional MCP path may really belong to a REST API that ignores the Accept header,
// and such a caller must not read that API.
func checkEventStream(x *exchange, res *http.Response) error {
	if x.in.Method != http.MethodGet || res.StatusCode >= http.StatusMultipleChoices ||
		res.ContentLength == 0 || mcp.IsStream(res.Header) || x.permit.AllowsNow(policy.Operation{NotMCP: true}) {
		return nil
	}

	a := denied
	a.text = "Your tool rules allow only MCP, and the server did not respond with an event stream."
	return &refusal{a}
}

// wrongEndpoint returns the refusal of an MCP request that a tool rule would allow at another path.
func (c *mcpCall) wrongEndpoint(x *exchange) answer {
	// Raise a status warning only for an MCP message. A GET for an event stream may be meant for another API.
	return x.endpointRefusal(x.req.Route, x.denial.Endpoints, c.Method != "")
}

// unroutedMCP returns the 404 for a path that no route covers. If the request looks like an MCP message and
// the host has an MCP route, it adds a hint. Only a caller with a valid token learns the route's name.
func (x *exchange) unroutedMCP() answer {
	a, view := notFound, x.req.View
	if x.in.Method != http.MethodPost || !strings.Contains(x.in.Header.Get("Accept"), "text/event-stream") {
		return a
	}

	var intended *resource.Route
	view.Config.HasRoute(x.req.Host, func(r *resource.Route) bool {
		if r.MCP == nil {
			return false
		}

		a.text = "Check the address. An MCP client needs the full URL of the server's endpoint, including its path."
		for _, sent := range session.ReadCredentials(x.in) {
			if s, err := x.p.cfg.Verifier.VerifyBearer(view, r, sent.Token); err == nil && s.On(x.req.Host) == nil {
				intended = r
			}
		}
		return intended != nil
	})

	if intended != nil {
		hint := x.endpointRefusal(intended, intended.Path, true)
		a.title, a.text = hint.title, hint.text
	}
	return a
}

// endpointRefusal returns a refusal that lists a route's endpoints and suggests a fix. If warn is set, the
// request also causes a warning in the status.
func (x *exchange) endpointRefusal(route *resource.Route, endpoints string, warn bool) answer {
	path := phrase.Clip(fmt.Sprintf("%+q", x.req.Path.Clean), maxQuotedPath)
	fix := "set the route's path to it"
	if route.MCP.AtRoot {
		fix += " and remove mcp.at_root"
	}
	if route.UpstreamPath != "" {
		fix += " and adjust upstream_path"
	}

	if warn {
		x.p.misdirected.add(misdirectedCall{route: route, at: x.p.cfg.Now(), text: fmt.Sprintf(
			"route %s refused MCP messages at %s. If that is the server's endpoint, %s. Otherwise point the "+
				"client at %s", route.Name, path, fix, endpoints)})
	}

	a := denied
	a.title = "This is not an MCP endpoint of route " + route.Name
	a.text = fmt.Sprintf("Connect to %s. If the server's endpoint is %s, ask an administrator to %s.",
		endpoints, path, fix)
	return a
}

// misdirectedCall is an MCP message that was refused because of its path.
type misdirectedCall struct {
	route *resource.Route
	at    time.Time
	text  string
}

// misdirectedCalls holds the latest misdirectedCall of each route. The zero value is ready to use.
type misdirectedCalls struct {
	mu     sync.Mutex
	latest map[string]misdirectedCall
}

func (m *misdirectedCalls) add(call misdirectedCall) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.latest == nil {
		m.latest = map[string]misdirectedCall{}
	}
	m.latest[call.route.Name] = call
}

// warnings returns a warning for each recent call whose route's endpoints have not changed since. It forgets
// all other calls.
func (m *misdirectedCalls) warnings(v *state.View, now time.Time) (out []*iapmeshv1.Warning) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, name := range slices.Sorted(maps.Keys(m.latest)) {
		call, route := m.latest[name], v.Config.Route(name)
		changed := route == nil || route.MCP == nil || route.Path != call.route.Path ||
			route.MCP.AtRoot != call.route.MCP.AtRoot
		if changed || now.Sub(call.at).Abs() >= warnOfEndpointFor {
			delete(m.latest, name)
			continue
		}

		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_RULE,
			Subject: route.Ref().String(), Text: call.text})
	}
	return out
}

// EndpointWarnings reports the routes at which users with tool rules recently sent MCP to the wrong path.
func (p *Proxy) EndpointWarnings() []*iapmeshv1.Warning {
	return p.misdirected.warnings(p.cfg.Views.Load(), p.cfg.Now())
}
