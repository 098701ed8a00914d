package proxy_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/tunnel"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/internal/gateway"
)

// usesAllConnections returns the last one that ana can have.
func (mesh *testMesh) usesAllConnections() (last *gate.Quota) {
	for {
		q, err := mesh.proxy.OpenQuota("okta/00u1")
		if err != nil {
			return last
		}
		last = q
	}
}

func TestEachProtocolButPlainHTTPCountsAsAConnection(t *testing.T) {
	t.Parallel()
	for name, field := range protocolFields {
		mesh := newTestMesh(t, options{routes: routeWith(field), app: &mcpServer{}})
		token, _ := mesh.signInAs("okta/eng")
		call := func() response { return mesh.do(mesh.callMCP(token, rpc("tools/call", `{"name":"search"}`))) }
		last := mesh.usesAllConnections()
		res := call()
		refused := res.StatusCode == http.StatusTooManyRequests && res.code() == "too_many_connections" &&
			strings.Contains(res.body, "too many open connections")
		if refused == (name == "plain") {
			t.Errorf("%s, at the limit: %s %s", name, res.Status, res.body)
		}
		last.Close()
		for range 3 {
			mesh.eventually(name+" gives its connection back", func() bool { return call().StatusCode == http.StatusOK })
		}
	}
}

func TestEachTunnelCountsAsAConnection(t *testing.T) {
	t.Parallel()
	for name, routes := range map[string]string{"tcp": tcpRoutesYAML, "gateway": gatewayYAML} {
		mesh := newTCPMesh(t)
		mesh.proxy.SetGateway("postgres", func(s *gateway.Stream) error {
			_, err := io.Copy(io.Discard, s.Client)
			return err
		})
		mesh.apply(mesh.yaml(routes))
		mesh.usesAllConnections().Close()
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
			t.Errorf("%s, at the limit: %d", name, status)
		}
		_ = open.CloseNow()
		mesh.eventually(name+" gives its connection back", func() bool { return dial() == http.StatusSwitchingProtocols })
	}
}

func TestMCPMessagesCountAgainstTheUsersLimit(t *testing.T) {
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
				t.Errorf("full: %t, %.70s: %s %.200s", full, body, res.Status, res.body)
			}
		}
		var stream []byte
		if res, err := mesh.server.Client().Do(mesh.callMCP(token, "")); err == nil {
			stream, _ = io.ReadAll(res.Body) // it may be cut
			res.Body.Close()
		}
		if strings.Contains(string(stream), long) == full {
			t.Errorf("full: %t, and the stream has %d bytes", full, len(stream))
		}
		others.Add(256 << 20)
	}
}

func TestLostUserEndsAGatewayThatWaitsForItsServer(t *testing.T) {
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
	mesh.usesAllConnections()
	_ = ws.CloseNow()
	mesh.eventually("the connection is given back", func() bool { return mesh.usesAllConnections() != nil })
}
