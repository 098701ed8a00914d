package proxy_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// useAllConnections uses up ana's connection quota, and returns the last slot that it took.
func (mesh *testMesh) useAllConnections() (last *gate.Quota) {
	for {
		q, err := mesh.proxy.OpenQuota("okta/00u1")
		if err != nil {
			return last
		}
		last = q
	}
}

// leaveConnections uses up ana's connection quota, except for n connections.
func (mesh *testMesh) leaveConnections(n int) {
	mesh.t.Helper()
	q, err := mesh.proxy.OpenQuota("okta/00u1")
	if err != nil || q.Widen(4096-1-n) != nil {
		mesh.t.Fatal("cannot reserve ana's connection quota, want it unused before this call")
	}
}

func TestEveryProtocolExceptPlainHTTPUsesConnectionQuota(t *testing.T) {
	t.Parallel()
	for name, field := range protocolFields {
		mesh := newTestMesh(t, options{routes: routeWith(field), app: &mcpServer{}})
		token, _ := mesh.signInAs("okta/eng")
		call := func() response { return mesh.do(mesh.callMCP(token, rpc("tools/call", `{"name":"search"}`))) }

		last := mesh.useAllConnections()
		res := call()
		refused := res.StatusCode == http.StatusTooManyRequests && res.code() == "too_many_connections" &&
			strings.Contains(res.body, "too many open connections")
		if refused == (name == "plain") {
			t.Errorf("%s route with the quota used up: response = %s %s, want 429 \"too_many_connections\" unless it is plain HTTP",
				name, res.Status, res.body)
		}

		last.Close()
		for range 3 {
			waittest.Eventually(mesh.t, name+" gives its connection back", func() bool { return call().StatusCode == http.StatusOK })
		}
	}
}

func TestEachTunnelCountsAgainstConnectionQuota(t *testing.T) {
	t.Parallel()
	for name, routes := range map[string]string{"tcp": tcpRoutesYAML, "gateway": gatewayYAML} {
		mesh := newTCPMesh(t)
		mesh.proxy.SetGateway("postgres", func(s *gateway.Stream) error {
			_, err := io.Copy(io.Discard, s.Client)
			return err
		})
		mesh.apply(mesh.yaml(routes))

		mesh.leaveConnections(map[string]int{"tcp": 1, "gateway": 5}[name]) // a gateway connection counts as three
		open := mesh.logIn(mesh.ana(), "reader")
		dial := func() int {
			ws, res, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, "postgres")
			if err == nil {
				_ = ws.CloseNow()
			} else if res == nil {
				t.Fatal(err)
			}
			return res.StatusCode
		}

		if status := dial(); status != http.StatusTooManyRequests {
			t.Errorf("%s tunnel with the quota used up: status = %d, want 429", name, status)
		}
		_ = open.CloseNow()
		waittest.Eventually(mesh.t, name+" gives its connection back", func() bool { return dial() == http.StatusSwitchingProtocols })
	}
}

func TestLargeMCPMessagesCountAgainstUserDataQuota(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 100<<10)
	mesh := newTestMesh(t, options{routes: routeWith("mcp: {}"), app: http.HandlerFunc(
		func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			switch {
			case r.Method == http.MethodGet:
				w.Header().Set("Content-Type", "text/event-stream")
				fmt.Fprintf(w, "data: {}\n\ndata: {\"a\":%q}\n\n", long)
			case strings.Contains(string(body), "tools/list"):
				fmt.Fprintf(w, `{"a":%q}`, long)
			}
		})})

	token, _ := mesh.signInAs("okta/eng")
	others, err := mesh.proxy.OpenQuota("okta/00u1")
	if err != nil {
		t.Fatal(err)
	}

	for _, full := range []bool{false, true} {
		for body, large := range map[string]bool{
			rpc("tools/call", `{"name":"search"}`):                              false,
			rpc("tools/call", `{"name":"search","arguments":{"a":"`+long+`"}}`): true,
			rpc("tools/list", `{}`):                                             true,
		} {
			res := mesh.do(mesh.callMCP(token, body))
			if refused := strings.Contains(res.body, "Too much of your data"); refused != (full && large) {
				t.Errorf("data quota used up = %t, message %.70s: response = %s %.200s, want a refusal only for a large message over the quota",
					full, body, res.Status, res.body)
			}
		}

		var stream []byte
		if res, err := mesh.server.Client().Do(mesh.callMCP(token, "")); err == nil {
			stream, _ = io.ReadAll(res.Body) // the stream may be aborted
			res.Body.Close()
		}
		if strings.Contains(string(stream), long) == full {
			t.Errorf("data quota used up = %t: the event stream has %d bytes, want the large event only within the quota",
				full, len(stream))
		}
		others.Add(256 << 20)
	}
}

func TestClientDisconnectEndsGatewayWaitingForServer(t *testing.T) {
	t.Parallel()
	mesh := newTCPMeshOf(t, options{}, func(c net.Conn) { _, _ = io.Copy(io.Discard, c) })
	mesh.proxy.SetGateway("postgres", func(s *gateway.Stream) error {
		_, _ = bufio.NewReader(s.Client).ReadString('\n')
		_, _ = io.WriteString(s.Client, "welcome\n")
		_, err := io.Copy(io.Discard, s.Server)
		return err
	})

	mesh.apply(mesh.yaml(gatewayYAML))
	ws := mesh.logIn(mesh.ana(), "reader")
	readTunnel(t, ws, "welcome\n")

	mesh.useAllConnections()
	_ = ws.CloseNow()
	waittest.Eventually(mesh.t, "the connection is returned to the user's quota", func() bool { return mesh.useAllConnections() != nil })
}

func TestLargeUploadCountsAsSeveralConnectionsInQuota(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routeWith("kubernetes: {}"), app: http.HandlerFunc(
		func(_ http.ResponseWriter, r *http.Request) { _, _ = io.Copy(io.Discard, r.Body) })})
	token, _ := mesh.signInAs("okta/eng")

	mesh.leaveConnections(8)
	for size, want := range map[int]int{64 << 10: http.StatusOK, 65 << 10: http.StatusTooManyRequests} {
		if res := mesh.do(mesh.callMCP(token, strings.Repeat("x", size))); res.StatusCode != want {
			t.Errorf("upload of %d bytes = %s %s, want status %v", size, res.Status, res.body, want)
		}
	}
}

func TestStalledResponseBufferCountsAgainstConnectionQuota(t *testing.T) {
	t.Parallel()
	dropped := make(chan struct{}, 2)
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Impersonate-User") == "" || r.URL.Path != "/mcp" { // a login probe, not the test's request
			return
		}
		data := make([]byte, 32<<10)
		for err := error(nil); err == nil; {
			_, err = w.Write(data)
		}
		dropped <- struct{}{}
	}))
	app.Config.Protocols = new(http.Protocols)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Start()
	t.Cleanup(app.Close)

	routes := strings.Replace(routeWith("kubernetes: {}"), "http://APP", "h2c://"+app.Listener.Addr().String(), 1)
	mesh := newTestMesh(t, options{routes: routes})
	token, _ := mesh.signInAs("okta/eng")
	mesh.leaveConnections(12) // enough for two requests and one flow-control window

	var bodies []io.ReadCloser
	for range 2 {
		res, err := mesh.server.Client().Do(mesh.callMCP(token, ""))
		if err != nil || res.StatusCode != http.StatusOK {
			t.Fatalf("opening the response: got %v and error %v, want 200", res, err)
		}
		defer res.Body.Close()
		bodies = append(bodies, res.Body)
	}

	waittest.Eventually(mesh.t, "one response is dropped", func() bool { return len(dropped) > 0 })
	whole := 0
	for _, body := range bodies {
		if _, err := io.CopyN(io.Discard, body, 32<<20); err == nil {
			whole++
		}
	}
	if whole != 1 {
		t.Errorf("%d of the 2 stalled responses continued, want 1", whole)
	}

	waittest.Eventually(mesh.t, "an outcome record says that the client did not keep up", func() bool {
		return slices.ContainsFunc(mesh.awaitRecords(audit.KindOutcome, 0), func(r audit.Record) bool {
			return strings.Contains(r.Reason, "did not keep up")
		})
	})
}
