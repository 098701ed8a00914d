package proxy_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// tcpRoutesYAML adds two TCP routes. The placeholder TCP is replaced with the port of the TCP application.
const tcpRoutesYAML = routesYAML + `---
kind: Route
name: db
hosts: [db.example.com, billing.example.com]
upstreams: [{url: "tcp://127.0.0.1:TCP"}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
---
kind: Route
name: dead
hosts: [db.example.com]
upstreams: [{url: "tcp://127.0.0.1:1"}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
---
kind: Policy
name: readers
cedar: '@id("readers") permit (principal, action in Action::"read", resource);'
`

// tcpMesh is a mesh with a TCP application.
type tcpMesh struct {
	*testMesh
	port string
}

// newTCPMesh returns a mesh whose TCP application sends "hello ", reads until the client has finished
// sending, and then echoes everything.
func newTCPMesh(t *testing.T) tcpMesh {
	t.Helper()
	return newTCPMeshOf(t, options{}, func(c net.Conn) {
		_, _ = io.WriteString(c, "hello ")
		if all, err := io.ReadAll(c); err == nil {
			_, _ = c.Write(all)
		}
	})
}

func newTCPMeshOf(t testing.TB, o options, serve func(net.Conn)) tcpMesh {
	t.Helper()
	port := listenTCP(t, serve)
	mesh := tcpMesh{newTestMesh(t, o), port}
	mesh.apply(mesh.yaml(tcpRoutesYAML))
	return mesh
}

// listenTCP runs a TCP application that handles each connection with serve, and returns its port.
func listenTCP(t testing.TB, serve func(net.Conn)) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })

	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				serve(c)
			}()
		}
	}()

	_, port, err := net.SplitHostPort(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	return port
}

func (mesh tcpMesh) yaml(routes string) string {
	if !mesh.views.Load().HasProxy("us-east") { // the same routes then serve tests with a single region
		routes = strings.ReplaceAll(routes, "region: us-east", "region: eu-west")
	}
	return settingsYAML + strings.ReplaceAll(routes, "TCP", mesh.port)
}

func (mesh tcpMesh) dial(host, port string, cookie *http.Cookie, headers ...string) (
	*websocket.Conn, *http.Response, error,
) {
	h := http.Header{}
	if cookie != nil {
		h.Set("Cookie", cookie.String())
	}
	for i := 0; i < len(headers); i += 2 {
		h.Set(headers[i], headers[i+1])
	}
	return websocket.Dial(mesh.t.Context(), mesh.server.URL+"/.iapmesh/tcp/"+port,
		&websocket.DialOptions{Host: host, HTTPHeader: h, HTTPClient: mesh.server.Client()})
}

// connect opens a tunnel. It returns the user's end of the connection, and a channel that receives the
// tunnel's result.
func (mesh tcpMesh) connect(cookie *http.Cookie) (*net.TCPConn, <-chan error) {
	mesh.t.Helper()
	ws, _, err := mesh.dial("db.example.com", mesh.port, cookie)
	if err != nil {
		mesh.t.Fatal(err)
	}

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		mesh.t.Fatal(err)
	}
	defer l.Close()
	user, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		mesh.t.Fatal(err)
	}
	c, err := l.Accept()
	if err != nil {
		mesh.t.Fatal(err)
	}

	ended := make(chan error, 1)
	go func() {
		t := tunnel.Tunnel{WebSocket: ws, Conn: c.(*net.TCPConn)}
		ended <- t.Run()
	}()
	mesh.t.Cleanup(func() { user.Close() })
	return user.(*net.TCPConn), ended
}

func TestTunnelSupportsHalfClose(t *testing.T) {
	t.Parallel()
	mesh := newTCPMesh(t)
	user, ended := mesh.connect(mesh.ana())

	question := strings.Repeat("all of it ", 100_000)
	if _, err := io.WriteString(user, question); err != nil {
		t.Fatal(err)
	}
	if err := user.CloseWrite(); err != nil {
		t.Fatal(err)
	}

	answer, err := io.ReadAll(user)
	if want := "hello " + question; string(answer) != want || err != nil {
		t.Errorf("response has %d bytes, want the %d bytes of the greeting and the echo (read error: %v)",
			len(answer), len(want), err)
	}

	user.Close()
	if err := <-ended; err != nil {
		t.Errorf("the tunnel ended with %v, want no error", err)
	}

	d := mesh.awaitRecords("decision", 1)[0]
	if d.Method != "CONNECT" || d.Host != "db.example.com:"+mesh.port || d.Path != "" || d.Destination != "tcp://127.0.0.1:"+mesh.port ||
		d.Actor.Email != "ana@example.com" || d.Decision != "allow" {
		t.Errorf("decision record = %+v, want an allowed CONNECT by ana to db.example.com with the TCP upstream", d)
	}
	o := mesh.awaitRecords("outcome", 1)[0]
	if o.BytesIn != int64(len(question)) || o.BytesOut != int64(len(answer)) || o.DurationMS <= 0 || o.Reason != "" {
		t.Errorf("outcome record = %+v, want %d bytes in, %d bytes out, a duration and no reason",
			o, len(question), len(answer))
	}
}

func TestTunnelClosesWhenAccessIsLost(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		end    func(mesh tcpMesh, sid string)
		reason string
	}{
		"the session is revoked": {func(mesh tcpMesh, sid string) { mesh.revoke(sid) }, "session_ended"},
		"the policy changed": {func(mesh tcpMesh, _ string) {
			mesh.apply(mesh.yaml(strings.ReplaceAll(tcpRoutesYAML, "groups: [okta/finance]", "groups: [okta/other]")))
		}, "denied"},
		"the route is gone": {func(mesh tcpMesh, _ string) { mesh.apply(settingsYAML + routesYAML) }, "not_found"},
		"the node is quarantined": {func(mesh tcpMesh, _ string) {
			mesh.commit(func(c *keyring.Contents) {
				n := *c.Nodes["eu"]
				n.State = keyring.NodeQuarantined
				c.Nodes["eu"] = &n
			})
		}, "ended"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTCPMesh(t)
			cookie, sid := mesh.signInAs("okta/finance")
			user, ended := mesh.connect(cookie)
			hello := make([]byte, 6)
			if _, err := io.ReadFull(user, hello); err != nil {
				t.Fatal(err)
			}

			tc.end(mesh, sid)
			var closed websocket.CloseError
			if err := <-ended; !errors.As(err, &closed) || closed.Reason != tc.reason {
				t.Errorf("the tunnel ended with %v, want the close reason %s", err, tc.reason)
			}
			if rest, err := io.ReadAll(user); err == nil {
				t.Errorf("the client read %q and a clean EOF, want a read error", rest)
			}

			if o := mesh.awaitRecords("outcome", 1)[0]; o.Reason == "" || o.BytesOut != int64(len(hello)) {
				t.Errorf("outcome record = %+v, want a reason and %d bytes out", o, len(hello))
			}
			waittest.Eventually(mesh.t, "no stream or request is open", func() bool { s := mesh.live.Stats(nil); return s.Streams+s.Requests == 0 })
		})
	}
}

func TestUpstreamResetPropagatesThroughTunnel(t *testing.T) {
	t.Parallel()
	mesh := newTCPMeshOf(t, options{}, func(c net.Conn) {
		_, _ = io.WriteString(c, "half of")
		_, _ = c.Read(make([]byte, 1))
		_ = c.(*net.TCPConn).SetLinger(0) // closing now sends a TCP reset
	})

	user, ended := mesh.connect(mesh.ana())
	if _, err := io.ReadFull(user, make([]byte, 7)); err != nil {
		t.Fatal(err)
	}
	if _, err := user.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}

	if rest, err := io.ReadAll(user); err == nil {
		t.Errorf("the client read %q and a clean EOF, want a read error", rest)
	}
	var closed websocket.CloseError
	if err := <-ended; !errors.As(err, &closed) || closed.Reason != tunnel.Broken {
		t.Errorf("the tunnel ended with %v, want the close reason %s", err, tunnel.Broken)
	}

	if o := mesh.awaitRecords("outcome", 1)[0]; !strings.Contains(o.Reason, "the application broke the connection") {
		t.Errorf("outcome record = %+v, want the reason \"the application broke the connection\"", o)
	}
}

func TestRefusedTunnelReportsStatusAndCode(t *testing.T) {
	t.Parallel()
	mesh := newTCPMesh(t)
	staff, _ := mesh.signInAs("okta/staff")
	for name, tc := range map[string]struct {
		host, port string
		cookie     *http.Cookie
		headers    []string
		status     int
		code       string
	}{
		"nobody":                         {port: mesh.port, status: 401, code: "unauthenticated"},
		"no policy allows it":            {port: mesh.port, cookie: staff, status: 403, code: "denied"},
		"a page":                         {port: mesh.port, cookie: mesh.ana(), headers: []string{"Origin", "https://db.example.com"}, status: 403, code: "not_for_pages"},
		"a browser":                      {port: mesh.port, cookie: mesh.ana(), headers: []string{"Sec-Fetch-Site", "same-origin"}, status: 403, code: "not_for_pages"},
		"another port":                   {port: "22", cookie: mesh.ana(), status: 404, code: "not_found"},
		"no port":                        {cookie: mesh.ana(), status: 404, code: "not_found"},
		"an encoded path":                {port: "%" + strconv.FormatInt(int64(mesh.port[0]), 16) + mesh.port[1:], cookie: mesh.ana(), status: 404, code: "not_found"},
		"a path below":                   {port: mesh.port + "/x", cookie: mesh.ana(), status: 404, code: "not_found"},
		"a host with a website":          {host: "open.example.com", port: mesh.port, cookie: mesh.ana(), status: 404, code: "not_found"},
		"the application does not run":   {port: "1", cookie: mesh.ana(), status: 502, code: "upstream_unreachable"},
		"the host for signing in":        {host: "auth.example.com", port: mesh.port, cookie: mesh.ana(), status: 404, code: "not_found"},
		"a token in two places is vague": {port: mesh.port, cookie: mesh.ana(), headers: []string{"Authorization", "Bearer " + staff.Value}, status: 400, code: "bad_request"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if tc.host == "" {
				tc.host = "db.example.com"
			}

			ws, res, err := mesh.dial(tc.host, tc.port, tc.cookie, tc.headers...)
			if err == nil {
				ws.CloseNow()
				t.Fatal("the tunnel was opened, want it refused")
			}
			if res == nil || res.StatusCode != tc.status || res.Header.Get("X-Iapmesh-Response") != tc.code {
				t.Errorf("dial: error %v, response %+v; want status %d with the code %s", err, res, tc.status, tc.code)
			}
		})
	}
}

func TestTunnelAcceptsBearerToken(t *testing.T) {
	t.Parallel()
	mesh := newTCPMesh(t)
	ws, _, err := mesh.dial("billing.example.com", mesh.port, nil, "Authorization", "Bearer "+mesh.ana().Value)
	if err != nil {
		t.Fatal(err)
	}
	defer ws.CloseNow()

	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	if _, message, err := ws.Read(ctx); string(message) != "hello " {
		t.Errorf("first message = %q, error %v; want \"hello \"", message, err)
	}
}

func TestHostCanServeHTTPAndTCPRoutes(t *testing.T) {
	t.Parallel()
	mesh := newTCPMesh(t)
	if res := mesh.get("billing.example.com", "/", mesh.ana()); res.StatusCode != http.StatusOK {
		t.Errorf("HTTP route: status %d (body %s), want 200", res.StatusCode, res.body)
	}

	r := mesh.request(http.MethodGet, "db.example.com", "/", nil)
	r.Header.Set("Accept", browser)
	if res := mesh.do(r); res.code() != "tcp_only" ||
		!strings.Contains(res.body, "iapmesh connect HOST:PORT") || strings.Contains(res.body, mesh.port) {
		t.Errorf("browser on a TCP-only host: status %d, body %s; want tcp_only with the connect command and without the real port",
			res.StatusCode, res.body)
	}
}

func TestPortsAreListedOnlyToCallersWhoMayConnect(t *testing.T) {
	t.Parallel()
	mesh := newTCPMesh(t)
	ask := func(host string, cookie *http.Cookie) (status int, body, everything string) {
		r := mesh.request(http.MethodGet, host, "/.iapmesh/tcp/", nil)
		r.Header.Set(tunnel.HeaderGateways, tunnel.WhichGateway)
		if cookie != nil {
			r.AddCookie(cookie)
		}
		res := mesh.do(r)
		return res.StatusCode, strings.TrimSpace(res.body), fmt.Sprint(res.Header, res.body)
	}

	if _, got, _ := ask("db.example.com", mesh.ana()); got != `{"ports":["`+mesh.port+`","1"]}` {
		t.Errorf("ports for a user who may use both routes: %s, want %s and 1", got, mesh.port)
	}
	if status, _, text := ask("db.example.com", nil); status != http.StatusUnauthorized || strings.Contains(text, "/"+mesh.port) {
		t.Errorf("without a session: status %d, %s; want 401 without the port", status, text)
	}

	mesh.apply(mesh.yaml(strings.Replace(tcpRoutesYAML, ":1\"}]\nidentity_providers: [okta]\nallow: [{groups: [okta/finance",
		":1\"}]\nidentity_providers: [okta]\nallow: [{groups: [okta/others", 1)))
	if _, got, _ := ask("db.example.com", mesh.ana()); got != `{"ports":["`+mesh.port+`"]}` {
		t.Errorf("ports for a user who may use one route: %s, want only %s", got, mesh.port)
	}

	mesh.apply(mesh.yaml(strings.ReplaceAll(tcpRoutesYAML, "okta/finance", "okta/others")))
	if status, _, text := ask("db.example.com", mesh.ana()); status != http.StatusForbidden || strings.Contains(text, "/"+mesh.port) {
		t.Errorf("for a user who may use no route: status %d, %s; want 403 without the port", status, text)
	}
}

// BenchmarkTunnel measures one tunnel over TLS. The CPU time includes both ends and the application.
func BenchmarkTunnel(b *testing.B) {
	block := make([]byte, 1<<20)
	mesh := newTCPMeshOf(b, options{http2: true}, func(c net.Conn) {
		if n, _ := c.Read(make([]byte, 1)); n == 0 {
			return
		}
		for {
			if _, err := c.Write(block); err != nil {
				return
			}
		}
	})
	sink := newTCPMeshOf(b, options{http2: true}, func(c net.Conn) { _, _ = io.Copy(io.Discard, c) })

	measure := func(name string, mesh tcpMesh, pass func(*net.TCPConn) error) {
		b.Run(name, func(b *testing.B) {
			user, _ := mesh.connect(mesh.ana())
			defer user.Close()
			if _, err := user.Write(block[:1]); err != nil {
				b.Fatal(err)
			}

			b.SetBytes(int64(len(block)))
			before := cpuTime(b)
			for b.Loop() {
				if err := pass(user); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64((cpuTime(b)-before).Microseconds())/float64(b.N), "cpu-µs/MiB")
		})
	}

	into := make([]byte, len(block))
	measure("download", mesh, func(user *net.TCPConn) error { _, err := io.ReadFull(user, into); return err })
	measure("upload", sink, func(user *net.TCPConn) error { _, err := user.Write(block); return err })
}
