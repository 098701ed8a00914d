package proxy_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
)

func TestInterruptedForwardedRequestGetsNonRetryableResponse(t *testing.T) {
	t.Parallel()
	revoke := (*testMesh).revoke
	quarantine := func(mesh *testMesh, _ string) {
		mesh.commit(func(c *keyring.Contents) { clear(c.Nodes) })
	}
	for name, field := range protocolFields {
		for _, c := range []struct {
			region, code, accept string
			end                  func(mesh *testMesh, sid string)
			status, mcpStatus    int
		}{
			{"eu-west", "session_ended", "*/*", revoke, 403, 200},
			{"us-east", "session_ended", "*/*", revoke, 403, 200},
			{"eu-west", "session_ended", browser, revoke, 403, 403},
			{"eu-west", "ended", "*/*", quarantine, 503, 503},
		} {
			t.Run(name+" "+c.region+" "+c.code, func(t *testing.T) {
				t.Parallel()
				server := &mcpServer{waiting: make(chan struct{}, 1)}
				routes := strings.Replace(routeWith(field), "APP'", "APP', region: "+c.region, 1)
				mesh := newFarMesh(t, options{routes: routes, app: server}, "us").testMesh
				token, sid := mesh.signInAs("okta/eng")

				r := mesh.callMCP(token, rpc("tools/call", `{"name":"wait_json"}`), "Accept: "+c.accept)
				answered := make(chan response)
				go func() { answered <- mesh.do(r) }()
				<-server.waiting
				c.end(mesh, sid)

				res, want := <-answered, c.status
				if name == "mcp" {
					want = c.mcpStatus
				}
				if res.StatusCode != want || res.code() != c.code || res.Header.Get("Retry-After") != "" ||
					res.Header.Get("Www-Authenticate") != "" ||
					c.code == "session_ended" && !strings.Contains(res.body, "may have carried out") {
					t.Errorf("response = %s %v %s, want status %v with the code %q, no Retry-After or WWW-Authenticate, and for an ended session a note that the call may have run",
						res.Status, res.Header, res.body, want, c.code)
				}

				if c.code != "session_ended" {
					return
				}
				next := mesh.do(mesh.callMCP(token, rpc("tools/call", `{"name":"search"}`)))
				if next.StatusCode != http.StatusUnauthorized || server.calls.Load() != 1 {
					t.Errorf("the next request returned %s, and the server received %d calls in total, want 401 and 1",
						next.Status, server.calls.Load())
				}
			})
		}
	}
}
