package proxy_test

import (
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/grace"
)

// proxyLeft simulates a proxy that left the mesh a day ago: it rotates the hand-off secret as the leader
// would have done then.
func (mesh *testMesh) proxyLeft() {
	at, present := time.Now().Add(-24*time.Hour), derive.Random(grace.SecretSize)
	mesh.commit(func(c *keyring.Contents) {
		list := grace.List{Written: at}
		if old := c.Secrets["proxies/handoff"]; old != nil {
			list.Earlier = []grace.Earlier{{Secret: old.Ciphertext, Until: at}}
		}
		secrets := map[string]*keyring.Secret{}
		maps.Copy(secrets, c.Secrets)
		secrets["proxies/handoff"] = &keyring.Secret{Ciphertext: present}
		secrets["proxies/handoff-earlier"] = &keyring.Secret{Ciphertext: list.Encode(present)}
		c.Secrets = secrets
	})
}

func TestAffinitySurvivesSecretRotationAndReissuesCookie(t *testing.T) {
	t.Parallel()
	upstreams := ""
	for _, name := range []string{"a", "b", "c"} {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, name) }))
		defer s.Close()
		upstreams += fmt.Sprintf("{url: %q},", s.URL)
	}

	mesh := newTestMesh(t, options{routes: "---\nkind: Route\nname: chat\nhosts: [chat.example.com]\n" +
		"allow: [{anyone: true}]\naffinity: true\nupstreams: [" + upstreams + "]\n"})
	mesh.proxyLeft() // creates an initial secret of the usual size
	first := mesh.get("chat.example.com", "/", nil)

	mesh.proxyLeft()
	for range 10 {
		res := mesh.get("chat.example.com", "/", first.Cookies()[0])
		if res.body != first.body || len(res.Cookies()) != 1 {
			t.Fatalf("with the old cookie: got instance %s, want %s; cookies = %v, want one new cookie",
				res.body, first.body, res.Cookies())
		}
		if res = mesh.get("chat.example.com", "/", res.Cookies()[0]); res.body != first.body || len(res.Cookies()) != 0 {
			t.Fatalf("with the new cookie: got instance %s, want %s; cookies = %v, want none",
				res.body, first.body, res.Cookies())
		}
	}
}

func TestMCPSessionSurvivesSecretRotation(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(&mcpServer{name: "a"})
	defer server.Close()
	mesh := newTestMesh(t,
		options{routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", fmt.Sprintf("{url: %q}", server.URL))})

	mesh.proxyLeft() // creates an initial secret of the usual size
	ana, _ := mesh.signInAs("okta/eng")
	id := mesh.do(mesh.callMCP(ana, rpc("initialize", "{}"))).Header.Get("Mcp-Session-Id")

	mesh.proxyLeft()
	res := mesh.do(mesh.callMCP(ana, rpc("ping", "{}"), "Mcp-Session-Id: "+id))
	if res.Header.Get("X-Mcp-Session-Id") != "1" || res.Header.Get("Mcp-Session-Id") != id {
		t.Errorf("ping after the rotation = %s with headers %v, want the same MCP session at the server and the client",
			res.Status, res.Header)
	}
}
