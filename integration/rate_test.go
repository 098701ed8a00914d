package integration_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// rateCaller is a user's API client, which sends its requests to one node.
type rateCaller struct {
	t      *testing.T
	at     *nodetest.Region
	client *http.Client
	token  string
}

func newRateCaller(t *testing.T, at *nodetest.Region, user *nodetest.Session) rateCaller {
	t.Helper()
	c := rateCaller{t: t, at: at, client: user.Client(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", at.Config().Listen.Proxy)
	})}
	for _, cookie := range c.client.Jar.Cookies(&url.URL{Scheme: "https", Host: nodetest.EchoHost}) {
		if cookie.Name == session.CookieName {
			c.token = cookie.Value
		}
	}
	c.client.Jar = nil
	return c
}

// send sends a request, and returns the response as "STATUS BODY" together with its Retry-After header.
// Each request header is written as "Name: value".
func (c rateCaller) send(path, body string, headers ...string) (answer, retry string) {
	c.t.Helper()
	method := http.MethodGet
	if body != "" {
		method = http.MethodPost
	}

	r, err := http.NewRequestWithContext(c.t.Context(), method, c.at.URL(nodetest.EchoHost, path),
		strings.NewReader(body))
	if err != nil {
		c.t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+c.token)
	for _, line := range headers {
		name, value, _ := strings.Cut(line, ": ")
		r.Header.Set(name, value)
	}

	res, err := c.client.Do(r)
	if err != nil {
		c.t.Fatal(err)
	}
	defer res.Body.Close()

	var text []byte
	if res.StatusCode != http.StatusSwitchingProtocols {
		text, _ = io.ReadAll(res.Body) // a truncated body fails the caller's check
	}
	return fmt.Sprintf("%d %s", res.StatusCode, text), res.Header.Get("Retry-After")
}

// callGRPC is like send, but makes a gRPC call.
func (c rateCaller) callGRPC() (answer, retry string) {
	c.t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+c.at.Config().Listen.Proxy,
		grpc.WithAuthority(nodetest.EchoHost),
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})))
	if err != nil {
		c.t.Fatal(err)
	}
	defer conn.Close()

	var trailer metadata.MD
	ctx := metadata.AppendToOutgoingContext(c.t.Context(), "authorization", "Bearer "+c.token)
	_, err = grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{},
		grpc.Trailer(&trailer), grpc.WaitForReady(true))
	result := status.Convert(err)
	return result.Code().String() + " " + result.Message(), strings.Join(trailer["retry-after"], "")
}

func TestRateLimitAppliesToEveryProtocol(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	here := mesh.In("eu-west")
	anaSession := here.SignIn("ana@example.com")
	ana, bob := newRateCaller(t, here, anaSession), newRateCaller(t, here, here.SignIn("bob@example.com"))

	app := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/grpc.") {
			w.WriteHeader(http.StatusNotFound) // a gRPC client sees this as Unimplemented
		}
	}))
	web := func(path string) string {
		return fmt.Sprintf("path: %s, upstreams: [{url: %q, ca: %q}]", path, app.URL, mesh.CertPEM())
	}

	type protocol struct {
		route           string
		send            func(rateCaller) (answer, retry string)
		served, refused string // the expected prefixes of an allowed and of a rate-limited response
	}
	get := func(path string, headers ...string) func(rateCaller) (string, string) {
		return func(c rateCaller) (string, string) { return c.send(path, "", headers...) }
	}

	const problem = `{"type":"urn:iapmesh:problem:rate_limited"`
	tunnelProtocol := func(scheme, upstream, more string) protocol {
		server := mesh.Serve(http.NotFoundHandler()).Listener.Addr().String() // any server will do, because no client logs in
		_, port, _ := net.SplitHostPort(server)
		return protocol{fmt.Sprintf("upstreams: [{url: '%s://%s', %s}], %s", scheme, server, upstream, more),
			get("/.iapmesh/tcp/"+port, "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13",
				"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==", tunnel.HeaderGateways+": "+scheme),
			"101", "429 " + problem + `,"title":"Too many new connections"`}
	}
	forwardAuth := func(path string, more ...string) func(rateCaller) (string, string) {
		return get("/oauth2/auth", append(more, "X-Forwarded-For: 203.0.113.9", "X-Forwarded-Proto: https",
			"X-Forwarded-Host: "+nodetest.EchoHost, "X-Forwarded-Uri: "+path, "X-Forwarded-Method: POST")...)
	}

	protocols := map[string]protocol{
		"http": {web("/http"), get("/http"), "200", "429 " + problem},
		"grpc": {web("/grpc.health.v1.Health"), rateCaller.callGRPC, "Unimplemented",
			"ResourceExhausted iapmesh: Too many requests"},
		"mcp": {web("/mcp") + ", mcp: {}", func(c rateCaller) (string, string) {
			return c.send("/mcp", `{"jsonrpc":"2.0","id":7,"method":"tools/call","params":{"name":"search"}}`,
				"Content-Type: application/json")
		}, "200", `429 {"jsonrpc":"2.0","id":7,"error":{"code":429`},
		"kubernetes": {web("/") + ", kubernetes: {}", get("/api/v1/pods"), "200", `429 {"kind":"Status"`},
		"traefik":    {"path: /traefik", forwardAuth("/traefik"), "200", "429 " + problem},
		// A gRPC error is sent with HTTP status 200, which an ingress would take as permission, so this refusal
		// must be a plain 429.
		"traefik-grpc": {"path: /rpc", forwardAuth("/rpc", "Content-Type: application/grpc"), "200", "429 " + problem},
		"nginx": {"path: /nginx", get("/oauth2/auth", "X-Forwarded-For: 203.0.113.9", "X-Original-Method: GET",
			"X-Original-Url: https://"+nodetest.EchoHost+"/nginx"), "200", "403 " + problem},
		"tcp": tunnelProtocol("tcp", "", ""),
		"ssh": tunnelProtocol("ssh",
			"host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl",
			"ssh: {accounts: [deploy]}"),
		"postgres": tunnelProtocol("postgres", "region: eu-west", "postgres: {accounts: {reader: db}}"),
		"mysql":    tunnelProtocol("mysql", "region: eu-west", "mysql: {accounts: {reader: db}}"),
	}

	settings, _, _ := strings.Cut(mesh.Configuration(), "---")
	config := settings + "ingresses: [127.0.0.0/8]\n"
	for name, p := range protocols {
		config += fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%s], rate: 2/h, identity_providers: [dev], "+
			"allow: [{authenticated: true}], %s}\n", name, nodetest.EchoHost, p.route)
	}
	mesh.Apply(config + "---\n{kind: Route, name: echo, hosts: [other.localhost], answer: {status: 200}}")

	for name, p := range protocols {
		for i, c := range []rateCaller{ana, ana, bob} {
			if answer, _ := p.send(c); !strings.HasPrefix(answer, p.served) {
				t.Errorf("%s, request %d within the rate limit: got %q, want the prefix %q", name, i, answer, p.served)
			}
		}
		for range 3 {
			answer, retry := p.send(ana)
			seconds, _ := strconv.Atoi(retry)
			if !strings.HasPrefix(answer, p.refused) || !strings.Contains(answer, "per hour. Try again in") ||
				seconds < 1 || seconds > 1800 {
				t.Errorf("%s beyond the rate limit: got Retry-After %q and the response %q, want 1 to 1800 seconds and the prefix %q",
					name, retry, answer, p.refused)
			}
		}
	}

	for code, routes := range map[int]int{429: len(protocols) - 1, 403: 1} {
		series := fmt.Sprintf("iapmesh_requests_refused_total{code=\"%d\",reason=\"rate_limited\"} %d\n", code,
			3*routes)
		if !strings.Contains(here.Metrics(), series) {
			t.Errorf("the node's metrics do not contain the series %s", series)
		}
	}
	mesh.Eventually("each route has an audit record of Ana's rate-limited request", func() bool {
		routes := map[string]bool{}
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{User: anaSession.Subject, Kind: "decision"}) {
			if d := scenario.Decode(t, r); d.Decision == audit.Deny && d.Reason == "over the route's rate limit of 2/h" {
				routes[d.Route] = true
			}
		}
		return len(routes) == len(protocols)
	})
}

func TestRelayedRequestCountsOnceTowardsRateLimit(t *testing.T) {
	t.Parallel()
	mesh := startRelayed(t, 1)
	app := mesh.Serve(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	route := func(name, more string) string {
		return strings.Replace(routeInto("plant", name, app.URL), "region:",
			fmt.Sprintf("ca: %q, region:", mesh.CertPEM()), 1) + more
	}
	mesh.Apply(route("plant-free", "") + route("plant-limited", "rate: 2/h\n"))
	ana := mesh.home.SignIn("ana@example.com")

	mesh.cutHomeFromSite()
	for _, at := range []*nodetest.Region{mesh.home, mesh.relays[0]} {
		mesh.Eventually(at.Name+" reaches the site", func() bool {
			return ana.Poll(at, nodetest.EchoHost, "/plant-free") == http.StatusOK
		})
		for i, want := range []int{http.StatusOK, http.StatusOK, http.StatusTooManyRequests} {
			if got := ana.Poll(at, nodetest.EchoHost, "/plant-limited"); got != want {
				t.Errorf("status of request %d at %s = %d, want %d", i, at.Name, got, want)
			}
		}
	}
}
