package proxy_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

const appsRoute = `---
kind: Route
name: tools
hosts: [tools.example.com]
upstreams: [{url: http://APP, region: REGION}]
mcp: {}
identity_providers: [okta]
allow:
- {groups: [okta/eng], tools: [search, chart]}
- {groups: [okta/eng], tools: [pay], mfa: 15m}
- {groups: [okta/sre]}
deny: [{groups: [okta/temps], tools: ["resources/*"]}]
`

// appsServer is a fake MCP Apps server. It lists its tools in two pages, the second as an event stream.
// Each tool has a UI resource.
type appsServer struct {
	lists, reads atomic.Int64
	listFails    atomic.Bool
	listLoops    atomic.Bool
	restarted    atomic.Bool // if set, the server has forgotten all sessions and responds with 404
}

func (s *appsServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var call struct {
		ID     json.RawMessage
		Method string
		Params struct{ Cursor, URI string }
	}
	_ = json.NewDecoder(r.Body).Decode(&call)
	response := func(result string) string {
		return fmt.Sprintf(`{"jsonrpc":"2.0","id":%s,"result":{%s,"cacheScope":"public"}}`, call.ID, result)
	}
	tool := func(name, page string) string {
		return fmt.Sprintf(`{"name":%q,"_meta":{"ui":{"resourceUri":%q}}}`, name, page)
	}

	if call.Method == "tools/list" {
		s.lists.Add(1)
	}
	switch {
	case s.restarted.Load():
		w.WriteHeader(http.StatusNotFound)
	case call.Method == "initialize":
		w.Header().Set("Mcp-Session-Id", "1")
	case call.Method == "resources/read":
		s.reads.Add(1)
		fmt.Fprint(w, response(`"contents":[{"text":"content of `+call.Params.URI+`"}]`))
	case s.listFails.Load():
		w.WriteHeader(http.StatusInternalServerError)
	case call.Params.Cursor == "" || s.listLoops.Load():
		fmt.Fprint(w, response(`"nextCursor":"2","tools":[`+tool("drop", "ui://drop")+","+tool("pay", "ui://pay")+
			","+tool("drop_all", "ui://shared")+","+tool("search", "ui://search")+"]"))
	default:
		w.Header().Set("Content-Type", "text/event-stream")
		fmt.Fprintf(w, "data: %s\r\n\r\n", response(`"tools":[`+tool("chart", "ui://shared")+"]"))
	}
}

func startApps(t *testing.T, region string) (*testMesh, *appsServer) {
	server := &appsServer{}
	routes := strings.Replace(appsRoute, "REGION", region, 1)
	return newFarMesh(t, options{routes: routes, app: server}, "us").testMesh, server
}

func (mesh *testMesh) readResource(token *http.Cookie, uri string, headers ...string) response {
	return mesh.do(mesh.callMCP(token, rpc("resources/read", `{"uri":"`+uri+`"}`),
		append(headers, "Mcp-Method: resources/read", "Mcp-Name: "+uri)...))
}

// The clients do not list the tools first, because a real client may have got the list from another proxy,
// or before a restart.
func TestMCPAppResourceIsAuthorizedAsItsTool(t *testing.T) {
	t.Parallel()
	for _, region := range []string{"eu-west", "us-east"} {
		mesh, server := startApps(t, region)
		for _, c := range []struct{ groups, uri, decidedAs, refusal string }{
			{"okta/eng", "ui://search", "search", ""},
			{"okta/eng", "ui://shared", "chart", ""},
			{"okta/eng", "ui://drop", "resources/read", "access to resources/read"},
			{"okta/eng", "ui://search/../drop", "resources/read", "access to resources/read"},
			{"okta/eng", "file:///payroll", "resources/read", "access to resources/read"},
			{"okta/eng", "ui://pay", "pay", "--step-up mfa"},
			{"okta/eng okta/temps", "ui://search", "resources/read", "access to resources/read"},
			{"okta/sales", "ui://search", "resources/read", "access to resources/read"},
			{"okta/sre", "ui://drop", "resources/read", ""},
		} {
			token, _ := mesh.signInAs(strings.Fields(c.groups)...)
			before := server.reads.Load()
			res := mesh.readResource(token, c.uri)

			want, decision, reads := `content of `+c.uri+`"}],"cacheScope":"private"`, audit.Allow, int64(1)
			if c.refusal != "" {
				want, decision, reads = c.refusal, audit.Deny, 0
			}
			if res.StatusCode != http.StatusOK || !strings.Contains(res.body, want) ||
				server.reads.Load()-before != reads {
				t.Errorf("%s, case %+v: response = %s %s, want 200 with %s, and %v reads at the server",
					region, c, res.Status, res.body, want, reads)
			}

			records := mesh.decisionsOf(res)
			if len(records) == 0 || slices.ContainsFunc(records, func(r audit.Record) bool {
				return r.Decision != decision || r.Detail["tool"] != c.decidedAs || r.Detail["resource"] != c.uri
			}) {
				t.Errorf("%s, case %+v: decision records = %+v, want the case's tool and resource, allowed unless the case has a refusal",
					region, c, records)
			}
		}
	}
}

func TestMCPAppResourceIsReadInClientsMCPSession(t *testing.T) {
	t.Parallel()
	mesh, server := startApps(t, "us-east")
	eng, _ := mesh.signInAs("okta/eng")
	session := mesh.do(mesh.callMCP(eng, rpc("initialize", "{}"))).Header.Get("Mcp-Session-Id")

	res := mesh.readResource(eng, "ui://shared", "Mcp-Session-Id: "+session)
	if session == "" || !strings.Contains(res.body, "content of ui://shared") {
		t.Errorf("read in the session %q = %s %s, want the content of ui://shared", session, res.Status, res.body)
	}

	server.restarted.Store(true)
	res = mesh.readResource(eng, "ui://shared", "Mcp-Session-Id: "+session)
	if res.StatusCode != http.StatusNotFound {
		t.Errorf("read after the server lost the session = %s %s, want 404", res.Status, res.body)
	}
}

func TestMCPAppToolLookupRequiresCallersOwnSession(t *testing.T) {
	t.Parallel()
	mesh, server := startApps(t, "us-east")
	eng, _ := mesh.signInAs("okta/eng")

	res := mesh.readResource(eng, "ui://search", "Mcp-Session-Id: 1") // the server's raw session ID, not one issued by the mesh
	if res.StatusCode != http.StatusNotFound || server.lists.Load()+server.reads.Load() > 0 {
		t.Errorf("response = %s %s after %d tools/list calls at the server, want 404 and no calls",
			res.Status, res.body, server.lists.Load())
	}
}

func TestMCPAppToolLookupCountsAgainstRateLimit(t *testing.T) {
	t.Parallel()
	server := &appsServer{}
	routes := strings.Replace(appsRoute, "REGION", "eu-west", 1) + "rate: 4/h\n"
	mesh := newFarMesh(t, options{routes: routes, app: server}, "us").testMesh
	eng, _ := mesh.signInAs("okta/eng")

	var last response
	for range 5 {
		last = mesh.readResource(eng, "ui://search")
	}
	if server.lists.Load() != 2 || server.reads.Load() != 2 {
		t.Errorf("the server received %d tools/list calls and %d reads, want 2 of each",
			server.lists.Load(), server.reads.Load())
	}
	if last.StatusCode != http.StatusTooManyRequests || last.Header.Get("Retry-After") == "" {
		t.Errorf("response over the rate limit = %s %s, want 429 with Retry-After", last.Status, last.body)
	}
}

func TestMCPAppToolLookupIsAuditedAndFailsClosed(t *testing.T) {
	t.Parallel()
	mesh, server := startApps(t, "eu-west")
	for _, groups := range []string{"okta/sre", "okta/sales", "okta/eng okta/temps"} {
		token, _ := mesh.signInAs(strings.Fields(groups)...)
		mesh.readResource(token, "ui://search")
		if server.lists.Load() != 0 {
			t.Fatalf("groups %s: the proxy listed the tools, want no lookup when the rules alone decide", groups)
		}
	}

	eng, _ := mesh.signInAs("okta/eng")
	id := mesh.readResource(eng, "ui://search").Header.Get("X-Request-Id")
	if !slices.ContainsFunc(mesh.awaitRecords(audit.KindDecision, 1), func(r audit.Record) bool {
		return r.Detail["for_request"] == id && r.Detail["mcp_method"] == "tools/list" && r.Actor.Subject != ""
	}) {
		t.Error("the tools/list lookup has no decision record, want one that names the user and the original request")
	}

	reads := server.reads.Load()
	server.listLoops.Store(true)
	if res := mesh.readResource(eng, "ui://shared"); !strings.Contains(res.body, "more than 16 pages") {
		t.Errorf("response with an endless tool list = %s, want \"more than 16 pages\"", res.body)
	}

	server.listFails.Store(true)
	if res := mesh.readResource(eng, "ui://search"); !strings.Contains(res.body, "got status 500") {
		t.Errorf("response with a failing tool list = %s, want \"got status 500\"", res.body)
	}
	if server.reads.Load() != reads {
		t.Error("the server received a read although the lookup failed, want none")
	}
}
