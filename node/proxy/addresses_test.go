package proxy_test

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/testkit/dns"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// newTwoServerMesh returns a mesh whose upstream's DNS name resolves to two addresses. The server at
// 127.0.0.1 works, and the server at 127.0.0.2 responds with the given status.
func newTwoServerMesh(t *testing.T, routes string, status *atomic.Int64) (*testMesh, *dns.Server) {
	t.Helper()
	loopback.Require(t, "127.0.0.2")
	names, err := dns.Listen(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { names.Close() })
	go names.Run()
	names.Set("127.0.0.1", "127.0.0.2")

	app := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if strings.HasPrefix(fmt.Sprint(r.Context().Value(http.LocalAddrContextKey)), "127.0.0.2:") {
			w.WriteHeader(int(status.Load()))
		}
		fmt.Fprint(w, "{}")
	})
	mesh := newTestMesh(t, options{app: app, now: sync.OnceValue(time.Now)})
	_, port, _ := net.SplitHostPort(mesh.app.Listener.Addr().String())
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.2:"+port)
	if err != nil {
		t.Fatalf("cannot listen on the second loopback address 127.0.0.2: %v", err)
	}
	second := &httptest.Server{Listener: l, Config: &http.Server{Handler: app, ReadHeaderTimeout: patience}}
	second.Start()
	t.Cleanup(second.Close)

	mesh.apply(settingsYAML + strings.Replace(routes, "APP", "app.example.net:"+port, 1))
	mesh.storeSecret("token", "Bearer of-the-mesh")
	mesh.cfg.Resolver = names.Resolver()
	mesh.proxy, err = proxy.New(mesh.cfg)
	if err != nil {
		t.Fatal(err)
	}
	mesh.server.Config.Handler = mesh.proxy
	return mesh, names
}

func TestUpstreamLoginFailureAtOneAddressRaisesWarning(t *testing.T) {
	t.Parallel()
	var status atomic.Int64
	status.Store(http.StatusUnauthorized)
	mesh, names := newTwoServerMesh(t, loginRoute("mcp: {}"), &status)
	mesh.run(mesh.proxy.RunLogins)
	token, _ := mesh.signInAs("okta/sre")
	ping := func() int { return mesh.do(mesh.callMCP(token, rpc("ping", "{}"))).StatusCode }

	waittest.Eventually(mesh.t, "a request fails with 502", func() bool { return ping() == http.StatusBadGateway })
	waittest.Eventually(mesh.t, "the proxy reports a login warning", func() bool { return len(mesh.proxy.LoginWarnings()) > 0 })
	waittest.Eventually(mesh.t, "a request succeeds at the other server", func() bool { return ping() == http.StatusOK })

	got := mesh.proxy.LoginWarnings()
	if len(got) != 1 || !strings.Contains(got[0].Text, "at 127.0.0.2:") || len(healthyRoutes(mesh.proxy)) > 0 {
		t.Errorf("login warnings = %v and healthy routes = %v, want one warning about 127.0.0.2 and no healthy route",
			got, healthyRoutes(mesh.proxy))
	}

	names.Set("127.0.0.1")
	mesh.proxy.CheckHealthOnce(t.Context(), "prod")
	waittest.Eventually(mesh.t, "the warning is gone after the address was removed from DNS", func() bool {
		return len(mesh.proxy.LoginWarnings()) == 0
	})
}

func TestDoctorChecksEveryIPAddressOfUpstream(t *testing.T) {
	t.Parallel()
	var status atomic.Int64

	status.Store(http.StatusUnauthorized)
	mesh, _ := newTwoServerMesh(t, loginRoute("mcp: {}"), &status)
	if got := mesh.logInAsDoctor(); !strings.HasPrefix(got, "failure: at 127.0.0.2:") {
		t.Errorf("doctor's login result = %s, want a failure at 127.0.0.2", got)
	}

	status.Store(http.StatusServiceUnavailable)
	for _, fields := range []string{"", "health: /healthz"} {
		mesh, _ = newTwoServerMesh(t, appRoute("app", fields), &status)
		_, err := mesh.proxy.Targets()[0].Try(t.Context())
		if got := fmt.Sprint(err); !strings.HasPrefix(got, "at 127.0.0.2:") || !strings.Contains(got, "503") {
			t.Errorf("doctor's HTTP check with route fields %q = %s, want a 503 at 127.0.0.2", fields, got)
		}
	}
}
