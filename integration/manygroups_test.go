package integration_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"
	"golang.org/x/oauth2"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/offlinetest"
)

// manyGroupsProvider is the identity provider "big". Its users are in the groups team-0 to team-89, and in
// more other groups than fit in a session.
type manyGroupsProvider struct {
	*idp.Provider
	noRefreshTokens atomic.Bool
	calls           atomic.Int64 // the number of calls to the token endpoint
}

func startManyGroupsProvider(t *testing.T, mesh *nodetest.Mesh, users ...string) *manyGroupsProvider {
	t.Helper()
	mux := http.NewServeMux()
	cfg := idp.Config{Issuer: mesh.Serve(mux).URL, ClientID: "iapmesh", ClientSecret: nodetest.ClientSecret}
	for _, r := range mesh.Regions() {
		cfg.RedirectURIs = append(cfg.RedirectURIs, r.URL(nodetest.SignInHost, "/.iapmesh/callback"))
	}
	for _, name := range users {
		u := idp.User{Username: name, Password: mesh.Password(name)}
		for i := range 90 {
			u.Groups = append(u.Groups, fmt.Sprint("team-", i), fmt.Sprintf("other-%0100d", i))
		}
		cfg.Users = append(cfg.Users, u)
	}
	provider, err := idp.New(cfg)
	if err != nil {
		t.Fatal(err)
	}

	p := &manyGroupsProvider{Provider: provider}
	mux.Handle("/", provider.Handler())
	mux.HandleFunc("/oauth/token", func(w http.ResponseWriter, r *http.Request) {
		p.calls.Add(1)
		resp := httptest.NewRecorder()
		provider.Handler().ServeHTTP(resp, r)

		body := resp.Body.String()
		if p.noRefreshTokens.Load() {
			body = strings.Replace(body, `"refresh_token"`, `"ignored_token"`, 1)
		}
		maps.Copy(w.Header(), resp.Header())
		w.WriteHeader(resp.Code)
		_, _ = io.WriteString(w, body)
	})

	mesh.Apply(fmt.Sprintf("{kind: IdentityProvider, name: big, oidc: {issuer: '%s', client_id: iapmesh, ca: %q, "+
		"client_secret: {secret: dev-client}, scopes: [openid, email, profile, groups]}}", cfg.Issuer, mesh.CertPEM()))
	return p
}

// previewOtherRoutes returns the routes that the other_routes findings of a dry run are about.
func previewOtherRoutes(t *testing.T, mesh *nodetest.Mesh, yaml string) (routes []string) {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	if err != nil {
		t.Fatal(err)
	}

	d := docs[0]
	err = mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewConfigServiceClient(c).Apply(ctx, &iapmeshv1.ApplyRequest{DryRun: true,
			Resources: []*iapmeshv1.Resource{{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON}}}, o...)
		for _, f := range resp.GetFindings() {
			if f.Code == diag.FindingOtherRoutes {
				routes = append(routes, diag.Route.Names(f.Objects)...)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return routes
}

// openCLITunnel connects to a TCP route of the echo host with the cookies that "iapmesh connect" sends.
func openCLITunnel(t *testing.T, cli *offlinetest.Terminal, token, address string) *websocket.Conn {
	t.Helper()
	r := &http.Request{Header: http.Header{}}
	session.AddCookie(r, token)
	r.AddCookie(&http.Cookie{Name: session.RenewalCookie,
		Value: cli.Session + "." + signins.RenewalSecret(cli.Key, nodetest.EchoHost)})

	ws, _, err := websocket.Dial(t.Context(), address, &websocket.DialOptions{HTTPHeader: r.Header,
		HTTPClient: &http.Client{Transport: cli.Browser.Client.Transport}})
	must.Do(t, err)
	t.Cleanup(func() { _ = ws.CloseNow() })
	return ws
}

func TestRuleOnNewGroupDoesNotDisruptOtherRoutes(t *testing.T) {
	t.Parallel()
	const echo, billing = nodetest.EchoHost, nodetest.FinanceHost
	mesh := nodetest.Start(t, "eu-west")
	eu, us := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	mesh.Drift(11 * time.Second) // a new leader postpones early calls to providers
	provider := startManyGroupsProvider(t, mesh, "ana@example.com", "bob@example.com")

	server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/sse" {
			w.Header().Set("Content-Type", "application/json")
			fmt.Fprint(w, `{"jsonrpc":"2.0","id":1,"result":{}}`)
			return
		}
		w.Header().Set("Content-Type", "text/event-stream")
		fmt.Fprint(w, "data: 1\n\n")
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}))

	route := func(name, host, rules string) string {
		return fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%s], identity_providers: [big], %s, "+
			"upstreams: [{url: '%s', region: eu-west, ca: %q}]}\n", name, host, rules, server.URL, mesh.CertPEM())
	}
	allow := func(team int) string { return fmt.Sprintf("allow: [{groups: [big/team-%d]}]", team) }
	database := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(database.Close)
	_, port, _ := net.SplitHostPort(database.Listener.Addr().String())
	tcpRoute := func(team int) string {
		return fmt.Sprintf("---\n{kind: Route, name: db, hosts: [%s], identity_providers: [big], %s, "+
			"upstreams: [{url: 'tcp://127.0.0.1:%s', region: eu-west}]}\n", echo, allow(team), port)
	}

	mesh.Apply(route("echo", echo, allow(0)+", deny: [{groups: [big/guests]}]") + route("billing", billing, allow(1)) +
		route("mcp", echo, "path: /mcp, mcp: {}, "+allow(0)) + tcpRoute(0))

	// Only Ana gets a refresh token, so only her groups can be fetched again without her browser.
	c := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}
	code := c.authorize(us)
	tokens := c.requireTokens("redeem", func() (*oauth2.Token, error) { return c.redeem(us, code) })
	ana := us.SignInAt("ana@example.com", echo)
	cli := &offlinetest.Terminal{Browser: mesh.Browser()}
	const user = "ana@example.com"
	logInCLI := func() bool {
		return cli.Login(t.Context(), us.URL(nodetest.SignInHost, ""), user, mesh.Password(user)) == nil
	}
	mesh.Eventually("the CLI login succeeds", func() bool {
		// Signing in to this route selects the provider "big".
		page, err := cli.Browser.SignIn(t.Context(), us.URL(billing, "/"), user, mesh.Password(user))
		return err == nil && page.Body.Close() == nil && logInCLI()
	})

	provider.noRefreshTokens.Store(true)
	bob := us.SignInAt("bob@example.com", echo)
	provider.noRefreshTokens.Store(false)
	mesh.Eventually("the leader knows all sign-ins", func() bool {
		return slices.Contains(mesh.SignedIn(), "bob@example.com")
	})

	want := func(what string, resp *http.Response, status int) string {
		t.Helper()
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		if resp.StatusCode != status {
			t.Fatalf("%s: got %s, want %d: %.300s", what, resp.Status, status, body)
		}
		return string(body)
	}
	callMCP := func() *http.Response {
		resp, _ := c.call(us, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
		return resp
	}

	want("first visit", ana.Visit(us, billing, "/"), http.StatusOK)
	want("first visit", bob.Visit(us, billing, "/"), http.StatusOK)
	cached := map[string]string{}
	for _, host := range []string{echo, billing} {
		mesh.Eventually("the CLI has a token for the host", func() bool {
			cached[host], _ = cli.Token(t.Context(), us.URL(host, ""))
			return cached[host] != ""
		})
	}
	tunnel := openCLITunnel(t, cli, cached[echo], us.URL(echo, resource.TunnelPrefix+port))
	stream, calls := us.Events(bob), provider.calls.Load()

	// Change another route, so that it no longer names one group and names a new one.
	change := route("billing", billing, allow(2))
	if routes := previewOtherRoutes(t, mesh, change); routes != nil {
		t.Errorf("the dry run of a harmless change warns about the routes %q, want none", routes)
	}
	mesh.Apply(change)
	want("unrelated route", ana.Post(eu, echo, "/"), http.StatusOK)
	want("unrelated route, across regions", bob.Post(us, echo, "/"), http.StatusOK)
	want("unrelated MCP server", callMCP(), http.StatusOK)
	openCLITunnel(t, cli, cached[echo], us.URL(echo, resource.TunnelPrefix+port))
	portal := want("portal", bob.Visit(us, nodetest.SignInHost, "/.iapmesh/routes"), http.StatusOK)
	if !strings.Contains(portal, echo) || !strings.Contains(portal, `href="/.iapmesh/sign_in"`) {
		t.Error("the portal lacks the application that Bob can still access or the sign-in link, want both")
	}
	if provider.calls.Load() != calls {
		t.Error("requests to unrelated routes caused calls to the identity provider, want none")
	}

	want("new allow, by renewal", ana.Post(us, billing, "/"), http.StatusOK)
	want("new allow, without renewal", bob.Post(us, billing, "/"), http.StatusUnauthorized)
	provider.noRefreshTokens.Store(true)
	want("new allow, by sign-in", bob.Visit(us, billing, "/"), http.StatusOK)
	provider.noRefreshTokens.Store(false)

	mesh.Apply(route("mcp", echo, "path: /mcp, mcp: {}, "+allow(3)))
	want("new allow, old access token", callMCP(), http.StatusUnauthorized)
	mesh.Eventually("a refreshed access token works", func() bool {
		tokens = c.requireTokens("refresh", func() (*oauth2.Token, error) { return c.refresh(us, tokens) })
		return callMCP().StatusCode == http.StatusOK
	})

	select {
	case <-stream:
		t.Fatal("changes to other routes closed the event stream, want it to stay open")
	default:
	}

	must.Do(t, tunnel.Write(t.Context(), websocket.MessageBinary, []byte("GET / HTTP/1.0\r\n\r\n")))
	if _, reply, err := tunnel.Read(t.Context()); err != nil || len(reply) == 0 {
		t.Fatalf("changes to other routes closed the CLI's tunnel, want it to stay open: %v", err)
	}

	// Opening a new tunnel renews the CLI's cached token. A bearer token cannot be renewed, so the error must
	// tell its user to sign in again.
	mesh.Apply(tcpRoute(7))
	openCLITunnel(t, cli, cached[echo], us.URL(echo, resource.TunnelPrefix+port))
	resp, text := c.send(c.http, http.MethodGet, us.URL(billing, "/"), "",
		"Authorization", "Bearer "+cached[billing])
	if resp.StatusCode != http.StatusUnauthorized ||
		!strings.Contains(text, "The access rules have changed. Sign in again: iapmesh login "+billing) {
		t.Errorf("cached bearer token after the rules changed: got %s with body %q, want 401 with the login command",
			resp.Status, text)
	}

	previous := cli.Session
	mesh.Eventually("a new CLI login", logInCLI)
	if cli.Session == previous {
		t.Error("the new login has the same session ID, so the CLI would keep its cached tokens")
	}
	mesh.Eventually("a new token works", func() bool { return terminalStatus(t, cli, us, billing) == http.StatusOK })

	// A deny rule on a group that the sessions do not record fails closed.
	mesh.Apply(route("echo", echo, allow(0)+", deny: [{groups: [big/team-4]}], assertion: {groups: all}"))
	mesh.Eventually("the stream is closed", func() bool {
		select {
		case <-stream:
			return true
		default:
			return false
		}
	})
	want("new deny", ana.Visit(us, echo, "/"), http.StatusForbidden)
	want("new deny, without renewal", bob.Post(us, echo, "/"), http.StatusUnauthorized)
	want("new deny, after a sign-in", bob.Visit(us, echo, "/"), http.StatusForbidden)

	if routes := previewOtherRoutes(t, mesh, route("billing", billing, allow(5))); !slices.Contains(routes, "echo") {
		t.Errorf("with assertion.groups: all, the dry run warns about the routes %q, want echo among them", routes)
	}
	forbid := `{kind: Policy, name: p, cedar: '@id("p") forbid (principal in Group::"big/team-6", action, resource);'}`
	if routes := previewOtherRoutes(t, mesh, forbid); !slices.Contains(routes, "mcp") {
		t.Errorf("for a forbid on a new group, the dry run warns about the routes %q, want mcp among them", routes)
	}
}
