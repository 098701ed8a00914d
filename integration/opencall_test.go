package integration_test

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// The MCP server is behind a private proxy, because that kind of node has the fewest permissions at the
// leader.
func TestOpenMCPCallOutlivesTokenWhileSignInIsValid(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	here, key := mesh.In("eu-west"), mesh.IssuePrivateKey("plant", "mcp")
	arrived, finish := make(chan struct{}, 3), make(chan struct{})

	server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		until := r.Context().Done()
		if strings.Contains(string(body), "pay") {
			until = finish
		}
		if r.Method == http.MethodGet || strings.Contains(string(body), "tools/call") {
			arrived <- struct{}{}
			select {
			case <-until:
			case <-r.Context().Done():
				return
			}
		}
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"jsonrpc":"2.0","id":1,"result":{}}`)
	}))

	mesh.Apply(mesh.Configuration() + fmt.Sprintf("---\n{kind: Route, name: mcp, hosts: [%s], path: /mcp, mcp: {}, "+
		"identity_providers: [dev], allow: [{authenticated: true}], timeout: 10m, "+
		"upstreams: [{url: '%s', region: plant, ca: %q}]}\n", nodetest.EchoHost, server.URL, mesh.CertPEM()))
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: key})

	c := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}
	code := c.authorize(here)
	bearer := "Bearer " + c.requireTokens("the code", func() (*oauth2.Token, error) { return c.redeem(here, code) }).AccessToken
	c.call(here, "/mcp", "Authorization", bearer) // retries until the server is reachable

	open := func(method, body string) <-chan string {
		r, err := http.NewRequestWithContext(t.Context(), method, here.URL(nodetest.EchoHost, "/mcp"),
			strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		r.Header = http.Header{"Authorization": {bearer}, "Content-Type": {"application/json"},
			"Accept": {"application/json, text/event-stream"}}

		ended := make(chan string, 1)
		go func() {
			res, err := c.http.Transport.RoundTrip(r)
			if err != nil {
				ended <- err.Error()
				return
			}
			defer res.Body.Close()
			text, _ := io.ReadAll(res.Body)
			ended <- fmt.Sprintf("%d %s", res.StatusCode, text)
		}()

		select {
		case <-arrived:
		case got := <-ended:
			t.Fatalf("%s %s ended before it reached the server: %s", method, body, got)
		}
		return ended
	}

	const call = `{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":%q}}`
	pay, endless := open(http.MethodPost, fmt.Sprintf(call, "pay")), open(http.MethodPost, fmt.Sprintf(call, "endless"))
	stream := open(http.MethodGet, "")
	code = c.authorize(here)
	other := c.requireTokens("another client", func() (*oauth2.Token, error) { return c.redeem(here, code) })
	bearer = "Bearer " + other.AccessToken
	ofOther := open(http.MethodPost, fmt.Sprintf(call, "endless"))

	advancePastTokenExpiry := func() {
		for range 8 {
			mesh.Drift(10 * time.Minute)
			here.Sweep()
			plant.Sweep()
		}
	}

	ends := func(what string, ended <-chan string, status, has string) {
		t.Helper()
		mesh.Eventually(what+" ends", func() bool { return len(ended) > 0 })
		if got := <-ended; !strings.HasPrefix(got, status) || !strings.Contains(got, has) {
			t.Errorf("%s ended with %q, want the status %v and %q", what, got, status, has)
		}
	}

	advancePastTokenExpiry()
	ends("the stream", stream, "403", "session_ended")
	if res, text := c.call(here, "/mcp", "Authorization", bearer); res.StatusCode != http.StatusUnauthorized {
		t.Errorf("a new call with the expired token: got %s with body %q, want 401", res.Status, text)
	}

	close(finish)
	ends("the payment", pay, "200", `"result"`)
	if len(ofOther) > 0 {
		t.Fatalf("the other client's call ended while its consent was valid, want it still open: %s", <-ofOther)
	}

	c.send(c.http, http.MethodPost, here.URL(nodetest.EchoHost, "/.iapmesh/oauth/revoke"), "token="+other.RefreshToken,
		"Content-Type", "application/x-www-form-urlencoded")
	ends("the call of a disconnected client", ofOther, "200", "session_ended")
	if len(endless) > 0 {
		t.Fatalf("the endless call ended while the sign-in was valid, want it still open: %s", <-endless)
	}

	mesh.DisableAccount("ana@example.com")
	advancePastTokenExpiry()
	ends("the call of a disabled user", endless, "200", "session_ended")
}
