package integration_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/oauth2"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/dev/idp"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/nodetest"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// manyGroupsProvider is the identity provider "big", whose users are in the groups team-0 to team-89,
// and in too many others for a session.
type manyGroupsProvider struct {
	noRefreshTokens atomic.Bool
	calls           atomic.Int64 // to the token endpoint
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

	p := new(manyGroupsProvider)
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

func TestNamingAGroupKeepsProvenAccess(t *testing.T) {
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
	mesh.Apply(route("echo", echo, allow(0)+", deny: [{groups: [big/guests]}]") + route("billing", billing, allow(1)) +
		route("mcp", echo, "path: /mcp, mcp: {}, "+allow(0)))

	// Only Ana's groups can be read again without her browser.
	c := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}
	code := c.authorize(us)
	tokens := c.gets("redeem", func() (*oauth2.Token, error) { return c.redeem(us, code) })
	ana := us.SignInAt("ana@example.com", echo)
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
			t.Fatalf("%s: %s, want %d: %.300s", what, resp.Status, status, body)
		}
		return string(body)
	}
	callMCP := func() *http.Response {
		resp, _ := c.call(us, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
		return resp
	}
	want("first visit", ana.Visit(us, billing, "/"), http.StatusOK)
	want("first visit", bob.Visit(us, billing, "/"), http.StatusOK)
	stream, calls := us.Events(bob), provider.calls.Load()

	// Another route drops one group and names another.
	change := route("billing", billing, allow(2))
	if routes := previewOtherRoutes(t, mesh, change); routes != nil {
		t.Errorf("a harmless change warns about %q", routes)
	}
	mesh.Apply(change)
	want("unrelated route", ana.Post(eu, echo, "/"), http.StatusOK)
	want("unrelated route, across regions", bob.Post(us, echo, "/"), http.StatusOK)
	want("unrelated MCP server", callMCP(), http.StatusOK)
	portal := want("portal", bob.Visit(us, nodetest.SignInHost, "/.iapmesh/routes"), http.StatusOK)
	if !strings.Contains(portal, echo) || !strings.Contains(portal, `href="/.iapmesh/sign_in"`) {
		t.Error("the portal must list the proven application and offer a sign-in")
	}
	if provider.calls.Load() != calls {
		t.Error("proven access needed the provider")
	}

	want("new allow, by renewal", ana.Post(us, billing, "/"), http.StatusOK)
	want("new allow, without renewal", bob.Post(us, billing, "/"), http.StatusUnauthorized)
	provider.noRefreshTokens.Store(true)
	want("new allow, by sign-in", bob.Visit(us, billing, "/"), http.StatusOK)
	provider.noRefreshTokens.Store(false)

	mesh.Apply(route("mcp", echo, "path: /mcp, mcp: {}, "+allow(3)))
	want("new allow, old access token", callMCP(), http.StatusUnauthorized)
	mesh.Eventually("a refreshed access token works", func() bool {
		tokens = c.gets("refresh", func() (*oauth2.Token, error) { return c.refresh(us, tokens) })
		return callMCP().StatusCode == http.StatusOK
	})
	select {
	case <-stream:
		t.Fatal("changes to other routes have closed a stream")
	default:
	}

	// A deny on a group that the sessions have left out fails closed.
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
		t.Errorf("with assertion.groups: all, the preview warns about %q", routes)
	}
	forbid := `{kind: Policy, name: p, cedar: '@id("p") forbid (principal in Group::"big/team-6", action, resource);'}`
	if routes := previewOtherRoutes(t, mesh, forbid); !slices.Contains(routes, "mcp") {
		t.Errorf("for a forbid on an unknown group, the preview warns about %q", routes)
	}
}
