package proxy_test

import (
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const mysqlRouteYAML = `---
kind: Route
name: db
hosts: [db.example.com]
identity_providers: [okta]
allow: [{groups: [okta/finance], accounts: [reader]}]
upstreams: [{url: "mysql://127.0.0.1:TCP", region: eu-west, plaintext: true}]
mysql: {accounts: {reader: db-reader}}
`

// newMySQLMesh returns a mesh that runs the real MySQL gateway. The proxy's clock is ahead by the number of
// nanoseconds in ahead.
func newMySQLMesh(t *testing.T, ahead *atomic.Int64, server func(net.Conn)) tcpMesh {
	t.Helper()
	now := func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	mesh := tcpMesh{newTestMesh(t, options{now: now}), listenTCP(t, server)}
	mesh.storeSecrets("db-reader", map[string]string{"assert/eu-west/_": "password"})
	mesh.apply(mesh.yaml(mysqlRouteYAML))
	return mesh
}

func (mesh tcpMesh) openMySQL() *websocket.Conn {
	mesh.t.Helper()
	ws, _, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, "mysql")
	if err != nil {
		mesh.t.Fatal(err)
	}
	mesh.t.Cleanup(func() { _ = ws.CloseNow() })
	return ws
}

func TestClientDisconnectDoesNotAbortMySQLHandshake(t *testing.T) {
	t.Parallel()
	for name, leave := range map[string]func(tcpMesh){
		"before the greeting": func(mesh tcpMesh) { _ = mesh.openMySQL().CloseNow() },
		"after the greeting": func(mesh tcpMesh) {
			ws := mesh.openMySQL()
			readTunnel(t, ws, mysqlwire.NativePassword+"\x00")
			_ = ws.CloseNow()
		},
		"with an invalid WebSocket request": func(mesh tcpMesh) {
			r := must.Get(http.NewRequest(http.MethodGet, mesh.server.URL+"/.iapmesh/tcp/"+mesh.port, nil))
			r.Host = "db.example.com"
			r.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}, tunnel.HeaderGateways: {"mysql"}}
			r.AddCookie(mesh.ana())
			must.Get(mesh.server.Client().Do(r)).Body.Close()
		},
	} {
		answered := make(chan error, 1)
		leave(newMySQLMesh(t, new(atomic.Int64), func(c net.Conn) {
			x := mysqlwire.Exchange{ReadWriter: c}
			greeting := mysqlwire.Greeting{Version: "9.6.0", Nonce: mysqlwire.NewNonce(),
				Capabilities: mysqlwire.Understood, Method: mysqlwire.NativePassword}
			_ = x.Send(greeting.Payload())
			_, err := x.Receive()
			answered <- err
		}))

		if err := <-answered; err != nil {
			t.Errorf("the client left %s: the server got error %v, want a login packet that completes the handshake",
				name, err)
		}
	}
}

func TestMySQLHostBlockedErrorMarksUpstreamFailing(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	mesh := newMySQLMesh(t, &ahead, func(c net.Conn) {
		blocked := mysqlwire.Error{Number: 1129, Message: "Host is blocked"}
		_, _ = c.Write(mysqlwire.Packet(0, blocked.Payload()))
	})
	mesh.run(mesh.proxy.RunLogins)

	readTunnel(t, mesh.openMySQL(), "")
	waittest.Eventually(mesh.t, "the proxy reports one login warning", func() bool { return len(mesh.proxy.LoginWarnings()) == 1 })
	ahead.Store(int64(15 * time.Second))

	mesh.awaitFailing("db", "Host is blocked")
	if !strings.Contains(mesh.proxy.LoginWarnings()[0].Text, "blocked") || slices.Contains(healthyRoutes(mesh.proxy), "db") {
		t.Errorf("login warnings = %v and healthy routes = %v, want a warning with \"blocked\" and db not healthy",
			mesh.proxy.LoginWarnings(), healthyRoutes(mesh.proxy))
	}
}
