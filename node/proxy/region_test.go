package proxy_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// farMesh is a testMesh with additional proxies in other regions. Its server field serves the near proxy,
// in eu-west.
type farMesh struct {
	*testMesh
	far    []*proxy.Proxy
	near   *proxy.Proxy
	stop   func() // stops the last of the far proxies
	dial   func(ctx context.Context, node string) (net.Conn, error)
	passed atomic.Int64               // offset of the near proxy's clock
	ahead  atomic.Pointer[state.View] // a newer view that only the far proxies have; if nil, all share one view
	down   atomic.Pointer[string]     // the ID of a node that cannot be reached
	links  sync.Map                   // the set of connections to far proxies
}

// farViews is the source of views for the proxies in other regions.
type farViews struct{ *farMesh }

func (v farViews) Load() *state.View {
	if ahead := v.ahead.Load(); ahead != nil {
		return ahead
	}
	return v.views.Load()
}

func (v farViews) WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error) {
	return v.views.WaitRevision(ctx, at)
}

// newFarMesh returns a mesh with the named far proxies. A name's prefix selects the region: "us" for
// us-east, "ap" for ap-south and "eu" for eu-west.
func newFarMesh(t testing.TB, o options, names ...string) *farMesh {
	t.Helper()
	mesh := &farMesh{testMesh: newTestMesh(t, o)}
	regions := map[string]string{"us": "us-east", "ap": "ap-south", "eu": "eu-west"}
	mesh.commit(func(c *keyring.Contents) {
		for _, name := range names {
			region := regions[name[:2]]
			key := *c.SigningKeys["a1"]
			key.KID, key.Region = region, region
			c.SigningKeys[region] = &key
			c.Nodes[name] = &keyring.Node{ID: name, Name: name, Region: region,
				Roles: []keyring.Role{keyring.RoleProxy}, State: keyring.NodeActive}
		}
	})

	pair := httptest.NewTLSServer(nil) // provides a certificate, because nodes talk to each other over TLS
	t.Cleanup(pair.Close)
	addresses, sender := map[string]string{}, mesh.records.Nodes["eu"]
	for _, name := range names {
		cfg := mesh.cfg
		cfg.Node, cfg.Region, cfg.Views = name, regions[name[:2]], farViews{mesh}
		if o.far != nil {
			o.far(&cfg)
		}
		far, err := proxy.New(cfg)
		if err != nil {
			t.Fatal(err)
		}
		mesh.far = append(mesh.far, far)

		l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: pair.TLS.Certificates})
		if err != nil {
			t.Fatal(err)
		}
		addresses[name] = l.Addr().String()
		running, stop := context.WithCancel(context.Background())
		mesh.run(func(ctx context.Context) error {
			defer context.AfterFunc(ctx, stop)()
			return far.RunForNodes(running, l, func(net.Conn) *keyring.Node { return sender })
		})
		mesh.stop = func() { // as node.Run does
			far.Leave(running, httptest.NewUnstartedServer(nil).Listener, 100*time.Millisecond)
			stop()
		}
	}

	cfg := mesh.cfg
	cfg.Now = func() time.Time { return time.Now().Add(time.Duration(mesh.passed.Load())) }
	mesh.dial = func(ctx context.Context, id string) (net.Conn, error) {
		if down := mesh.down.Load(); down != nil && *down == id {
			return nil, fmt.Errorf("%s is down", id)
		}
		c, err := (&tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}}).DialContext(ctx, "tcp", addresses[id])
		if err == nil {
			mesh.links.Store(c, nil)
		}
		return c, err
	}
	cfg.DialNode = mesh.dial

	near, err := proxy.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	mesh.server.Config.Handler, mesh.near = near, near
	return mesh
}

const farRoutesYAML = `---
kind: Route
name: billing
hosts: [billing.example.com]
upstreams: [{url: http://APP, region: us-east}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
assertion: {claim_headers: {X-Forwarded-User: user}}
---
kind: Route
name: prefix
hosts: [prefix.example.com]
path: /outside
upstream_path: /inside
upstreams: [{url: http://APP, region: us-east}]
allow: [{anyone: true}]
`

func TestRelayToAnotherRegionPreservesRequest(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML, trusted: "127.0.0.1/32"}, "us")
	r := mesh.request(http.MethodPost, "billing.example.com", "/a/%7Eb?x=1;y=2&&z", mesh.ana())
	r.Body, r.ContentLength = io.NopCloser(strings.NewReader("twelve bytes")), 12
	r.Header["X-Forwarded-For"] = []string{"192.0.2.7"}
	r.Header.Set("X-Iapmesh-Relay", strings.Repeat("0", 32)+" 198.51.100.1:1")
	r.Header.Set("X-Forwarded-User", "bob")
	r.Header.Set("Connection", "X-Secret")
	r.Header.Set("X-Secret", "for one connection")

	res := mesh.do(r)
	echo := res.echo(t)
	if echo.RequestURI != "/a/%7Eb?x=1;y=2&&z" || echo.Method != http.MethodPost || echo.BodyBytes != 12 ||
		echo.Host != "billing.example.com" || echo.ServedBy != "us-east" {
		t.Errorf("the application received %s, want the POST with its URI, host and 12-byte body unchanged, from us-east",
			res.body)
	}

	for name, want := range map[string]string{
		"X-Forwarded-For": "192.0.2.7, 127.0.0.1", "X-Forwarded-User": "ana@example.com", "X-Forwarded-Proto": "https",
		"X-Request-Id": res.Header.Get("X-Request-Id"), "X-Iapmesh-Relay": "", "X-Secret": "", "Cookie": "",
		"User-Agent": "Go-http-client/1.1",
	} {
		if got := strings.Join(echo.Headers[name], "|"); got != want {
			t.Errorf("header %s at the application = %q, want %q", name, got, want)
		}
	}
	if got := res.Header["X-Iapmesh-Region"]; len(got) != 1 || got[0] != "us-east" {
		t.Errorf("X-Iapmesh-Region of the response = %q, want only us-east", got)
	}

	records := mesh.awaitRecords(audit.KindDecision, 2)
	slices.SortFunc(records, func(a, b audit.Record) int { return strings.Compare(a.Region, b.Region) })
	first, second := records[0], records[1]
	if first.Region == "us-east" {
		first, second = second, first
	}
	if first.Region != "eu-west" || first.Destination != "node://us" || second.Region != "us-east" ||
		second.Detail["from_node"] != "eu" || second.Destination != mesh.app.URL || first.RequestID != second.RequestID ||
		second.SourceIP != "192.0.2.7" || first.SourceIP != second.SourceIP || second.Decision != audit.Allow {
		t.Errorf("decision records =\n%+v\n%+v\nwant eu-west relaying to node://us, and us-east allowing the same request ID and client address",
			first, second)
	}

	if got := mesh.get("prefix.example.com", "/outside/x", nil).echo(t).RequestURI; got != "/inside/x" {
		t.Errorf("with upstream_path, the application received %s, want /inside/x", got)
	}
}

func TestEveryKindOfRequestReachesAnotherRegion(t *testing.T) {
	t.Parallel()
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	go func() {
		for c, err := tcp.Accept(); err == nil; c, err = tcp.Accept() {
			go func() {
				defer c.Close()
				_, _ = io.Copy(c, c)
			}()
		}
	}()

	_, port, _ := net.SplitHostPort(tcp.Addr().String())
	mesh := newFarMesh(t, options{http2: true, routes: farRoutesYAML + fmt.Sprintf(`---
kind: Route
name: grpc
hosts: [grpc.example.com]
upstreams: [{url: "h2c://%s", region: us-east}]
allow: [{anyone: true}]
---
kind: Route
name: db
hosts: [db.example.com]
upstreams: [{url: "tcp://%s", region: us-east}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
`, serveGRPC(t), tcp.Addr())}, "us")

	t.Run("gRPC", func(t *testing.T) {
		runGRPCInteropTests(t, dialGRPC(t, mesh.server.Listener.Addr().String()))
	})
	t.Run("upload", func(t *testing.T) {
		r := mesh.request(http.MethodPut, "billing.example.com", "/upload?progress=100000", mesh.ana())
		r.Body, r.ContentLength = io.NopCloser(io.LimitReader(&zeros{after: -1}, 3<<20)), -1
		if res := mesh.do(r); !strings.Contains(res.body, `"bytes":3145728,"done":true`) {
			t.Errorf("upload response = %d %.300s, want all 3 MiB received", res.StatusCode, res.body)
		}
	})

	dial := func(host, path string) *websocket.Conn {
		t.Helper()
		ws, _, err := websocket.Dial(t.Context(), mesh.server.URL+path, &websocket.DialOptions{Host: host,
			HTTPHeader: http.Header{"Cookie": {mesh.ana().String()}}, HTTPClient: onlyHTTP1(mesh.server)})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { ws.CloseNow() })
		return ws
	}

	t.Run("WebSocket", func(t *testing.T) {
		ws := dial("billing.example.com", "/ws")
		if err := ws.Write(t.Context(), websocket.MessageText, []byte("hello")); err != nil {
			t.Fatal(err)
		}
		if _, got, err := ws.Read(t.Context()); string(got) != "hello" || err != nil {
			t.Errorf("WebSocket echo = %q (error %v), want \"hello\"", got, err)
		}
	})
	t.Run("TCP", func(t *testing.T) {
		ws := dial("db.example.com", "/.iapmesh/tcp/"+port)
		user, program := net.Pipe()
		go func() { _ = (&tunnel.Tunnel{WebSocket: ws, Conn: pipe{program}}).Run() }()
		defer user.Close()
		go func() { _, _ = io.WriteString(user, "hello") }()
		got := make([]byte, 5)
		if _, err := io.ReadFull(user, got); string(got) != "hello" || err != nil {
			t.Errorf("TCP echo = %q (error %v), want \"hello\"", got, err)
		}
	})
}

func TestRequestsFailOverBetweenNodesAndRegions(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		upstreams string
		zone      string
		nodes     string
		down      string            // a node that cannot be reached
		state     keyring.NodeState // the state of all far nodes; defaults to active
		want      string            // the region whose node must connect to the application; if empty, the request must get 502
	}{
		"one of two nodes is down": {upstreams: "{url: http://APP, region: us-east}", nodes: "us-1 us-2", down: "us-1",
			want: "us-east"},
		"the application is down in this region": {
			upstreams: "{url: http://127.0.0.1:1, region: eu-west}, {url: http://APP, region: us-east}", nodes: "us",
			want: "us-east"},
		"the application is down in another region": {
			upstreams: "{url: http://127.0.0.1:1, region: us-east}, {url: http://APP, region: ap-south}", nodes: "us ap",
			want: "ap-south"},
		"the application is down everywhere": {
			upstreams: "{url: http://127.0.0.1:1, region: us-east}, {url: http://127.0.0.1:1}", nodes: "us"},
		"its region has no proxy": {upstreams: "{url: http://APP, region: us-east}", nodes: "ap"},
		"a delegated route's region has no proxy": {upstreams: "{url: http://APP, region: us-east}", nodes: "ap",
			zone: "shop"},
		"one of a delegated route's regions has a proxy": {nodes: "ap", zone: "shop", want: "ap-south",
			upstreams: "{url: http://APP, region: us-east}, {url: http://APP, region: ap-south}"},
		"the proxy of its region is in quarantine": {upstreams: "{url: http://APP, region: us-east}", nodes: "us",
			state: keyring.NodeQuarantined},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newFarMesh(t, options{routes: `---
kind: Route
name: open
hosts: [open.example.com]
upstreams: [` + tc.upstreams + `]
allow: [{anyone: true}]
zone: "` + tc.zone + `"
---
kind: Zone
name: shop
editors: {groups: [okta/shop], hosts: [shop.example.net]}
`}, strings.Fields(tc.nodes)...)

			mesh.down.Store(&tc.down)
			if tc.state != "" {
				mesh.commit(func(c *keyring.Contents) {
					for _, name := range strings.Fields(tc.nodes) {
						n := *c.Nodes[name]
						n.State = tc.state
						c.Nodes[name] = &n
					}
				})
			}

			for range 10 {
				r := mesh.request(http.MethodPost, "open.example.com", "/", nil)
				r.Body, r.ContentLength = io.NopCloser(strings.NewReader("twelve bytes")), 12
				res := mesh.do(r)
				if tc.want == "" {
					if res.StatusCode != http.StatusBadGateway || res.code() != "upstream_unreachable" {
						t.Fatalf("response = %d %s, want 502 \"upstream_unreachable\"", res.StatusCode, res.body)
					}
					continue
				}
				if e := res.echo(t); e.ServedBy != tc.want || e.BodyBytes != 12 {
					t.Fatalf("the request was served through the region %q with a body of %d bytes, want %q and 12",
						e.ServedBy, e.BodyBytes, tc.want)
				}
			}
		})
	}
}

func TestUnreachableNodeIsReportedOnceForAllRoutes(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: strings.ReplaceAll(farRoutesYAML, "http://APP", "http://127.0.0.1:1")}, "us-1", "us-2")
	down := "us-2"
	mesh.down.Store(&down)

	for range 10 {
		for _, host := range []string{"billing", "prefix"} {
			mesh.get(host+".example.com", "/outside/", mesh.ana())
		}
	}

	mesh.passed.Store(int64(time.Minute))
	if got := mesh.near.FailingUpstreams(); len(got) != 1 || got[0].Route != "billing" || got[0].Upstream != "node://us-2" ||
		!strings.Contains(got[0].Err.Error(), "us-2 is down") {
		t.Errorf("failing upstreams = %v, want only node://us-2 on the route billing, with its dial error", got)
	}
}

func TestRemoteRegionRefusalsAndTokenRenewalsAreRelayedToClient(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	cookie, sid := mesh.signInAs("okta/finance")
	mesh.ahead.Store(mesh.next(func(c *keyring.Contents) {
		c.Revocations[keyring.RevokeSession][sid] = &keyring.Revocation{Kind: keyring.RevokeSession, Value: sid,
			Revision: mesh.at}
	}))

	script := mesh.get("billing.example.com", "/", cookie)
	if script.StatusCode != http.StatusUnauthorized || len(script.Header["X-Iapmesh-Region"]) != 1 ||
		script.Header.Get("X-Iapmesh-Region") != "us-east" || script.code() != "unauthenticated" ||
		!strings.Contains(strings.Join(script.Header["Www-Authenticate"], " "), "https://billing.example.com/.iapmesh/sign_in") ||
		!strings.Contains(script.body, `"request_id":"`+script.Header.Get("X-Request-Id")) {
		t.Errorf("response to a script = %d %v %s, want us-east's 401 \"unauthenticated\" with a sign-in URL and the request ID",
			script.StatusCode, script.Header, script.body)
	}

	r := mesh.request(http.MethodGet, "billing.example.com", "/", cookie)
	r.Header.Set("Accept", browser)
	if page := mesh.do(r); page.StatusCode != http.StatusFound || page.Header.Get("X-Begun-For") != "billing" {
		t.Errorf("response to a browser = %d %v, want a 302 that begins a sign-in for billing",
			page.StatusCode, page.Header)
	}

	mesh.ahead.Store(nil)
	cookies, next := mesh.renewable(3*time.Hour, nil)
	r = mesh.request(http.MethodGet, "billing.example.com", "/", cookies[0])
	r.AddCookie(cookies[1])
	if res := mesh.do(r); res.StatusCode != http.StatusOK || strings.Count(fmt.Sprint(res.Header["Set-Cookie"]), next) != 1 {
		t.Errorf("response to a renewable token = %d with Set-Cookie %v, want 200 and the new token exactly once",
			res.StatusCode, res.Header["Set-Cookie"])
	}
}

// A compromised proxy can send anything, so the far node trusts it only for the client's address and the
// request ID, and authenticates the user itself.
func TestRelayingNodeIsTrustedOnlyForClientAddress(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML, ingresses: "192.0.2.0/24"}, "us")
	client := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return mesh.dial(ctx, "us")
	}}
	defer client.CloseIdleConnections()

	id := strings.Repeat("0a", 16)
	for name, tc := range map[string]struct {
		path, relay string
		cookie      *http.Cookie
		want        int
	}{
		"a user with a session":      {"/", id + " 192.0.2.1:5", mesh.ana(), http.StatusOK},
		"a user without one":         {"/", id + " 192.0.2.1:5", nil, http.StatusUnauthorized},
		"without the client":         {"/", id, mesh.ana(), http.StatusForbidden},
		"without an id":              {"/", " 192.0.2.1:5", mesh.ana(), http.StatusBadRequest},
		"an id that is none":         {"/", strings.Repeat("\u0130", 16) + " 192.0.2.1:5", mesh.ana(), http.StatusBadRequest},
		"nothing about the client":   {"/", "", mesh.ana(), http.StatusBadRequest},
		"a page of the mesh":         {"/.iapmesh/sign_in", id + " 192.0.2.1:5", mesh.ana(), http.StatusNotFound},
		"the question of an ingress": {"/oauth2/auth", id + " 192.0.2.1:5", nil, http.StatusUnauthorized},
	} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://billing.example.com"+tc.path, nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Header.Set("X-Iapmesh-Relay", tc.relay)
		r.Header.Set("X-Original-Url", "https://billing.example.com/")
		r.Header.Set("X-Forwarded-User", "ana@example.com")
		if tc.cookie != nil {
			r.AddCookie(tc.cookie)
		}

		res, err := client.RoundTrip(r)
		if err != nil {
			t.Fatalf("%s: the relayed request failed: %v", name, err)
		}
		res.Body.Close()
		if res.StatusCode != tc.want {
			t.Errorf("%s: status = %d, want %d", name, res.StatusCode, tc.want)
		}
	}
}

// Otherwise a node could reach routes that are restricted to certain addresses, by forging the client's
// address.
func TestNodeCanRelayOnlyRoutesInItsSelector(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	client := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return mesh.dial(ctx, "us")
	}}
	defer client.CloseIdleConnections()

	for selector, want := range map[string]int{"": 200, "prefix": 200, "billing": 421} {
		mesh.commit(func(c *keyring.Contents) {
			node := *c.Nodes["eu"]
			node.RouteSelector = selector
			c.Nodes["eu"] = &node
		})
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "http://prefix.example.com/outside/", nil)
		r.Header.Set("X-Iapmesh-Relay", strings.Repeat("0a", 16)+" 192.0.2.1:5")
		res, err := client.RoundTrip(r)
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()
		if res.StatusCode != want {
			t.Errorf("request relayed by a node with the route selector %q: status = %d, want %d",
				selector, res.StatusCode, want)
		}
	}
}

// Any client can label an upload as gRPC, and gRPC calls share a connection between the nodes.
func TestUnreadGRPCUploadsDoNotBlockOtherRequests(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	leave := make(chan struct{})
	idle := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-leave }))
	idle.Config.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		_ = c.(*net.TCPConn).SetReadBuffer(4 << 10)
		return ctx
	}
	idle.Start()
	defer idle.Close()
	defer close(leave)

	mesh := newFarMesh(t, options{routes: farRoutesYAML + `---
kind: Route
name: idle
hosts: [idle.example.com]
upstreams: [{url: "` + idle.URL + `", region: us-east}]
allow: [{anyone: true}]
`}, "us")

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for range 12 {
		r := mesh.request(http.MethodPost, "idle.example.com", "/", nil).WithContext(ctx)
		r.Body, r.ContentLength = io.NopCloser(&zeros{after: -1}), -1
		r.Header.Set("Content-Type", "application/grpc")
		go func() {
			if res, err := mesh.server.Client().Transport.RoundTrip(r); err == nil {
				res.Body.Close()
			}
		}()
	}

	// Each of the 12 calls counts on both nodes.
	waittest.Eventually(mesh.t, "all calls are open", func() bool { return mesh.live.Stats(nil).Streams >= 24 })
	for i := range 100 {
		ctx, cancel := context.WithTimeout(t.Context(), patience/4)
		defer cancel()
		r := mesh.request(http.MethodPost, "billing.example.com", "/", mesh.ana()).WithContext(ctx)
		r.Body, r.ContentLength = io.NopCloser(io.LimitReader(&zeros{after: -1}, 60<<10)), 60<<10
		res, err := mesh.server.Client().Transport.RoundTrip(r)
		if err != nil {
			t.Fatalf("request %d alongside the stalled uploads failed: %v", i, err)
		}
		res.Body.Close()
	}
}

func TestRequestAuthenticatedByClientCertIsNotRelayedCrossRegion(t *testing.T) {
	t.Parallel()
	bundle, issue := svids(t)
	mesh := newFarMesh(t, options{routes: strings.Replace(`---
kind: Service
name: invoicer
tokens: [{spiffe: spiffe://example.com/invoicer, keys: 'KEYS'}]
---
kind: Route
name: there
hosts: [there.example.com]
upstreams: [{url: http://APP, region: us-east}]
allow: [{services: [invoicer]}]
---
kind: Route
name: both
hosts: [both.example.com]
upstreams: [{url: http://127.0.0.1:1, region: us-east}, {url: http://APP}]
allow: [{services: [invoicer]}]
`, "KEYS", bundle, 1)}, "us")

	shown := issue("/invoicer", time.Now().Add(-time.Minute), time.Hour)
	for host, want := range map[string]int{"there.example.com": http.StatusMisdirectedRequest, "both.example.com": http.StatusOK} {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+host+"/", nil)
		r.RemoteAddr, r.TLS = "192.0.2.1:1234", &tls.ConnectionState{PeerCertificates: []*x509.Certificate{shown.Leaf}}
		res := httptest.NewRecorder()
		mesh.server.Config.Handler.ServeHTTP(res, r)
		if res.Code != want {
			t.Errorf("%s: response = %d %s, want status %v", host, res.Code, res.Body, want)
		}
	}
}

func TestAffinityCookiePinsClientToUpstreamInAnotherRegion(t *testing.T) {
	t.Parallel()
	var upstreams []string
	for _, name := range []string{"a", "b", "c"} {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, name) }))
		defer s.Close()
		upstreams = append(upstreams, fmt.Sprintf("{url: %q, region: us-east}", s.URL))
	}

	mesh := newFarMesh(t, options{routes: `---
kind: Route
name: chat
hosts: [chat.example.com]
affinity: true
upstreams: [` + strings.Join(upstreams, ", ") + `]
allow: [{anyone: true}]
`}, "us-1", "us-2")

	first := mesh.get("chat.example.com", "/", nil)
	if len(first.Cookies()) != 1 {
		t.Fatalf("Set-Cookie = %v, want one affinity cookie", first.Header["Set-Cookie"])
	}
	for range 20 {
		if next := mesh.get("chat.example.com", "/", first.Cookies()[0]); next.body != first.body ||
			len(next.Cookies()) != 0 {
			t.Fatalf("the request went to instance %s, want %s; Set-Cookie = %v, want none",
				next.body, first.body, next.Header["Set-Cookie"])
		}
	}
}

type pipe struct{ net.Conn }

func (pipe) CloseWrite() error { return nil }

func onlyHTTP1(s *httptest.Server) *http.Client {
	return &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
}
