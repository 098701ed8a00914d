package proxy_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// endRelayedConnection checks that both nodes list the only open connection, and ends it as a control node
// would. It returns the connection as listed by the node in the server's region.
func (mesh *farMesh) endRelayedConnection(reason string) *iapmeshv1.Connection {
	t := mesh.t
	t.Helper()
	near, far := mesh.near.Connections(nil), mesh.far[0].Connections(nil)
	if len(near) != 1 || len(far) != 1 || near[0].AtServer || !far[0].AtServer || near[0].Id != far[0].Id ||
		far[0].FromNodeId != "eu" || far[0].Email != "ana@example.com" || !far[0].StartedAt.IsValid() {
		t.Fatalf("the user's node lists %v and the server's node lists %v, want the same single connection of ana, relayed from eu",
			near, far)
	}

	c := far[0]
	for filter, want := range map[*iapmeshv1.ListConnectionsRequest]int{
		{User: "ANA@example.com", Route: c.Route, Id: c.Id}: 1, {User: c.Subject}: 1, {Id: c.Id[:8]}: 1,
		{User: "bob@example.com"}: 0, {Route: "other"}: 0, {Id: "other"}: 0,
	} {
		if got := mesh.far[0].Connections(filter); len(got) != want {
			t.Errorf("Connections(%v) = %v, want %v connections", filter, got, want)
		}
	}

	end := func(ctx context.Context, p *proxy.Proxy, id string, later bool) bool {
		return p.EndConnection(ctx, &iapmeshv1.EndNodeConnectionRequest{Id: id, By: "admin/eve", Reason: reason, Later: later})
	}
	// Do not wait for the connection to close, because the test reads the client's side only afterwards.
	noWait, cancel := context.WithCancel(t.Context())
	cancel()
	if end(noWait, mesh.far[0], "other", false) || !end(noWait, mesh.near, c.Id, true) ||
		!end(noWait, mesh.far[0], c.Id, false) {
		t.Fatal("want EndConnection to return false for an unknown ID, and true for the connection at both nodes")
	}

	if left := mesh.far[0].Connections(nil); len(left) > 0 {
		t.Errorf("connections after EndConnection = %v, want none", left)
	}
	return c
}

// awaitEndRecorded waits until both nodes have an outcome record with the administrator and the reason.
func (mesh *farMesh) awaitEndRecorded(id, reason string) {
	mesh.t.Helper()
	for _, region := range []string{"eu-west", "us-east"} {
		waittest.Eventually(mesh.t, region+" records why", func() bool {
			return slices.ContainsFunc(mesh.awaitRecords(audit.KindOutcome, 0), func(r audit.Record) bool {
				return r.RequestID == id && r.Region == region && r.Reason == "ended by admin/eve: "+reason
			})
		})
	}
	if left := mesh.near.Connections(nil); len(left) > 0 {
		mesh.t.Errorf("connections at the user's node = %v, want none", left)
	}
}

func TestConnectionsOfEverySchemeCanBeListedAndEnded(t *testing.T) {
	t.Parallel()
	routes := map[string]string{
		scheme.TCP: withoutGateway(gatewayYAML) + `upstreams: [{url: "tcp://127.0.0.1:TCP", region: us-east}]`,
		scheme.SSH: withoutGateway(gatewayYAML) + `upstreams: [{url: "ssh://127.0.0.1:TCP", region: us-east, host_key: ` +
			hostKey + "}]\nssh: {accounts: [reader]}",
		scheme.Postgres: gatewayYAML,
		scheme.MySQL:    strings.ReplaceAll(gatewayYAML, "postgres", "mysql"),
	}
	reason := "it blocks the release " + strings.Repeat("ü", 150) // longer than a WebSocket Close frame can hold

	for _, s := range scheme.All() {
		t.Run(s.Name, func(t *testing.T) {
			t.Parallel()
			if routes[s.Name] == "" {
				t.Fatal("this test has no route for the scheme; add one to routes")
			}
			two, account := newFarMesh(t, options{}, "us"), ""
			if s.Gateway {
				two.far[0].SetGateway(s.Name, lineGateway)
				account = "reader"
			}
			mesh := tcpMesh{two.testMesh, listenTCP(t, func(c net.Conn) { _, _ = io.Copy(c, c) })}
			mesh.apply(mesh.yaml(routes[s.Name]))

			ws, _, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, s.Name)
			if err == nil {
				defer ws.CloseNow()
				err = ws.Write(t.Context(), websocket.MessageBinary, []byte("reader\n"))
			}
			if err != nil {
				t.Fatal(err)
			}
			readTunnel(t, ws, "\n")

			c := two.endRelayedConnection(reason)
			if c.Protocol != s.Name || c.Account != account || c.Server != "127.0.0.1:"+mesh.port || c.Route != "db" {
				t.Errorf("listed connection = %v, want this scheme's protocol and account, the test server and the route db", c)
			}

			got, end := readTunnel(t, ws, "")
			if s.Gateway && !strings.Contains(got, "An administrator has ended the connection: "+reason) ||
				!strings.HasPrefix(end, "ended by an administrator: it blocks the release üü") {
				t.Errorf("the client read %q and then the close reason %q, want both to say that an administrator ended the connection, and why",
					got, end)
			}

			_ = ws.CloseNow()
			two.awaitEndRecorded(c.Id, reason)
		})
	}
}

func TestEndConnectionReportsSQLStatementThatIsStillRunning(t *testing.T) {
	t.Parallel()
	two := newFarMesh(t, options{}, "us")
	two.far[0].SetGateway(scheme.Postgres, func(s *gateway.Stream) error {
		defer s.LeftRunning()
		return lineGateway(s)
	})
	mesh := tcpMesh{two.testMesh, listenTCP(t, func(c net.Conn) { _, _ = io.Copy(c, c) })}
	mesh.apply(mesh.yaml(gatewayYAML))

	ws, _, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, scheme.Postgres)
	if err == nil {
		defer ws.CloseNow()
		err = ws.Write(t.Context(), websocket.MessageBinary, []byte("reader\n"))
	}
	if err != nil {
		t.Fatal(err)
	}
	readTunnel(t, ws, "\n")
	go func() { _, _ = io.Copy(io.Discard, websocket.NetConn(t.Context(), ws, websocket.MessageBinary)) }()

	resp := two.far[0].EndNodeConnection(t.Context(),
		&iapmeshv1.EndNodeConnectionRequest{Id: two.far[0].Connections(nil)[0].Id, By: "eve", Reason: "why"})
	if !resp.Found || resp.ClosedCleanly {
		t.Errorf("EndNodeConnection = %v, want found but not closed cleanly", resp)
	}
	waittest.Eventually(two.t, "the outcome record says that the statement may still run", func() bool {
		return slices.ContainsFunc(two.awaitRecords(audit.KindOutcome, 0), func(r audit.Record) bool {
			return r.Reason == "ended by eve: why; its statement was not cancelled, and may still run"
		})
	})
}

func TestConnectionsToPodsAreListedAndEnded(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{app: http.HandlerFunc(upgradingCluster)})
	for _, tc := range []struct{ upgrade, path, protocol, server string }{
		{"websocket", podsPath + "/web/exec?command=sh", "exec", "/web"},
		{"websocket", podsPath + "/web/attach", "attach", "/web"},
		{"SPDY/3.1", podsPath + "/web/exec?command=sh", "exec", "/web"},
		{"SPDY/3.1", podsPath + "/web/portforward", "portforward", "/web"},
		{"websocket", "/apis/vm.example.com/v1/namespaces/a/machines/b/console", "kubernetes", "a/b"},
	} {
		res := mesh.upgrade(tc.upgrade, tc.path, "okta/sre")
		c := mesh.endRelayedConnection("it is late")
		got, _ := io.ReadAll(res.Body)
		res.Body.Close()
		if c.Protocol != tc.protocol || !strings.HasSuffix(c.Server, tc.server) ||
			strings.HasSuffix(string(got), "ended by an administrator: it is late") != (tc.upgrade == "websocket") {
			t.Errorf("case %+v: listed connection = %v and the client read %q, want the case's protocol and server, and the reason only over WebSocket",
				tc, c, got)
		}
		mesh.awaitEndRecorded(c.Id, "it is late")
	}
}

func TestOnlyKubernetesExecWebSocketsAreListedAsConnections(t *testing.T) {
	t.Parallel()
	// For each kind of route: the number of connections listed for a WebSocket to a pod's exec endpoint, and
	// for one that watches pods.
	listed := map[string][2]int{"plain": {0, 0}, "mcp": {0, 0}, "kubernetes": {1, 0}}
	for name, field := range protocolFields {
		want, decided := listed[name]
		if !decided {
			t.Errorf("protocol %s is missing from listed; state here and in the gate's protocolOf whether it has connections",
				name)
		}
		for i, path := range []string{podsPath + "/web/exec", podsPath + "?watch=1"} {
			mesh := newTestMesh(t, options{routes: routeWith(field), app: http.HandlerFunc(upgradingCluster)})
			cookie, _ := mesh.signInAs("okta/eng")

			r := mesh.request(http.MethodGet, "tools.example.com", path, nil)
			r.Header.Set("Authorization", "Bearer "+cookie.Value)
			r.Header.Set("Connection", "Upgrade")
			r.Header.Set("Upgrade", "websocket")

			res, err := mesh.server.Client().Transport.RoundTrip(r)
			if err != nil {
				t.Fatal(err)
			}
			got := mesh.proxy.Connections(nil)
			res.Body.Close()
			if len(got) != want[i] || res.StatusCode != http.StatusSwitchingProtocols && name != "mcp" {
				t.Errorf("%s route, path %s: got %s with the connections %v, want 101 (except for mcp) and the number given in listed",
					name, path, res.Status, got)
			}
		}
	}
}

func TestKubectlTerminalGetsOneAccessExpiryWarning(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{routes: "assertion: {groups: all}\n" + rootYAML,
		app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			c, err := websocket.Accept(w, r, &websocket.AcceptOptions{Subprotocols: []string{"v5.channel.k8s.io"}})
			for err == nil {
				if _, _, err = c.Read(context.Background()); err == nil {
					err = c.Write(context.Background(), websocket.MessageBinary, []byte("\x01output"))
				}
			}
		})})

	mesh.approve("1", time.Now().Add(3*time.Minute))
	for tty, want := range map[string]int{"true": 1, "false": 0} {
		c, _, err := websocket.Dial(t.Context(), mesh.server.URL+podsPath+"/web/exec?command=sh&tty="+tty,
			&websocket.DialOptions{Host: clusterHost, HTTPHeader: mesh.kubectl("/", "okta/sre", "okta/staff").Header,
				Subprotocols: []string{"v5.channel.k8s.io"}})
		if err != nil {
			t.Fatal(err)
		}
		defer c.CloseNow()

		var lines []string
		for rounds := 0; rounds < 20 || len(lines) < want; rounds++ {
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			err := c.Write(ctx, websocket.MessageBinary, []byte("\x04"+`{"Width":80,"Height":24}`))
			var message []byte
			if err == nil {
				_, message, err = c.Read(ctx)
			}
			cancel()
			if err != nil || rounds > 100_000 {
				t.Fatalf("tty=%s: the session failed or no expiry warning arrived (error %v)", tty, err)
			}
			if string(message) != "\x01output" {
				lines = append(lines, string(message))
			}
		}

		if len(lines) != want || want > 0 && (!strings.HasPrefix(lines[0], "\x01\r\niapmesh: Your access as root ends in ") ||
			!strings.HasSuffix(lines[0], "/.iapmesh/access/root to ask for more time.\r\n")) {
			t.Errorf("tty=%s: injected messages = %q, want %v warnings that the access as root ends", tty, lines, want)
		}
	}
}

func TestTerminalIsWarnedOnlyIfItsTokenCannotBeRenewed(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, func(s *gateway.Stream) error {
		ctx, cancel := context.WithCancel(t.Context())
		cancel() // Warn checks once before it returns
		s.Warn(ctx, func(line string) { _, _ = io.WriteString(s.Client, line) })
		return nil
	})
	times := mesh.views.Load().Config.SessionTimesOf("okta")
	cookie := mesh.mint(func(g *session.Grant) { // the token expires with the last check, in three minutes
		g.ID, g.CheckedAt = "short", time.Now().Add(3*time.Minute-time.Duration(times.Recheck))
	})

	for cookies, want := range map[string]string{
		cookie.String(): "iapmesh: Your token's lifetime ends in ",
		cookie.String() + "; " + session.RenewalCookie + "=short.secret": "",
	} {
		ws, _, err := mesh.dial("db.example.com", mesh.port, nil, "Cookie", cookies, tunnel.HeaderGateways, "postgres")
		if err != nil {
			t.Fatal(err)
		}
		defer ws.CloseNow()

		if got, _ := readTunnel(t, ws, ""); !strings.HasPrefix(got, want) || (got == "") != (want == "") {
			t.Errorf("warning = %q, want %q", got, want)
		}
	}
}
