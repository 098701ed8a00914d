package integration_test

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/coder/websocket"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/internal/diag"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

var isolationSeed = flag.Uint64("isolation-seed", 1, "the seed of TestChangingOneRouteDoesNotDisruptOtherRoutes")

// After a random change to one route, the other routes (the bystanders) must behave as before and keep their
// connections, unless the dry run named them in a finding. For a zone's editor, there is no such exception.
func TestChangingOneRouteDoesNotDisruptOtherRoutes(t *testing.T) {
	t.Parallel()
	m := startIsolationMesh(t)
	m.checkChangesBy(routeWriter{call: m.Try})

	m.Apply(teamZone)
	editor := must.Get(must.Get(adminlogin.New(m.Mesh, m.In("eu-west")).Person(t.Context(), "bob@example.com")).Dial())
	editor.Patience = nodetest.Patience
	defer editor.Close()

	m.generator.asEditor = true
	m.checkChangesBy(routeWriter{call: func(f profile.Func) error { return editor.Call(t.Context(), f) }})
}

// teamZone is as wide as it can be: its upstreams include the bystanders' applications.
const teamZone = `{kind: Zone, name: team, editors: {groups: [dev/finance], public: true,
  hosts: [edited.localhost, "*.edited.localhost", alias.localhost], identity_providers: [dev, corp],
  upstreams: [{region: eu-west, to: [127.0.0.0/8]}, {region: us-east, to: [127.0.0.0/8]}]}}`

// routeWriter is the administrator who changes the route. The owner sets up everything else.
type routeWriter struct {
	call func(profile.Func) error
}

// apply stores a version of the edited route, or deletes the route if fields is nil.
func (w routeWriter) apply(fields routeFields, dryRun bool) (resp *iapmeshv1.ApplyResponse, err error) {
	req := &iapmeshv1.ApplyRequest{DryRun: dryRun, Delete: []string{"Route/team.edited"}}
	if fields != nil {
		doc, err := fields.document()
		if err != nil {
			return nil, err
		}
		req.Delete, req.Resources = nil, []*iapmeshv1.Resource{{Kind: "Route", Name: "team.edited", Spec: doc.JSON}}
	}

	err = w.call(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		resp, err = iapmeshv1.NewConfigServiceClient(conn).Apply(ctx, req, o...)
		return err
	})
	return resp, err
}

func (m *isolationMesh) checkChangesBy(writer routeWriter) {
	t := m.t
	valid := func(fields routeFields) bool {
		_, err := writer.apply(fields, true)
		return err == nil
	}

	before, connections := m.observe(), m.connect()
	for probe, seen := range before {
		if allowed := probe.user != "" && probe.path == "/" || probe.route == "public"; allowed != (seen.Status == http.StatusOK) {
			t.Fatalf("probe %+v before any change: got %+v, want status 200 only for signed-in users at / and for the public route",
				probe, seen)
		}
	}

	for fields := range m.generator.versions(valid) {
		t.Logf("seed %d: applying the route %s", *isolationSeed, must.Get(json.Marshal(fields)))
		preview, err := writer.apply(fields, true)
		must.Do(t, err)
		announced := func(route string) bool {
			return !m.generator.asEditor && slices.ContainsFunc(preview.Findings, func(f *iapmeshv1.Finding) bool {
				return f.Code == diag.FindingOtherRoutes && slices.Contains(f.Objects, diag.Route.Ref(route))
			})
		}

		applied, err := writer.apply(fields, false)
		must.Do(t, err)
		m.AwaitRollout(applied.Rollout)
		for _, region := range m.Regions() {
			region.Sweep()
		}

		after := m.observe()
		for probe := range before {
			if diff := cmp.Diff(before[probe], after[probe]); diff != "" && !announced(probe.route) {
				t.Fatalf("the result of the probe %+v changed although the dry run had no finding for its route (-before +after):\n%s",
					probe, diff)
			}
		}
		before = after

		// No effect that a dry run announces for these edits includes closing a connection, so all connections
		// must stay open.
		for name, check := range connections {
			if err := check(); err != nil {
				t.Fatalf("the connection of %s was closed, want it to stay open: %v", name, err)
			}
		}
	}
}

const bystandersYAML = `
{kind: Settings, name: mesh, issuer: "https://auth.localhost", sign_in_host: auth.localhost, ingresses: [127.0.0.1/32],
  console: {hosts: [` + nodetest.ConsoleHost + `], command_line: true, owners: [dev/engineering]}}
---
{kind: IdentityProvider, name: corp, oidc: {issuer: %[1]q, ca: %[2]q, client_id: mesh,
  client_secret: {secret: dev-client}, scopes: [openid, email, profile, User.Read], microsoft_graph: %[1]q}}
---
{kind: Zone, name: team}
---
{kind: Schedule, name: office, time_zone: UTC, days: [mon], from: "09:00", to: "17:00"}
---
{kind: Route, name: near, hosts: [near.localhost], upstreams: [{url: "http://%[3]s"}], %[6]s}
---
{kind: Route, name: far, hosts: [far.localhost], upstreams: [{url: "http://%[4]s", region: us-east}], %[6]s,
  assertion: {claim_headers: {X-Forwarded-Groups: groups}}}
---
{kind: Route, name: ingress, hosts: [ingress.localhost], %[6]s}
---
{kind: Route, name: public, hosts: [public.localhost], upstreams: [{url: "http://%[4]s"}], allow: [{anyone: true}]}
---
{kind: Route, name: tunnel, hosts: [near.localhost, far.localhost], upstreams: [{url: "tcp://%[5]s"}],
  identity_providers: [corp], allow: [{groups: [corp/%[7]s]}]}
`

const bystanderRules = `identity_providers: [corp], allow: [{groups: [corp/%s]}],
  deny: [{groups: [corp/%s]}, {paths: [/admin/]}]`

type isolationMesh struct {
	*nodetest.Mesh
	t          *testing.T
	generator  routeGenerator
	clients    map[string]*http.Client // by user; "" is anonymous
	tunnelPort string
	streams    chan chan []byte // for each new event stream, where to send its events
}

func startIsolationMesh(t *testing.T) *isolationMesh {
	m := &isolationMesh{Mesh: nodetest.StartPatient(t, "eu-west"), t: t, clients: map[string]*http.Client{},
		streams: make(chan chan []byte, 1)}
	m.AddNode("us-east", "proxy").AwaitReport()
	m.generator = routeGenerator{random: rand.New(rand.NewPCG(*isolationSeed, 0)), ca: m.CertPEM(),
		own: m.startApplication(), shared: m.startApplication()}

	groups := []string{groupName(0)}
	for len(groups) < manyGroups {
		groups = append(groups, groupName(len(groups)))
	}
	mux := http.NewServeMux()
	provider := must.Get(idp.New(idp.Config{
		Issuer: m.Serve(mux).URL, ClientID: "mesh", ClientSecret: nodetest.ClientSecret,
		RedirectURIs: []string{m.url("auth", "/.iapmesh/callback")},
		Users: []idp.User{
			{Username: "few@example.com", Subject: "few", Groups: groups[:1]},
			{Username: "many@example.com", Subject: "many", Groups: groups},
		},
	}))
	mux.Handle("/", provider.Handler())

	tcp := m.startTCPEcho()
	_, m.tunnelPort, _ = net.SplitHostPort(tcp)
	m.Apply(fmt.Sprintf(bystandersYAML, provider.Issuer(), m.CertPEM(), m.generator.shared, m.startApplication(), tcp,
		fmt.Sprintf(bystanderRules, groups[0], groupName(manyGroups)), groups[0]))

	m.clients[""] = m.newBrowser().Client
	for _, user := range provider.Users() {
		browser := m.newBrowser()
		m.clients[user.Subject] = browser.Client
		_, err := browser.SignIn(t.Context(), m.url("near", "/"), user.Username, user.Password)
		must.Do(t, err)
		must.Get(browser.Get(t.Context(), m.url("far", "/")))
		must.Get(browser.Get(t.Context(), m.url("ingress", "/.iapmesh/sign_in?rd=/")))
	}

	m.Eventually("the other region has its keys", func() bool {
		return m.request(bystanderProbe{"few", "far", "/"}).Status == http.StatusOK
	})
	return m
}

func (m *isolationMesh) url(route, path string) string {
	return m.In("eu-west").URL(route+".localhost", path)
}

func (m *isolationMesh) newBrowser() *dev.Browser {
	browser := dev.NewBrowser(dev.Config{NoHTTP2: true})
	// The mesh's certificate does not have the bystanders' hosts.
	browser.Client.Transport.(*http.Transport).TLSClientConfig.InsecureSkipVerify = true
	m.t.Cleanup(browser.Client.CloseIdleConnections)
	return browser
}

// startApplication returns the address of a server that responds with the request's headers.
func (m *isolationMesh) startApplication() string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/broken":
			w.WriteHeader(http.StatusServiceUnavailable)
		case "/socket":
			if ws, err := websocket.Accept(w, r, nil); err == nil {
				defer ws.CloseNow()
				c := websocket.NetConn(m.t.Context(), ws, websocket.MessageBinary)
				io.Copy(c, c)
			}
		case "/stream":
			w.Header().Set("Content-Type", "text/event-stream")
			events := make(chan []byte, 1)
			m.streams <- events
			for {
				http.NewResponseController(w).Flush()
				select {
				case event := <-events:
					w.Write(event)
				case <-r.Context().Done():
					return
				}
			}
		default:
			w.Header().Set("X-App", "1")
			w.Header().Set("Cache-Control", "max-age=60")
			w.Header().Set("Location", "http://edited.localhost/")
			w.Header().Set("Set-Cookie", "app=1; Path=/elsewhere")
			r.Header.Set("Host", r.Host)
			json.NewEncoder(w).Encode(r.Header)
		}
	}))
	m.t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

func (m *isolationMesh) startTCPEcho() string {
	l := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	m.t.Cleanup(func() { l.Close() })

	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() {
				defer c.Close()
				io.Copy(c, c)
			}()
		}
	}()
	return l.Addr().String()
}

type bystanderProbe struct{ user, route, path string }

// bystanderResult is the decision, the headers that the application got, and the headers that the client got.
type bystanderResult struct {
	Status            int
	Request, Response http.Header
}

func (m *isolationMesh) observe() map[bystanderProbe]bystanderResult {
	results := map[bystanderProbe]bystanderResult{}
	for user := range m.clients {
		for _, probe := range []bystanderProbe{
			{user, "near", "/"}, {user, "near", "/admin"}, {user, "far", "/"}, {user, "ingress", "/"}, {user, "public", "/"},
		} {
			results[probe] = m.request(probe)
		}
	}
	return results
}

func (m *isolationMesh) request(probe bystanderProbe) bystanderResult {
	r := must.Get(http.NewRequestWithContext(m.t.Context(), http.MethodGet, m.url(probe.route, probe.path), nil))
	r.Header.Set("Accept", "application/json")
	r.Header.Set("Origin", "https://other.localhost")
	for _, name := range clientHeaders {
		r.Header.Set(name, "from the client")
	}
	if probe.route == "ingress" {
		r.Header.Set("X-Original-Url", r.URL.String())
		r.Header.Set("X-Original-Method", r.Method)
		r.Header.Set("X-Forwarded-For", "127.0.0.1")
		r.URL.Path = "/oauth2/auth"
	}

	resp, err := m.clients[probe.user].Do(r)
	must.Do(m.t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	must.Do(m.t, err)

	result := bystanderResult{Status: resp.StatusCode, Response: resp.Header}
	if resp.StatusCode == http.StatusOK && probe.route != "ingress" {
		must.Do(m.t, json.Unmarshal(body, &result.Request))
	}
	m.dropVolatile(result.Request)
	m.dropVolatile(result.Response)
	return result
}

// dropVolatile removes what differs between any two requests, and replaces the assertion with its claims.
func (m *isolationMesh) dropVolatile(h http.Header) {
	for _, name := range []string{"Date", "Content-Length", "X-Request-Id"} {
		h.Del(name)
	}

	// On a slow machine, a session can become due for renewal during the test.
	cookies := h.Values("Set-Cookie")
	h.Del("Set-Cookie")
	for _, cookie := range cookies {
		if !strings.HasPrefix(cookie, "__Host-iapmesh_") {
			h.Add("Set-Cookie", cookie)
		}
	}

	const assertion = "X-Iapmesh-Jwt-Assertion"
	if parts := strings.Split(h.Get(assertion), "."); len(parts) == 3 {
		var claims map[string]json.RawMessage
		must.Do(m.t, json.Unmarshal(must.Get(base64.RawURLEncoding.DecodeString(parts[1])), &claims))
		for _, name := range []string{"jti", "iat", "exp"} {
			delete(claims, name)
		}
		h.Set(assertion, string(must.Get(json.Marshal(claims))))
	}
}

// connect opens WebSockets, tunnels and event streams. Each function checks that data still passes.
func (m *isolationMesh) connect() map[string]func() error {
	ctx, connections := m.t.Context(), map[string]func() error{}
	for _, user := range []string{"few", "many"} {
		for _, route := range []string{"near", "far"} {
			for _, path := range []string{"/socket", "/.iapmesh/tcp/" + m.tunnelPort} {
				ws, resp, err := websocket.Dial(ctx, m.url(route, path), &websocket.DialOptions{HTTPClient: m.clients[user]})
				if err != nil {
					m.t.Fatalf("open the WebSocket %s%s as %s: got response %v and error %v", route, path, user, resp, err)
				}
				m.t.Cleanup(func() { ws.CloseNow() })
				connections[user+" at "+route+path] = func() error { return echoMessage(ctx, ws) }
			}

			r := must.Get(http.NewRequestWithContext(ctx, http.MethodGet, m.url(route, "/stream"), nil))
			r.Header.Set("Accept", "text/event-stream")
			resp, err := m.clients[user].Do(r)
			if err != nil || resp.StatusCode != http.StatusOK {
				m.t.Fatalf("open an event stream: got response %v and error %v, want 200", resp, err)
			}

			events := <-m.streams
			connections[user+" at "+route+"/stream"] = func() error {
				events <- []byte("\n")
				_, err := io.ReadFull(resp.Body, make([]byte, 1))
				return err
			}
		}
	}
	return connections
}

func echoMessage(ctx context.Context, ws *websocket.Conn) error {
	if err := ws.Write(ctx, websocket.MessageBinary, []byte("x")); err != nil {
		return err
	}

	for { // a tunnel also sends keep-alives, as text
		if kind, _, err := ws.Read(ctx); err != nil || kind == websocket.MessageBinary {
			return err
		}
	}
}
