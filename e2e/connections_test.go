package e2e_test

import (
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// endsAConnection opens tunnels to another region for ana and bob, and closes bob's tunnel in the console.
// Ana's tunnel must stay open.
func (b *checkedBrowser) endsAConnection() {
	west, server := b.mesh.In("eu-west"), httptest.NewServer(http.NotFoundHandler())
	b.t.Cleanup(server.Close)
	address, route := server.Listener.Addr().String(), filepath.Join(b.t.TempDir(), "route.yaml")
	harness.WriteFile(b.t, route, `{kind: Route, name: cache, hosts: [`+b.mesh.Hosts.Echo+`], identity_providers: [dev],
 upstreams: [{url: "tcp://`+address+`", region: us-east}], allow: [{authenticated: true}]}`)
	b.mesh.Run("apply", "-f", route, "--wait")

	b.visits(west.Console + "/connections")
	b.reads("No open connections")

	ended := make(chan error, 2)
	for _, name := range []string{"ana", "bob"} {
		user := b.mesh.Person(name)
		user.SignsIn(west, b.mesh.Hosts.Echo)
		ws, _, err := websocket.Dial(b.t.Context(), west.URL(b.mesh.Hosts.Echo, "/.iapmesh/tcp/"+port(address)),
			&websocket.DialOptions{HTTPClient: user.Streams})
		if err != nil {
			b.t.Fatal(err)
		}
		go func() {
			_, _, err := ws.Read(b.t.Context())
			for err == nil { // skip keep-alive messages
				_, _, err = ws.Read(b.t.Context())
			}
			ended <- err
		}()
	}

	b.clicks("Users")
	b.clicks("Connections")
	b.checks("connections", "2 users have 2 connections open", address, "through eu-west-1")
	b.does("search", chromedp.SendKeys("#user", "bob@example.com"+kb.Enter))
	b.reads("1 connection matches")

	b.clicks("End…")
	b.checks("connection-end", "End this connection from bob@example.com?")
	b.does("say why", chromedp.SendKeys("#reason", "the cache restarts"+kb.Enter))
	b.reads("The connection from bob@example.com has ended", "Confirmed by us-east-1 and eu-west-1")
	if b.t.Failed() {
		return
	}
	if err := <-ended; !strings.Contains(err.Error(), "ended by an administrator: the cache restarts") {
		b.t.Errorf("bob's tunnel closed with %v, want the administrator's reason", err)
	}

	b.clicks("Show who is connected now")
	b.reads("1 user has 1 connection open")
	b.clicks("Request ")
	b.reads("ana@example.com", "cache")
}
