package integration_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/oauth2"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func TestMCPConsentsCanBeListedAndRevoked(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartWithConsole(t, "eu-west")
	at := mesh.AddNode("us-east", "proxy")
	waiting := make(chan struct{}, 1)
	server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); strings.Contains(string(body), "wait") {
			waiting <- struct{}{}
			<-r.Context().Done()
		}
		fmt.Fprint(w, `{"jsonrpc":"2.0","id":1,"result":{}}`)
	}))
	mesh.Apply(fmt.Sprintf("{kind: Route, name: mcp, hosts: [%s], path: /mcp, mcp: {}, "+
		"identity_providers: [dev], allow: [{authenticated: true}], upstreams: [{url: '%s', region: eu-west, ca: %q}]}\n",
		nodetest.EchoHost, server.URL, mesh.CertPEM()))

	c := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}
	const form = "application/x-www-form-urlencoded"
	page, origin := at.URL(nodetest.SignInHost, "/.iapmesh/oauth/clients"), at.URL(nodetest.SignInHost, "")

	connect := func() *oauth2.Token {
		code := c.authorize(at)
		return c.requireTokens("a consent", func() (*oauth2.Token, error) { return c.redeem(at, code) })
	}
	listed := func() (ids []string) { // the consent IDs on the user's page, newest first
		_, text := c.send(c.browser.Client, http.MethodGet, page, "", "Accept", "text/html")
		for _, m := range regexp.MustCompile(`name="end" value="([^"]+)"`).FindAllStringSubmatch(text, -1) {
			ids = append(ids, m[1])
		}
		return ids
	}
	revoke := func(token string) {
		if resp, text := c.send(c.http, http.MethodPost, at.URL(nodetest.EchoHost, "/.iapmesh/oauth/revoke"),
			url.Values{"token": {token}}.Encode(), "Content-Type", form); resp.StatusCode != http.StatusOK {
			t.Errorf("revoke a token: got %s with body %q, want 200", resp.Status, text)
		}
	}

	kept := connect()
	own := listed()
	var list *iapmeshv1.ListSessionsResponse
	if err := mesh.Try(func(ctx context.Context, to grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		list, err = iapmeshv1.NewSessionServiceClient(to).ListSessions(ctx,
			&iapmeshv1.ListSessionsRequest{Consents: true}, o...)
		return err
	}); err != nil || len(own) != 1 || len(list.Consents) != 1 {
		t.Fatalf("consents on the user's page = %v, in ListSessions = %v (error: %v); want one in each", own, list, err)
	}
	if got := list.Consents[0]; got.Id != own[0] || got.Client != "http://127.0.0.1/callback" || got.Route != "mcp" ||
		got.Email != "ana@example.com" {
		t.Errorf("consent in ListSessions = %v, want Ana's consent for the route mcp and the client http://127.0.0.1/callback",
			got)
	}

	admin, console := mesh.Browser(), mesh.In("eu-west").Console("/sessions")
	if _, err := admin.SignIn(t.Context(), console, "ana@example.com", mesh.Password("ana@example.com")); err != nil {
		t.Fatal(err)
	}
	_, shown := c.send(admin.Client, http.MethodGet, console, "", "Accept", "text/html")
	if !strings.Contains(shown, `value="`+own[0]+`"`) || !strings.Contains(shown, "http://127.0.0.1/callback") {
		t.Errorf("the console's sessions page lacks the client or a revoke button for the consent %s: %s", own[0], shown)
	}

	// None of these attempts may revoke the first consent: a forged token, an unknown token, a cross-origin
	// form, or another user.
	tokenPayload, _, _ := strings.Cut(kept.RefreshToken, ".")
	revoke(tokenPayload + ".forged")
	revoke("unknown")
	c.send(c.browser.Client, http.MethodPost, page, "end="+own[0], "Content-Type", form, "Origin",
		at.URL(nodetest.EchoHost, ""))

	bob := mesh.Browser()
	if _, err := bob.SignIn(t.Context(), page, "bob@example.com", mesh.Password("bob@example.com")); err != nil {
		t.Fatal(err)
	}
	if _, text := c.send(bob.Client, http.MethodPost, page, "end="+own[0], "Content-Type", form, "Origin",
		origin); !strings.Contains(text, "No client can") {
		t.Errorf("page after Bob tried to end Ana's consent = %q, want it to say that he has no clients", text)
	}

	for by, end := range map[string]func(id string, tokens *oauth2.Token){
		"its refresh token": func(_ string, tokens *oauth2.Token) { revoke(tokens.RefreshToken) },
		"its access token":  func(_ string, tokens *oauth2.Token) { revoke(tokens.AccessToken) },
		"the user": func(id string, _ *oauth2.Token) {
			c.send(c.browser.Client, http.MethodPost, page, "end="+id, "Content-Type", form, "Origin", origin)
		},
		"an administrator": func(id string, _ *oauth2.Token) {
			if err := mesh.Try(func(ctx context.Context, to grpc.ClientConnInterface, o ...grpc.CallOption) error {
				_, err := iapmeshv1.NewRevocationServiceClient(to).Revoke(ctx,
					&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, Value: id}, o...)
				return err
			}); err != nil {
				t.Fatal(err)
			}
		},
	} {
		tokens, ended := connect(), make(chan string, 1)
		go func() {
			_, text := c.send(c.http, http.MethodPost, at.URL(nodetest.EchoHost, "/mcp"),
				`{"jsonrpc":"2.0","id":1,"method":"wait"}`, "Content-Type", "application/json",
				"Authorization", "Bearer "+tokens.AccessToken)
			ended <- text
		}()
		<-waiting
		ids := slices.DeleteFunc(listed(), func(id string) bool { return id == own[0] })
		if len(ids) != 1 {
			t.Fatalf("new consents on the user's page = %v, want exactly one", ids)
		}
		end(ids[0], tokens)
		if text := <-ended; !strings.Contains(text, "session_ended") {
			t.Errorf("consent revoked by %s: response to its open call = %q, want session_ended", by, text)
		}
		mesh.Eventually("the access token is refused after "+by, func() bool {
			resp, _ := c.call(at, "/mcp", "Authorization", "Bearer "+tokens.AccessToken)
			return resp.StatusCode == http.StatusUnauthorized
		})
		c.isRefused("ended by "+by, func() (*oauth2.Token, error) { return c.refresh(at, tokens) })
		if got := listed(); !slices.Equal(got, own) {
			t.Errorf("consent revoked by %s: consents on the user's page = %v, want %v", by, got, own)
		}
	}

	if resp, text := c.call(at, "/mcp", "Authorization", "Bearer "+kept.AccessToken); resp.StatusCode != http.StatusOK {
		t.Errorf("call with the first consent's token: got %s with body %q, want 200", resp.Status, text)
	}
	c.requireTokens("the first client", func() (*oauth2.Token, error) { return c.refresh(at, kept) })
	mesh.Eventually("the leader has recorded the disconnections", func() bool {
		n := 0
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{Kind: string(audit.KindRevocation)}) {
			if text, _ := json.Marshal(scenario.Decode(t, r)); strings.Contains(string(text), "MCP client disconnected") {
				n++
			}
		}
		return n >= 3
	})
}
