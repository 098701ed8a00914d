package integration_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// mcpClient is an MCP client on a user's computer. It makes its OAuth requests with golang.org/x/oauth2.
type mcpClient struct {
	t        *testing.T
	mesh     *nodetest.Mesh
	browser  *dev.Browser
	http     *http.Client // without cookies
	verifier string
}

func (c *mcpClient) oauthConfig(r *nodetest.Region) *oauth2.Config {
	return &oauth2.Config{ClientID: "iapmesh", RedirectURL: "http://127.0.0.1:40404/callback",
		Endpoint: oauth2.Endpoint{AuthURL: r.URL(nodetest.EchoHost, "/.iapmesh/oauth/authorize"),
			TokenURL: r.URL(nodetest.EchoHost, "/.iapmesh/oauth/token"), AuthStyle: oauth2.AuthStyleInHeader}}
}

// send sends a request, and retries while it fails or gets a 5xx status. headers alternates names and
// values.
func (c *mcpClient) send(by *http.Client, method, address, body string, headers ...string) (*http.Response, string) {
	c.t.Helper()
	var resp *http.Response
	var text []byte
	c.mesh.Eventually("an answer from "+address, func() bool {
		r, err := http.NewRequestWithContext(c.t.Context(), method, address, strings.NewReader(body))
		if err != nil {
			c.t.Fatal(err)
		}
		for pair := range slices.Chunk(headers, 2) {
			r.Header.Set(pair[0], pair[1])
		}
		if resp, err = by.Do(r); err != nil {
			return false
		}
		defer resp.Body.Close()
		text, err = io.ReadAll(resp.Body)
		return err == nil && resp.StatusCode < http.StatusInternalServerError
	})
	return resp, string(text)
}

// authorize signs Ana in, has her allow the client on the consent page, and returns the authorization code.
func (c *mcpClient) authorize(r *nodetest.Region) string {
	c.t.Helper()
	start := c.oauthConfig(r).AuthCodeURL("s", oauth2.S256ChallengeOption(c.verifier),
		oauth2.SetAuthURLParam("resource", r.URL(nodetest.EchoHost, "/mcp")))

	var page *http.Response
	c.mesh.Eventually("the consent page is shown", func() bool {
		var err error
		page, err = c.browser.SignIn(c.t.Context(), start, "ana@example.com", c.mesh.Password("ana@example.com"))
		return err == nil && page.StatusCode == http.StatusOK
	})

	noRedirects := *c.browser.Client
	noRedirects.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	resp, text := c.send(&noRedirects, http.MethodPost, page.Request.URL.String(), "answer=allow",
		"Origin", r.URL(nodetest.SignInHost, ""), "Content-Type", "application/x-www-form-urlencoded")
	to, err := resp.Location()
	if err != nil {
		c.t.Fatalf("submit the consent: got %s with body %q, want a redirect with a code", resp.Status, text)
	}
	return to.Query().Get("code")
}

func (c *mcpClient) context() context.Context {
	return context.WithValue(c.t.Context(), oauth2.HTTPClient, c.http)
}

func (c *mcpClient) redeem(r *nodetest.Region, code string) (*oauth2.Token, error) {
	return c.oauthConfig(r).Exchange(c.context(), code, oauth2.VerifierOption(c.verifier))
}

func (c *mcpClient) refresh(r *nodetest.Region, old *oauth2.Token) (*oauth2.Token, error) {
	return c.oauthConfig(r).TokenSource(c.context(), &oauth2.Token{RefreshToken: old.RefreshToken}).Token()
}

// requestTokens calls the token endpoint until it returns tokens or a permanent refusal (status 400).
func (c *mcpClient) requestTokens(ask func() (*oauth2.Token, error)) (tokens *oauth2.Token, refusal string) {
	c.t.Helper()
	c.mesh.Eventually("the token endpoint returns tokens or a permanent refusal", func() bool {
		var err error
		var refused *oauth2.RetrieveError
		if tokens, err = ask(); errors.As(err, &refused) && refused.Response.StatusCode == http.StatusBadRequest {
			refusal = refused.ErrorCode
		}
		return err == nil || refusal != ""
	})
	return tokens, refusal
}

func (c *mcpClient) requireTokens(what string, ask func() (*oauth2.Token, error)) *oauth2.Token {
	c.t.Helper()
	tokens, refusal := c.requestTokens(ask)
	if tokens == nil {
		c.t.Fatalf("token request (%s) was refused with %q, want tokens", what, refusal)
	}
	return tokens
}

func (c *mcpClient) isRefused(what string, ask func() (*oauth2.Token, error)) {
	c.t.Helper()
	if _, refusal := c.requestTokens(ask); refusal != "invalid_grant" {
		c.t.Errorf("token request (%s): got the error code %q, want invalid_grant", what, refusal)
	}
}

func (c *mcpClient) call(r *nodetest.Region, path string, headers ...string) (*http.Response, string) {
	c.t.Helper()
	return c.send(c.http, http.MethodPost, r.URL(nodetest.EchoHost, path), `{"jsonrpc":"2.0","id":1,"method":"ping"}`,
		append(headers, "Content-Type", "application/json")...)
}

func TestMCPOAuthFlowSucceedsWithEachStepOnDifferentNode(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	leader, first, second := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy"), mesh.AddNode("ap-south", "proxy")
	server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `{"jsonrpc":"2.0","id":1,"result":{"asserted":%t,"token":%q}}`,
			r.Header.Get("X-Iapmesh-Jwt-Assertion") != "", r.Header.Get("Authorization")+r.Header.Get("Proxy-Authorization"))
	}))

	routes := mesh.Configuration()
	for _, name := range []string{"mcp", "other"} {
		routes += fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%s], path: /%[1]s, mcp: {}, identity_providers: [dev], "+
			"allow: [{authenticated: true}], upstreams: [{url: '%[3]s', region: eu-west, ca: %[4]q}]}\n", name,
			nodetest.EchoHost, server.URL, mesh.CertPEM())
	}
	mesh.Apply(routes)

	c := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}
	expectServed := func(what string, r *nodetest.Region, headers ...string) {
		t.Helper()
		if resp, text := c.call(r, "/mcp", headers...); !strings.Contains(text, `{"asserted":true,"token":""}`) {
			t.Errorf("MCP call with %s in %s: got %s with body %q, want it served with an assertion and without the token",
				what, r.Name, resp.Status, text)
		}
	}

	// Discovery: a client starts with only the server's URL. Node.js clients send Sec-Fetch-Mode, as browsers
	// do.
	resp, _ := c.call(first, "/mcp", "Sec-Fetch-Mode", "cors")
	where := first.URL(nodetest.EchoHost, "/.well-known/oauth-protected-resource/mcp")
	if got := resp.Header["Www-Authenticate"]; resp.StatusCode != http.StatusUnauthorized ||
		!slices.Equal(got, []string{`Bearer resource_metadata="` + where + `"`}) {
		t.Fatalf("MCP call without a token: got %s with WWW-Authenticate %q, want 401 with the resource metadata URL",
			resp.Status, got)
	}

	var found struct {
		Issuers  []string `json:"authorization_servers"`
		Token    string   `json:"token_endpoint"`
		Register string   `json:"registration_endpoint"`
		ID       string   `json:"client_id"`
	}
	read := func(method, address, body string) {
		t.Helper()
		if resp, text := c.send(c.http, method, address, body); resp.StatusCode/100 != 2 ||
			json.Unmarshal([]byte(text), &found) != nil {
			t.Fatalf("request to %s: got %s with body %q, want a 2xx status and JSON", address, resp.Status, text)
		}
	}

	read(http.MethodGet, where, "")
	read(http.MethodGet, found.Issuers[0]+"/.well-known/oauth-authorization-server", "")
	read(http.MethodPost, found.Register, `{"redirect_uris":["`+c.oauthConfig(first).RedirectURL+`"]}`)
	if found.ID != c.oauthConfig(first).ClientID || found.Token != c.oauthConfig(first).Endpoint.TokenURL {
		t.Fatalf("discovered configuration = %+v, want the client ID and token endpoint that the test uses", found)
	}

	// Each step of the flow runs at a different node, which then stops.
	code := c.authorize(first)
	first.Stop()
	tokens := c.requireTokens("the code", func() (*oauth2.Token, error) { return c.redeem(second, code) })
	second.Stop()
	bearer := "Bearer " + tokens.AccessToken
	expectServed("the access token", leader, "Authorization", bearer)
	first.Start()
	first.AwaitReady()
	expectServed("the access token over the hop", first, "Authorization", bearer)
	expectServed("beside another token", first, "Proxy-Authorization", bearer, "Authorization", "Bearer other")

	page, _ := c.send(c.browser.Client, http.MethodGet, leader.URL(nodetest.EchoHost, "/whoami"), "", "Accept", "text/html")
	cookie, ok := c.browser.Cookie(leader.URL(nodetest.EchoHost, "/"), session.CookieName)
	if !ok {
		t.Fatalf("the browser has no session cookie for the host after a page with status %s", page.Status)
	}
	expectServed("what iapmesh token prints", first, "Authorization", "Bearer "+cookie.Value)
	expectServed("beside a cookie", first, "Authorization", bearer, "Cookie", cookie.String())

	for what, request := range map[string][]string{
		"a cookie":                         {"/mcp", "Cookie", cookie.Name + "=" + cookie.Value},
		"the refresh token":                {"/mcp", "Authorization", "Bearer " + tokens.RefreshToken},
		"the token in the address":         {"/mcp?" + url.Values{"access_token": {tokens.AccessToken}}.Encode()},
		"the token on another MCP route":   {"/other", "Authorization", bearer},
		"the token on a website":           {"/whoami", "Authorization", bearer},
		"the token as cookie of a website": {"/whoami", "Cookie", cookie.Name + "=" + tokens.AccessToken},
	} {
		if resp, text := c.call(leader, request[0], request[1:]...); resp.StatusCode != http.StatusUnauthorized {
			t.Errorf("request with %s: got %s with body %q, want 401", what, resp.Status, text)
		}
	}

	if resp, _ := c.send(c.http, http.MethodGet, leader.URL(nodetest.EchoHost, "/mcp"), "", "Accept",
		"text/html"); resp.StatusCode != http.StatusUnauthorized {
		t.Errorf("browser request to the MCP route: got %s at %s, want 401", resp.Status, resp.Request.URL)
	}

	// Without a leader, access tokens work, and the client keeps its refresh token.
	leader.Stop()
	var refused *oauth2.RetrieveError
	if _, err := c.refresh(first, tokens); !errors.As(err, &refused) ||
		refused.Response.StatusCode != http.StatusServiceUnavailable || refused.ErrorCode == "invalid_grant" {
		t.Errorf("refresh without a leader: got error %v, want 503", err)
	}
	leader.Start()
	leader.AwaitReady()
	next := c.requireTokens("the refresh token", func() (*oauth2.Token, error) { return c.refresh(first, tokens) })
	if next.RefreshToken == tokens.RefreshToken {
		t.Error("the refresh returned the same refresh token, want a rotated one")
	}

	c.isRefused("the code again, at another node", func() (*oauth2.Token, error) { return c.redeem(leader, code) })
	c.isRefused("what the code gave", func() (*oauth2.Token, error) { return c.refresh(first, next) })

	// A sign-out also ends an earlier sign-in whose cookie the browser no longer has.
	code = c.authorize(leader)
	tokens = c.requireTokens("an early consent", func() (*oauth2.Token, error) { return c.redeem(leader, code) })
	signInHost, err := url.Parse(leader.URL(nodetest.SignInHost, ""))
	if err != nil {
		t.Fatal(err)
	}
	for range 5 {
		c.browser.Client.Jar.SetCookies(signInHost, []*http.Cookie{{Name: session.CookieName, Path: "/", MaxAge: -1}})
		c.authorize(leader)
	}

	expectServed("after later sign-ins", leader, "Authorization", "Bearer "+tokens.AccessToken)
	c.send(c.browser.Client, http.MethodPost, signInHost.String()+"/.iapmesh/sign_out", "", "Origin", signInHost.String())
	c.isRefused("after a sign-out", func() (*oauth2.Token, error) { return c.refresh(first, tokens) })
	mesh.Eventually("the access token is refused after the sign-out", func() bool {
		resp, _ := c.call(leader, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
		return resp.StatusCode == http.StatusUnauthorized
	})

	c.browser = mesh.Browser()
	code = c.authorize(leader)
	tokens = c.requireTokens("a new consent", func() (*oauth2.Token, error) { return c.redeem(first, code) })

	var subject string
	mesh.Eventually("the audit log has the consents, grants and calls, with their client", func() bool {
		seen := map[string]bool{}
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{Route: "mcp"}) {
			if d := scenario.Decode(t, r); d.Detail["client"] == "http://127.0.0.1/callback" && d.Actor.SessionID != "" {
				subject = d.Actor.Subject
				seen[d.Decision+" "+d.Detail["by"]+d.Detail["from_node"]] = true
			}
		}
		return seen[audit.Allow+" mcp consent"] && seen[audit.Allow+" mcp authorization_code"] &&
			seen[audit.Allow+" mcp refresh_token"] && seen[audit.Deny+" mcp authorization_code"] &&
			seen[audit.Allow+" "] && seen[audit.Allow+" us-east-1"]
	})

	mesh.Block(subject)
	mesh.Eventually("the access token is refused after the user was blocked", func() bool {
		resp, _ := c.call(first, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
		return strings.HasSuffix(resp.Header.Get("Www-Authenticate"), `/mcp", error="invalid_token"`)
	})
	c.isRefused("after the revocation", func() (*oauth2.Token, error) { return c.refresh(first, tokens) })
}
