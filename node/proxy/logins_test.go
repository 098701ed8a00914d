package proxy_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy"
	loginprobe "github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// The test treats every exported pointer field of a Route as the settings of a protocol.
func TestEveryProtocolHasLoginProbe(t *testing.T) {
	t.Parallel()
	p := newTestMesh(t, options{}).proxy
	var probed []string
	for field := range reflect.TypeFor[resource.Route]().Fields() {
		if field.Type.Kind() != reflect.Pointer || !field.IsExported() {
			continue
		}
		var r resource.Route
		reflect.ValueOf(&r).Elem().FieldByIndex(field.Index).Set(reflect.New(field.Type.Elem()))
		if !p.HasProbe(&r) {
			t.Errorf("probeOf has no probe for a route with %s", field.Name)
		}
		probed = append(probed, field.Tag.Get("yaml"))
	}

	for _, scheme := range p.GatewaySchemes() {
		if !slices.Contains(probed, scheme) {
			t.Errorf("%s:// has no probe: only %q have one", scheme, probed)
		}
	}
}

// logInAsDoctor runs doctor's login check against the mesh's only target, and returns the result as text.
func (mesh *testMesh) logInAsDoctor() string {
	err := mesh.proxy.Targets()[0].LogIn(mesh.t.Context(), "admin/ana", patience)[""]
	switch {
	case err == nil:
		return "OK"
	case errors.As(err, new(*loginprobe.Failure)):
		return "failure: " + err.Error()
	case errors.As(err, new(*loginprobe.Unproved)):
		return "unproved: " + err.Error()
	}
	return err.Error()
}

func loginRoute(protocol string) string {
	return "---\nkind: Route\nname: prod\nhosts: [k8s.example.com, tools.example.com]\nupstreams: [{url: http://APP}]\n" +
		"identity_providers: [okta]\nallow: [{groups: [okta/sre]}]\nsecret_headers: {Authorization: token}\n" + protocol + "\n"
}

func TestKubernetesAndMCPLoginProbesClassifyResponses(t *testing.T) {
	t.Parallel()
	const cluster, tools = "kubernetes: {}", "mcp: {}"
	const review = "POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
	for _, c := range []struct {
		name, protocol string
		answers        []string // the server's successive responses: a status, optionally followed by a body
		want, gets     string
	}{
		{"a cluster", cluster, []string{"200"}, "OK", "GET /api as iapmesh:login-check"},
		{"an old token", cluster, []string{"401"}, "failure: it refuses the route's credential", "GET /api as iapmesh:login-check"},
		{"no impersonation", cluster, []string{"403", `201 {"status":{"allowed":false}}`}, "failure: it does not let",
			"GET /api as iapmesh:login-check, " + review},
		{"only some users", cluster, []string{"403", `201 {"status":{"allowed":true}}`}, "unproved",
			"GET /api as iapmesh:login-check, " + review},
		{"a stranger", cluster, []string{"403", `403 User "system:anonymous" cannot`}, "failure: it gets no credential",
			"GET /api as iapmesh:login-check, " + review},
		{"a load balancer", cluster, []string{"503"}, "it answers 503", "GET /api as iapmesh:login-check"},
		{"a session", tools, []string{"200 {}", "204"}, "OK", "POST /mcp initialize, DELETE /mcp"},
		{"at the root", tools, []string{"404", "200 {}", "405"}, "OK", "POST /mcp initialize, POST / initialize, DELETE /"},
		{"no sessions", tools + "\npath: /a\nupstream_path: /b", []string{"400", "200 {}"}, "OK",
			"POST /b initialize, POST /b server/discover"},
		{"an old key", tools, []string{"401"}, "failure: it refuses the route's credential", "POST /mcp initialize"},
		{"a page", tools, []string{"200", "204"}, "unproved: it answers 200", "POST /mcp initialize, DELETE /mcp"},
		{"nowhere", tools, []string{"404", "404", "404"}, "unproved: it answers 404",
			"POST /mcp initialize, POST / initialize, POST /mcp/ initialize"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			var mu sync.Mutex
			var got []string
			mesh := newTestMesh(t, options{routes: loginRoute(c.protocol), app: http.HandlerFunc(
				func(w http.ResponseWriter, r *http.Request) {
					mu.Lock()
					defer mu.Unlock()

					line := r.Method + " " + r.URL.Path
					body, _ := io.ReadAll(r.Body)
					if _, method, ok := strings.Cut(string(body), `"method":"`); ok {
						line += " " + strings.Split(method, `"`)[0]
					}
					if user := r.Header.Get("Impersonate-User"); user != "" {
						line += " as " + user
					}

					asserted := r.Header.Get("X-Iapmesh-Jwt-Assertion") != ""
					if r.Header.Get("Authorization") != "Bearer of-the-mesh" || asserted == (c.protocol == cluster) {
						t.Errorf("the probe request %s has the headers %v, want the route's credential, and an assertion only for MCP",
							line, r.Header)
					}

					var status int
					answer := c.answers[min(len(got), len(c.answers)-1)]
					fmt.Sscan(answer, &status)
					got = append(got, line)
					w.Header().Set("Mcp-Session-Id", "1")
					if len(answer) > 3 {
						w.Header().Set("Content-Type", "application/json")
					}
					w.WriteHeader(status)
					fmt.Fprint(w, answer[3:])
				})})

			mesh.storeSecret("token", "Bearer of-the-mesh")
			result := mesh.logInAsDoctor()

			mu.Lock()
			defer mu.Unlock()
			if !strings.HasPrefix(result, c.want) || strings.Join(got, ", ") != c.gets {
				t.Errorf("probe result = %s after the requests %q, want %s after %s", result, got, c.want, c.gets)
			}
			if warns := len(mesh.proxy.LoginWarnings()) > 0; warns != strings.HasPrefix(c.want, "failure") {
				t.Errorf("login warning raised = %t, want one only if the probe failed", warns)
			}
		})
	}
}

func TestLoginProbesAreAuditedAndRepeatedOnlyAfterChange(t *testing.T) {
	t.Parallel()
	var got atomic.Int64
	mesh := newTestMesh(t, options{routes: loginRoute("kubernetes: {}\naudit: {on_failure: serve}"),
		now: sync.OnceValue(time.Now), // a frozen clock, so that the back-off between probes never ends
		app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			got.Add(1)
			w.WriteHeader(http.StatusUnauthorized)
		})})

	if result := mesh.logInAsDoctor(); !strings.HasPrefix(result, "failure: secret token") ||
		len(mesh.proxy.LoginWarnings()) > 0 {
		t.Errorf("without the secret: probe result = %s with warnings %v, want a failure about the secret and no warning",
			result, mesh.proxy.LoginWarnings())
	}

	mesh.storeSecret("token", "Basic b2xk")
	mesh.auditLog.rejectWith(errors.New("it is full"))
	if result := mesh.logInAsDoctor(); !strings.HasPrefix(result, "unproved") || got.Load() > 0 {
		t.Errorf("with a full audit log: probe result = %s after %d requests, want \"unproved\" and no request",
			result, got.Load())
	}

	mesh.auditLog.rejectWith(nil)
	mesh.logInAsDoctor()
	decision, outcome := mesh.awaitRecords(audit.KindDecision, 2)[1], mesh.awaitRecords(audit.KindOutcome, 2)[1]
	writer := audit.Writer{Node: "eu", Region: "eu-west", ProvisioningKey: "key-of-eu", Proxy: true}
	if decision.Route != "prod" || decision.Detail["by"] != "admin/ana" || decision.Destination != mesh.app.URL ||
		decision.Detail[audit.DetailLoginCheck] != "doctor" || writer.Implausible(&decision) != "" ||
		outcome.RequestID != decision.RequestID || !strings.Contains(outcome.Reason, "answers 401") {
		t.Errorf("probe records =\n%+v\n%+v\nwant a decision for doctor's check by admin/ana, and its outcome with the 401",
			decision, outcome)
	}

	mesh.storeSecret("token", "Basic b2xk") // the same value, as when the leader re-encrypts it
	mesh.logInAsDoctor()
	if got.Load() != 1 {
		t.Errorf("the rejected password was sent %d times, want 1", got.Load())
	}

	mesh.storeSecret("token", "Basic bmV3")
	mesh.logInAsDoctor()
	if got.Load() != 2 {
		t.Error("a new password was not probed at once, want a second request")
	}

	mesh.apply(settingsYAML + loginRoute("kubernetes: {}\ntitle: Production"))
	mesh.logInAsDoctor()
	if got.Load() != 3 {
		t.Error("a changed route was not probed at once, want a third request")
	}
}

func TestUpstream401BecomesBadGateway(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{"kubernetes", "mcp"} {
		for _, region := range []string{"eu-west", "us-east"} {
			t.Run(protocol+" in "+region, func(t *testing.T) {
				t.Parallel()
				routes := strings.Replace(loginRoute(protocol+": {}"), "APP}", "APP, region: "+region+"}", 1)
				mesh := newFarMesh(t, options{routes: routes, app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					w.Header().Set("Www-Authenticate", "Bearer realm=vendor")
					w.WriteHeader(http.StatusUnauthorized)
				})}, "us")

				mesh.storeSecret("token", "Bearer old")
				token, _ := mesh.signInAs("okta/sre")
				res := mesh.do(mesh.callMCP(token, rpc("tools/list", "{}")))
				if res.StatusCode != http.StatusBadGateway || res.Header.Get("Www-Authenticate") != "" ||
					!strings.Contains(res.body, `"message":"iapmesh: The server has refused the mesh`) {
					t.Errorf("response = %d %v %s, want 502 with the mesh's own message and no WWW-Authenticate",
						res.StatusCode, res.Header, res.body)
				}
			})
		}
	}
}

func TestRelayed401IsPassedOnUnlessSessionEnded(t *testing.T) {
	t.Parallel()
	for own, want := range map[string]int{
		"invalid_token": http.StatusUnauthorized,
		"session_ended": http.StatusForbidden, // the server may have received the request
	} {
		far := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("X-Iapmesh-Response", own)
			w.WriteHeader(http.StatusUnauthorized)
		}))
		far.Config.Protocols = new(http.Protocols)
		far.Config.Protocols.SetUnencryptedHTTP2(true)
		far.Start()
		t.Cleanup(far.Close)

		mesh := newFarMesh(t, options{routes: clusterYAML}, "us")
		cfg := mesh.cfg
		cfg.DialNode = func(context.Context, string) (net.Conn, error) { return net.Dial("tcp", far.Listener.Addr().String()) }
		near, err := proxy.New(cfg)
		if err != nil {
			t.Fatal(err)
		}
		mesh.server.Config.Handler = near

		if res := mesh.do(clusterMesh{mesh}.kubectl(podsPath, "okta/sre")); res.StatusCode != want {
			t.Errorf("401 from the far node with the code %q: response = %d %s, want status %v",
				own, res.StatusCode, res.body, want)
		}
	}
}

func TestSessionEndedResponseFromRemoteProxySurvivesTruncatedBody(t *testing.T) {
	t.Parallel()
	far := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Iapmesh-Response", "session_ended")
		w.Header().Set("Content-Length", "100") // the body is never sent
		w.WriteHeader(http.StatusForbidden)
		http.NewResponseController(w).Flush()
	}))
	far.Config.Protocols = new(http.Protocols)
	far.Config.Protocols.SetUnencryptedHTTP2(true)
	far.Start()
	t.Cleanup(far.Close)

	mesh := newFarMesh(t, options{routes: clusterYAML}, "us")
	cfg := mesh.cfg
	cfg.DialNode = func(context.Context, string) (net.Conn, error) { return net.Dial("tcp", far.Listener.Addr().String()) }
	near, err := proxy.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	mesh.server.Config.Handler = near

	res := mesh.do(clusterMesh{mesh}.kubectl(podsPath, "okta/sre"))

	if res.StatusCode != http.StatusForbidden || !strings.Contains(res.body, "session") {
		t.Errorf("response = %d %s, want a 403 that mentions the session", res.StatusCode, res.body)
	}
}

func TestUserLoginFailureWarnsOnlyIfProbeFailsToo(t *testing.T) {
	t.Parallel()
	const cannot = `{"message":"User \"mesh\" cannot impersonate resource \"users\"","status":{"allowed":false}}`
	for name, c := range map[string]struct {
		protocol, refuses string // refuses is the prefix of the paths that the server rejects
		status            int
		warns             bool
	}{
		"an old key":       {"mcp: {}", "/", http.StatusUnauthorized, true},
		"one path":         {"mcp: {}", "/admin", http.StatusUnauthorized, false},
		"no impersonation": {"kubernetes: {}", "/", http.StatusForbidden, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var repaired atomic.Bool
			now := sync.OnceValue(time.Now) // a frozen clock, so that no second probe runs
			mesh := newTestMesh(t, options{routes: loginRoute(c.protocol), now: now, app: http.HandlerFunc(
				func(w http.ResponseWriter, r *http.Request) {
					w.Header().Set("Content-Type", "application/json")
					if strings.HasPrefix(r.URL.Path, c.refuses) && !repaired.Load() {
						w.WriteHeader(c.status)
					}
					fmt.Fprint(w, cannot)
				})})
			mesh.storeSecret("token", "Bearer old")
			mesh.run(mesh.proxy.RunLogins)
			token, _ := mesh.signInAs("okta/sre")

			call := func(path string) response {
				r := mesh.callMCP(token, rpc("ping", "{}"))
				r.URL.Opaque = path
				return mesh.do(r)
			}

			if res := call("/admin"); c.status == http.StatusForbidden && res.body != cannot {
				t.Errorf("the client received %s, want the cluster's own 403 body", res.body)
			}

			waittest.Eventually(mesh.t, "the mesh has started a login probe", func() bool {
				return slices.ContainsFunc(mesh.awaitRecords(audit.KindDecision, 0),
					func(r audit.Record) bool { return r.Detail[audit.DetailLoginCheck] == "mesh" })
			})
			if !c.warns {
				// Doctor's check waits until the first probe has finished.
				if result := mesh.logInAsDoctor(); result != "OK" || len(mesh.proxy.LoginWarnings()) > 0 {
					t.Errorf("doctor's result = %s with warnings %v, want OK and none", result, mesh.proxy.LoginWarnings())
				}
				return
			}

			waittest.Eventually(mesh.t, "the proxy reports one login warning", func() bool { return len(mesh.proxy.LoginWarnings()) == 1 })
			repaired.Store(true)
			call("/mcp")
			if len(mesh.proxy.LoginWarnings()) > 0 {
				t.Error("the login warning remains after a user's request succeeded, want it cleared")
			}
		})
	}
}

func TestLoginWarningListsEveryFailingLoginOfRoute(t *testing.T) {
	t.Parallel()
	failing := func(route, upstream, account string) loginprobe.Failing {
		return loginprobe.Failing{Cause: "refused",
			Login: loginprobe.Login{Route: route, Upstream: upstream, Account: account}}
	}

	got := proxy.WarningsOfLogins([]loginprobe.Failing{failing("db", "a", "reader"), failing("db", "a", "writer"),
		failing("db", "b", "reader"), failing("tools", "c", "")})
	if len(got) != 2 || !strings.HasSuffix(got[0].Text, "a of route db (nor as writer, at b): refused") ||
		!strings.HasSuffix(got[1].Text, "c of route tools: refused") {
		t.Errorf("warnings = %v, want one for db that lists its three logins, and one for tools", got)
	}
}
