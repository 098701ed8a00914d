package proxy_test

import (
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// Behind a load balancer, the next request on a connection may be another user's, so a refusal must not
// break the connection. These tests send a POST, because clients do not retry it.

func TestRevocationDoesNotBreakNextRequestOnConnection(t *testing.T) {
	t.Parallel()
	var mesh *testMesh
	mesh = newTestMesh(t, options{app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if sid := r.URL.Query().Get("session"); sid != "" {
			mesh.revoke(sid)
			<-r.Context().Done()
		}
	})})

	for range 5 {
		cookie, sid := mesh.signInAs("okta/finance")
		if res := mesh.get("billing.example.com", "/?session="+sid, cookie); res.code() != "session_ended" {
			t.Fatalf("response to the revoked request = %d %s, want the code \"session_ended\"", res.StatusCode, res.body)
		}

		next := mesh.request(http.MethodPost, "open.example.com", "/", nil)
		next.Body, next.ContentLength = io.NopCloser(strings.NewReader("a")), 1
		if res := mesh.do(next); res.StatusCode != http.StatusOK {
			t.Fatalf("next request on the connection = %d %s, want 200", res.StatusCode, res.body)
		}
	}
}

func TestRefusedMCPCallDoesNotBreakNextRequestOnConnection(t *testing.T) {
	t.Parallel()
	var known atomic.Bool
	routes := strings.NewReplacer("UPSTREAMS", "{url: http://APP}", "mcp: {}", "mcp: {}\nmax_staleness: 1m")
	mesh := newTestMesh(t, options{routes: routes.Replace(mcpRoutes), app: &mcpServer{},
		age: func() (time.Duration, bool) { return 0, known.Load() }})
	sre, _ := mesh.signInAs("okta/sre")

	for range 5 {
		for _, want := range []int{http.StatusServiceUnavailable, http.StatusOK} {
			known.Store(want == http.StatusOK)
			if res := mesh.do(mesh.callMCP(sre, rpc("tools/list", "{}"))); res.StatusCode != want {
				t.Fatalf("tools/list response = %d %s, want status %d", res.StatusCode, res.body, want)
			}
		}
	}
}
