package proxy_test

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const mcpRoutes = `---
kind: Route
name: tools
hosts: [tools.example.com]
upstreams: [UPSTREAMS]
mcp: {}
identity_providers: [okta]
allow: [{groups: [okta/eng], tools: [search, "wait_*"]}, {groups: [okta/sre]}]
---
kind: Route
name: open
hosts: [open.example.com]
upstreams: [UPSTREAMS]
mcp: {}
allow: [{anyone: true}]
`

const toolList = `{"jsonrpc":"2.0","id":7,"result":{"tools":[{"name":"drop"},{"name":"search"}]}}`

// mcpServer is a fake MCP server. It responds with its list of tools, and echoes details of the request in
// response headers.
type mcpServer struct {
	name    string
	calls   atomic.Int64
	waiting chan struct{} // receives a value when a call of a wait_… tool arrives
}

func (s *mcpServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.calls.Add(1)
	body, _ := io.ReadAll(r.Body)
	has := func(text string) bool { return strings.Contains(string(body), text) }

	h := w.Header()
	h.Set("X-Instance", s.name)
	h.Set("X-Body", fmt.Sprint(r.ContentLength, r.Trailer, string(body)))
	for _, name := range []string{"Mcp-Session-Id", "Accept-Encoding", "Authorization"} {
		h.Set("X-"+name, r.Header.Get(name))
	}
	if has("initialize") || r.Header.Get("Mcp-Session-Id") != "" {
		h.Set("Mcp-Session-Id", "1")
	}

	switch {
	case has("broken"):
		fmt.Fprint(w, "[", toolList, "]")
	case r.Method == http.MethodGet || has("wait_stream"):
		h.Set("Content-Type", "text/event-stream")
		fmt.Fprintf(w, "data: %s\n\n", toolList)
		w.(http.Flusher).Flush()
	case !has("wait_"):
		fmt.Fprint(w, toolList)
	}
	if has("wait_") {
		s.waiting <- struct{}{}
		<-r.Context().Done()
	}
}

// inBothRegions runs a test twice: with the MCP server in the region of the node that the client calls, and
// in another region behind a second node.
func inBothRegions(t *testing.T, test func(t *testing.T, mesh *testMesh, server *mcpServer, nodes int)) {
	for region, nodes := range map[string]int{"eu-west": 1, "us-east": 2} {
		t.Run(region, func(t *testing.T) {
			t.Parallel()
			server := &mcpServer{waiting: make(chan struct{}, 1)}
			routes := strings.ReplaceAll(mcpRoutes, "UPSTREAMS", "{url: http://APP, region: "+region+"}")
			test(t, newFarMesh(t, options{routes: routes, app: server}, "us").testMesh, server, nodes)
		})
	}
}

func rpc(method, params string) string {
	return `{"jsonrpc":"2.0","id":7,"method":"` + method + `","params":` + params + `}`
}

// callMCP returns a POST request with the given body, or a GET request if body is empty. Each header has
// the form "Name: value".
func (mesh *testMesh) callMCP(token *http.Cookie, body string, headers ...string) *http.Request {
	r := mesh.request(http.MethodGet, "tools.example.com", "/mcp", nil)
	if body != "" {
		r.Method, r.Body, r.ContentLength = http.MethodPost, io.NopCloser(strings.NewReader(body)), int64(len(body))
	}
	r.Header = http.Header{"Content-Type": {"application/json"}, "Accept": {"application/json, text/event-stream"}}
	if token != nil {
		r.Header.Set("Authorization", "Bearer "+token.Value)
	}
	for _, line := range headers {
		name, value, _ := strings.Cut(line, ": ")
		r.Header.Set(name, value)
	}
	return r
}

// decisionsOf returns the decision records of all nodes for the request that res answers.
func (mesh *testMesh) decisionsOf(res response) (out []audit.Record) {
	for _, r := range mesh.awaitRecords(audit.KindDecision, 1) {
		if r.RequestID == res.Header.Get("X-Request-Id") {
			out = append(out, r)
		}
	}
	return out
}

func TestMCPAuthorizesEachToolCall(t *testing.T) {
	t.Parallel()
	inBothRegions(t, func(t *testing.T, mesh *testMesh, server *mcpServer, nodes int) {
		eng, _ := mesh.signInAs("okta/eng")
		sales, _ := mesh.signInAs("okta/sales")
		search := rpc("tools/call", `{"name":"search","arguments":{"q": "secret"}}`)

		r := mesh.callMCP(eng, search)
		r.ContentLength, r.Trailer = -1, http.Header{"Mcp-Name": {"drop"}}
		res := mesh.do(r)
		if got := res.Header.Get("X-Body"); got != fmt.Sprint(len(search), " map[]", search) ||
			res.Header.Get("X-Authorization") != "" {
			t.Errorf("allowed call returned %s with the echoed request %v, want the exact body, no trailer and no Authorization at the server",
				res.Status, res.Header)
		}

		records := mesh.decisionsOf(res)
		for _, r := range records {
			if r.Actor.Email != "ana@example.com" || r.Detail["tool"] != "search" || r.Detail["mcp_method"] != "tools/call" ||
				r.Detail["arguments_sha256"] != fmt.Sprintf("%x", sha256.Sum256([]byte(`{"q": "secret"}`))) ||
				strings.Contains(fmt.Sprint(r), "secret") {
				t.Errorf("decision record = %+v, want ana's call of search, with only a digest of the arguments", r)
			}
		}
		if len(records) != nodes || mesh.contents() != nil {
			t.Errorf("got %d decision records and recorded content %q, want %v records (one per node) and no content",
				len(records), mesh.contents(), nodes)
		}

		for _, c := range []struct {
			r      *http.Request
			status int
			text   string
		}{
			{mesh.callMCP(eng, rpc("tools/call", `{"name":"drop"}`)), 200, `"id":7,"error":{"code":403,`},
			{mesh.callMCP(eng, rpc("resources/read", `{"name":"search"}`)), 200, "access to resources/read"},
			{mesh.callMCP(eng, `{"jsonrpc":"2.0","method":"tools/call","params":{"name":"drop"}}`), 403, `"code":403`},
			{mesh.callMCP(eng, rpc("tools/call", `{"name":"search","Name":"drop"}`)), 400, `"id":7,"error":{"code":-32600`},
			{mesh.callMCP(eng, search, "Mcp-Name: drop"), 400, `"id":7,"error":{"code":-32020`},
			{mesh.callMCP(eng, search, "Origin: https://evil.example.org"), 403, "another website"},
			{mesh.callMCP(sales, rpc("initialize", "{}")), 403, `"code":403`},
			{mesh.callMCP(nil, "["), 401, `"unauthenticated"`},
		} {
			res := mesh.do(c.r)
			if res.StatusCode != c.status || !strings.Contains(res.body, c.text) ||
				!strings.Contains(res.body, res.Header.Get("X-Request-Id")) {
				t.Errorf("refusal = %s %s, want status %d with %s and the request ID", res.Status, res.body, c.status, c.text)
			}
			if r := mesh.decisionsOf(res); c.status != 401 && (len(r) != 1 || r[0].Decision != audit.Deny) {
				t.Errorf("decision records for the response %s = %+v, want exactly one deny", res.body, r)
			}
		}
		if n := server.calls.Load(); n != 1 {
			t.Errorf("the server received %d calls, want only the allowed one", n)
		}
	})
}

func TestMCPRecordsArgumentsIfContentIsAudited(t *testing.T) {
	t.Parallel()
	inBothRegions(t, func(t *testing.T, mesh *testMesh, server *mcpServer, nodes int) {
		region := []string{"eu-west", "us-east"}[nodes-1]
		mesh.apply(settingsYAML + strings.NewReplacer("UPSTREAMS", "{url: http://APP, region: "+region+"}",
			"mcp: {}", "mcp: {}\naudit: {content: true}").Replace(mcpRoutes))
		token, sid := mesh.signInAs("okta/eng")

		r := mesh.callMCP(token, rpc("tools/call", `{"name":"wait_json","arguments":{"q":"secret"}}`))
		go func() {
			if res, err := mesh.server.Client().Transport.RoundTrip(r); err == nil {
				res.Body.Close()
			}
		}()

		<-server.waiting // the record must already exist when the server receives the call
		defer mesh.revoke(sid)
		if got := mesh.contents(); len(got) != 1 || got[0] != region+` {"q":"secret"}` {
			t.Errorf("recorded content = %q, want the arguments once, from the server's region", got)
		}
	})
}

// contents returns "REGION CONTENT" for each audit record that has content.
func (mesh *testMesh) contents() (out []string) {
	for _, r := range mesh.awaitRecords(audit.KindOutcome, 0) {
		if r.Content != nil {
			out = append(out, r.Region+" "+string(r.Content.Data))
		}
	}
	return out
}

func TestMCPListsOnlyAllowedTools(t *testing.T) {
	t.Parallel()
	inBothRegions(t, func(t *testing.T, mesh *testMesh, _ *mcpServer, _ int) {
		for group, want := range map[string]string{
			"okta/sre": toolList, "okta/eng": strings.Replace(toolList, `{"name":"drop"},`, "", 1),
		} {
			token, _ := mesh.signInAs(group)
			res := mesh.do(mesh.callMCP(token, rpc("tools/list", "{}"), "Accept-Encoding: gzip"))
			if res.body != want || res.Header.Get("X-Accept-Encoding") != "identity" ||
				res.Header.Get("Cache-Control") != "private" {
				t.Errorf("group %s: tools/list = %s with headers %v, want %s, requested uncompressed and marked private",
					group, res.body, res.Header, want)
			}

			if res = mesh.do(mesh.callMCP(token, "", "Last-Event-Id: 1")); res.body != "data: "+want+"\n\n" {
				t.Errorf("group %s: resumed event stream = %q, want one event with %s", group, res.body, want)
			}

			res = mesh.do(mesh.callMCP(token, rpc("tools/list", `{"cursor":"broken"}`)))
			if res.StatusCode != http.StatusBadGateway || !strings.Contains(res.body, `"id":7,"error"`) {
				t.Errorf("group %s: response for an unparsable tool list = %s %s, want 502 with a JSON-RPC error",
					group, res.Status, res.body)
			}
		}
	})
}

func TestMCPCallsEndWhenAccessEnds(t *testing.T) {
	t.Parallel()
	inBothRegions(t, func(t *testing.T, mesh *testMesh, server *mcpServer, _ int) {
		for _, c := range []struct {
			tool, want string
			end        func(sid string)
		}{
			{"wait_json", "session_ended", mesh.revoke},
			{"wait_stream", `"code":"session_ended"}}}` + "\n\n<nil>", mesh.revoke},
			{"wait_json", "access to wait_json", func(string) {
				mesh.apply(settingsYAML + strings.NewReplacer("UPSTREAMS", "{url: http://APP}", "wait_", "x").Replace(mcpRoutes))
			}},
		} {
			token, sid := mesh.signInAs("okta/eng")
			r, began, ended := mesh.callMCP(token, rpc("tools/call", `{"name":"`+c.tool+`"}`)), make(chan bool), make(chan string)
			go func() {
				res, err := mesh.server.Client().Transport.RoundTrip(r)
				close(began)
				var body []byte
				if err == nil {
					defer res.Body.Close()
					body, err = io.ReadAll(res.Body)
				}
				ended <- fmt.Sprint(string(body), err)
			}()

			if <-server.waiting; c.tool == "wait_stream" {
				<-began
			}
			c.end(sid)
			if got := <-ended; !strings.Contains(got, c.want) {
				t.Errorf("the call of %s ended with %s, want it to contain %s", c.tool, got, c.want)
			}
		}
	})
}

func TestMCPCallIsNotForwardedIfAccessEndsDuringUpload(t *testing.T) {
	t.Parallel()
	server := &mcpServer{}
	var ahead atomic.Int64
	mesh := newTestMesh(t, options{routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", "{url: http://APP}"), app: server,
		now: func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }})
	client := &http.Transport{ExpectContinueTimeout: patience}
	defer client.CloseIdleConnections()

	for name, end := range map[string]func(sid string){
		"revoked": mesh.revoke, "expired": func(string) { ahead.Store(int64(2 * time.Hour)) },
	} {
		ahead.Store(0)
		token, sid := mesh.signInAs("okta/eng")
		body := rpc("tools/call", `{"name":"search"}`)
		mesh.do(mesh.callMCP(token, body)) // gives the node an open connection to the server

		r := mesh.callMCP(token, body, "Expect: 100-continue")
		r = r.WithContext(httptrace.WithClientTrace(r.Context(), &httptrace.ClientTrace{
			Got100Continue: func() { end(sid) }}))
		res, err := client.RoundTrip(r)
		if err != nil {
			t.Fatal(err)
		}

		if res.Body.Close(); res.StatusCode != http.StatusUnauthorized ||
			!strings.Contains(res.Header.Get("Www-Authenticate"), "invalid_token") {
			t.Errorf("session %s during the upload: response = %s with headers %v, want 401 with invalid_token",
				name, res.Status, res.Header)
		}
	}

	mesh.app.Close() // Close waits for outstanding requests
	if n := server.calls.Load(); n != 2 {
		t.Errorf("the server received %d calls, want only the 2 warm-up calls", n)
	}
}

func TestMCPSessionIsBoundToUserAndUpstream(t *testing.T) {
	t.Parallel()
	for _, region := range []string{"eu-west", "us-east"} {
		instances, servers, upstreams := map[string]*httptest.Server{}, map[string]*mcpServer{}, ""
		for _, name := range []string{"a", "b"} {
			servers[name] = &mcpServer{name: name}
			instances[name] = httptest.NewServer(servers[name])
			defer instances[name].Close()
			upstreams += fmt.Sprintf("{url: %q, region: %s},", instances[name].URL, region)
		}

		mesh := newFarMesh(t, options{routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", upstreams)}, "us1", "us2")
		ana, _ := mesh.signInAs("okta/eng")
		first := mesh.do(mesh.callMCP(ana, rpc("initialize", "{}")))
		id, instance, ping := first.Header.Get("Mcp-Session-Id"), first.Header.Get("X-Instance"), rpc("ping", "{}")

		for range 16 {
			h := mesh.do(mesh.callMCP(ana, ping, "Mcp-Session-Id: "+id)).Header
			if h.Get("X-Instance") != instance || h.Get("X-Mcp-Session-Id") != "1" || h.Get("Mcp-Session-Id") != id {
				t.Fatalf("%s: a ping in session %s, begun at instance %s, has the headers %v, want the same instance and session",
					region, id, instance, h)
			}
		}

		bob, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(), session.Grant{
			Identity: identity.Identity{Subject: "okta/bob", Groups: []string{"okta/sre"}, AuthTime: mesh.now}})
		if err != nil {
			t.Fatal(err)
		}

		otherRoute := mesh.callMCP(ana, ping, "Mcp-Session-Id: "+id)
		otherRoute.Host = "open.example.com"
		for name, r := range map[string]*http.Request{
			"another user":    mesh.callMCP(&http.Cookie{Value: bob}, ping, "Mcp-Session-Id: "+id),
			"the server's id": mesh.callMCP(ana, ping, "Mcp-Session-Id: 1"), "another route": otherRoute,
		} {
			if res := mesh.do(r); res.StatusCode != http.StatusNotFound || strings.Contains(res.body, "jsonrpc") {
				t.Errorf("%s, session ID misused (%s): response = %s %s, want a 404 that is not JSON-RPC",
					region, name, res.Status, res.body)
			}
		}

		instances[instance].Close()
		waittest.Eventually(mesh.t, "the session gets 404 after its instance stopped", func() bool {
			res := mesh.do(mesh.callMCP(ana, ping, "Mcp-Session-Id: "+id))
			if res.Header.Get("X-Iapmesh-Region") != region {
				t.Fatalf("the response did not come from the region %s, although its other instance works: %s", region, res.body)
			}
			// The only other acceptable failure is a call on an already open connection, which the server may have
			// received.
			if res.StatusCode != http.StatusNotFound && !strings.Contains(res.body, "may have carried out") {
				t.Fatalf("%s: response after the instance stopped = %s %s, want 404 so that the client starts a new session",
					region, res.Status, res.body)
			}
			return res.StatusCode == http.StatusNotFound
		})
		if n := servers["a"].calls.Load() + servers["b"].calls.Load(); n != 17 {
			t.Errorf("%s: the servers received %d calls, want 17", region, n)
		}
	}
}

// The client never completes its body, so a response proves that the proxy did not wait for it.
func TestMCPRejectsOversizedBodiesWithoutReadingThem(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{
		// The timeout applies to the last route, "open".
		routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", "{url: http://APP}") + "body_timeout: 1s\n"})
	token, _ := mesh.signInAs("okta/eng")
	signedIn := "Authorization: Bearer " + token.Value + "\r\n"
	chunks := func(n int) string {
		return fmt.Sprintf("Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n", n, strings.Repeat(" ", n))
	}

	for _, c := range []struct {
		host, rest string
		want       int
	}{
		{"tools", signedIn + "Content-Length: 4194305\r\n\r\n", 413},
		{"tools", signedIn + chunks(4<<20+1), 413},
		{"tools", "Content-Length: 65537\r\n\r\n", 401},
		{"open", "Content-Length: 65537\r\n\r\n", 413},
		{"open", "Content-Length: 100\r\n\r\n{", 408},
	} {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		fmt.Fprint(conn, "POST /mcp HTTP/1.1\r\nHost: "+c.host+".example.com\r\nContent-Type: application/json\r\n"+c.rest)
		res, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Fatal(err)
		}
		if res.Body.Close(); res.StatusCode != c.want || !res.Close {
			t.Errorf("host %s, request ending in %.40q: status = %s, want %d with Connection: close",
				c.host, strings.TrimPrefix(c.rest, signedIn), res.Status, c.want)
		}
	}
}

// BenchmarkMCP compares a 1 KB tool call with the same bytes sent as a plain POST, using the method of
// BenchmarkProxied. The ratios exclude the time of the client and the server, and their budget is 1.3.
// Within an MCP session, the node also decrypts the session ID and reads the response, and that ratio
// exceeds the budget.
func BenchmarkMCP(b *testing.B) {
	result := fmt.Sprintf("%-64s", `{"jsonrpc":"2.0","id":7,"result":{"content":[]}}`)
	mesh := newTestMesh(b, options{plain: true,
		routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", "{url: http://APP}") + routesYAML[:strings.Index(routesYAML, "assertion:")],
		app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			if r.URL.Path == "/mcp" || r.Header["Mcp-Session-Id"] != nil {
				w.Header().Set("Mcp-Session-Id", "1")
			}
			_, _ = io.WriteString(w, result)
		})})

	token, _ := mesh.signInAs("okta/eng", "okta/finance")
	id := mesh.do(mesh.callMCP(token, rpc("initialize", "{}"))).Header.Get("Mcp-Session-Id")
	body := rpc("tools/call", `{"name":"search","arguments":{"query":"`+strings.Repeat("some words ", 54)+`","filters":[`+
		strings.Repeat(`{"field":"year","is":2026},`, 12)+`{}]}}`)
	const call = "tools.example.com\r\nAccept: application/json, text/event-stream"
	const plain = "billing.example.com\r\nAccept: application/json"

	sides := map[string]*benchClient{}
	for name, head := range map[string]string{"direct": plain, "post": plain, "call": call,
		"session": call + "\r\nMcp-Session-Id: " + id} {
		server := mesh.server
		if name == "direct" {
			server = mesh.app
		}
		sides[name] = dialBenchClient(b, server.Listener.Addr().String(), connections, "")
		sides[name].request = fmt.Appendf(nil, "POST /x HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer %s\r\n"+
			"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s", head, token.Value, len(body), body)
	}

	median := takeTurns(b, sides, "direct", "post", "call", "session")
	for name := range sides {
		b.ReportMetric(median(name), name+"-cpu-µs")
	}
	for _, name := range []string{"call", "session"} {
		b.ReportMetric((median(name)-median("direct"))/(median("post")-median("direct")), name+"/post")
	}
}
