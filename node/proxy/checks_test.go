package proxy_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func appRoute(name, fields string) string {
	if !strings.Contains(fields, "hosts:") {
		fields += "\nhosts: [" + name + ".example.com]"
	}
	return "---\nkind: Route\nname: " + name + "\nupstreams: [{url: http://APP}]\nallow: [{anyone: true}]\n" +
		fields + "\n"
}

// newCheckedMesh returns a mesh that runs all active health checks. Its clock is 15s ahead, so that it
// reports each failure at once.
func newCheckedMesh(t *testing.T, routes string, app http.HandlerFunc) *testMesh {
	t.Helper()
	mesh := newTestMesh(t, options{routes: routes, app: app,
		now: func() time.Time { return time.Now().Add(15 * time.Second) }})
	mesh.run(func(ctx context.Context) error {
		mesh.proxy.Probe(ctx, upstream.Prober{Every: 5 * time.Millisecond, Passive: true})
		return nil
	})
	return mesh
}

// awaitFailing waits until route is the only failing route and its error contains text. If route is empty,
// it waits until no route fails.
func (mesh *testMesh) awaitFailing(route, text string) {
	mesh.t.Helper()
	waittest.Eventually(mesh.t, fmt.Sprintf("that only %q fails, with %q", route, text), func() bool {
		got := mesh.proxy.FailingUpstreams()
		if route == "" {
			return len(got) == 0
		}
		return len(got) == 1 && got[0].Route == route && strings.Contains(got[0].Err.Error(), text)
	})
}

func healthyRoutes(p *proxy.Proxy) (routes []string) {
	for route := range p.AnsweringUpstreams {
		routes = append(routes, route)
	}
	return routes
}

func TestHTTPHealthIsTrackedPerRouteHostAndPath(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ routes, deadHost, deadPath, text string }{
		"another route": {appRoute("bad", "") + appRoute("good", ""), "bad.example.com", "/", "503"},
		"another host of the route": {appRoute("bad", "hosts: [good.example.com, bad.example.com]"),
			"bad.example.com", "/", "for host bad.example.com"},
		"another path of the host": {appRoute("bad", "hosts: [good.example.com]\npath: /bad") +
			appRoute("good", ""), "good.example.com", "/bad/", "its path /bad/ returns 503"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var repaired atomic.Bool
			mesh := newCheckedMesh(t, tc.routes, func(w http.ResponseWriter, r *http.Request) {
				if r.Host == tc.deadHost && r.URL.Path == tc.deadPath && !repaired.Load() {
					w.WriteHeader(http.StatusServiceUnavailable)
				}
			})

			mesh.get(tc.deadHost, tc.deadPath, nil)
			mesh.get("good.example.com", "/", nil)
			mesh.awaitFailing("bad", tc.text)

			mesh.get("good.example.com", "/", nil)
			if len(mesh.proxy.FailingUpstreams()) != 1 || slices.Contains(healthyRoutes(mesh.proxy), "bad") {
				t.Error("a successful response for the good application cleared the bad route's failure, want it kept")
			}

			mesh.apply(settingsYAML + tc.routes + appRoute("new", ""))
			if len(mesh.proxy.FailingUpstreams()) != 1 {
				t.Error("an unrelated configuration change cleared the failure, want it kept")
			}

			repaired.Store(true)
			mesh.awaitFailing("", "")
		})
	}
}

func TestRoutesWithSameUpstreamShareConnections(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: appRoute("a", "") + appRoute("b", ""),
		app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.RemoteAddr) })})

	waittest.Eventually(mesh.t, "both routes use the same upstream connection", func() bool {
		return mesh.get("a.example.com", "/", nil).body == mesh.get("b.example.com", "/", nil).body
	})
}

func redirects(to func(*http.Request) string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if location := to(r); location != "" {
			w.Header().Set("Location", location)
			w.WriteHeader(http.StatusFound)
		}
	}
}

// redirectsBy returns a handler that redirects each path in the map to its location.
func redirectsBy(paths map[string]string) http.HandlerFunc {
	return redirects(func(r *http.Request) string { return paths[r.URL.Path] })
}

func refusesForwarding(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("X-Forwarded-For") != "" {
		w.WriteHeader(http.StatusBadRequest)
	}
}

func TestActiveCheckDetectsMisconfiguredApplications(t *testing.T) {
	t.Parallel()
	const loop, internal = "redirect loop", "internal address"
	rootTo := func(location string) http.HandlerFunc { return redirectsBy(map[string]string{"/": location}) }

	for name, tc := range map[string]struct {
		fields string
		app    http.HandlerFunc
		want   string // text of the expected finding; empty if there must be none
	}{
		"to itself":     {"", rootTo("/"), loop},
		"to https":      {"", redirects(func(r *http.Request) string { return "https://" + r.Host + "/" }), loop},
		"to http":       {"", rootTo("http://app.example.com/"), loop},
		"several hops":  {"", redirectsBy(map[string]string{"/": "/a", "/a": "b", "/b": "/a"}), loop},
		"growing query": {"", redirects(func(r *http.Request) string { return "/in?next=" + r.RequestURI }), loop},
		"between hosts": {"hosts: [app.example.com, www.example.com]", redirects(func(r *http.Request) string {
			return map[string]string{"app": "//www", "www": "//app"}[r.Host[:3]] + ".example.com/"
		}), loop},
		"below a rewritten path": {"path: /wiki\nupstream_path: /w", redirectsBy(map[string]string{"/w/": "/w/"}), loop},
		"to the upstream's address": {"host: upstream",
			redirects(func(r *http.Request) string { return "http://" + r.Host + "/" }), loop},
		"despite a health path": {"health: /healthz", rootTo("/"), loop},
		"only for GET": {"", func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodHead {
				w.WriteHeader(http.StatusMethodNotAllowed)
				return
			}
			rootTo("/")(w, r)
		}, loop},

		"localhost":          {"", rootTo("http://localhost/"), internal},
		"private address":    {"", rootTo("http://10.1.2.3:8080/login"), internal},
		"IPv6 loopback":      {"", rootTo("http://[::1]/"), internal},
		"container name":     {"", rootTo("//grafana:3000/"), internal},
		"Kubernetes service": {"", rootTo("http://a.b.svc.cluster.local/"), internal},
		"forwarding refused": {"", refusesForwarding, "X-Forwarded-For"},
		"its login page fails": {"", func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/login" {
				w.WriteHeader(http.StatusBadGateway)
				return
			}
			rootTo("/login")(w, r)
		}, "its path /login returns 502"},

		"only HEAD loops": {"", redirects(func(r *http.Request) string {
			return map[string]string{http.MethodHead: "/login"}[r.Method]
		}), ""},

		"login page":           {"", rootTo("/login"), ""},
		"identity provider":    {"", redirects(func(*http.Request) string { return "https://idp.example.org/" }), ""},
		"provider on intranet": {"", rootTo("https://10.1.2.3/authorize?client_id=app"), ""},
		"CAS on intranet":      {"", rootTo("https://sso/cas/login?service=https%3A%2F%2Fapp.example.com%2F"), ""},
		"sign-in of the mesh":  {"", redirects(func(*http.Request) string { return "/.iapmesh/sign_in" }), ""},
		"another port":         {"", rootTo("https://app.example.com:9000/"), ""},
		"rewritten address": {"host: upstream", redirects(func(r *http.Request) string {
			return map[string]string{"/": "http://" + r.Host + "/login"}[r.URL.Path]
		}), ""},
		"sets a cookie": {"", func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Cookie") == "" {
				w.Header().Set("Set-Cookie", "seen=1; Secure")
				rootTo("/")(w, r)
			}
		}, ""},
		"honours X-Forwarded-Proto": {"", redirects(func(r *http.Request) string {
			return map[string]string{"": "https://app.example.com/"}[r.Header.Get("X-Forwarded-Proto")]
		}), ""},
		"400 in any case": {"", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(400) }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newCheckedMesh(t, appRoute("app", tc.fields), tc.app)

			_, err := mesh.proxy.Targets()[0].Try(t.Context())
			if (err == nil) != (tc.want == "") || !strings.Contains(fmt.Sprint(err), tc.want) {
				t.Fatalf("doctor's check: got error %v, want one that contains %q (none if that is empty)", err, tc.want)
			}
			if tc.want != "" {
				mesh.awaitFailing("app", tc.want)
			}
		})
	}
}

func TestUserTrafficTriggersMisconfigurationWarning(t *testing.T) {
	t.Parallel()
	for want, app := range map[string]http.HandlerFunc{
		"misconfigured: it has a redirect loop": redirectsBy(map[string]string{"/": "/a", "/a": "/"}),
		"internal address":                      redirectsBy(map[string]string{"/": "http://localhost:3000/"}),
		"X-Forwarded-For":                       refusesForwarding,
	} {
		mesh := newCheckedMesh(t, appRoute("app", ""), app)
		for range 4 {
			mesh.get("app.example.com", "/", nil)
		}
		mesh.awaitFailing("app", want)
	}
}

func TestRedirectLoopWarnsOnlyIfSignedInUsersHitIt(t *testing.T) {
	t.Parallel()
	for _, fields := range []string{"", "health: /healthz"} {
		var broken atomic.Bool
		route := appRoute("app", "identity_providers: [okta]\nassertion: {claim_headers: {X-Email: email}}\n"+fields)
		mesh := newCheckedMesh(t, strings.Replace(route, "anyone", "authenticated", 1),
			func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/bad" {
					w.WriteHeader(http.StatusBadRequest)
				} else if r.Header.Get("X-Email") == "" || broken.Load() {
					redirectsBy(map[string]string{"/": "/login/", "/login/": "/"})(w, r)
				}
			})
		ana := mesh.ana()
		raisesNoAlarm := func() {
			t.Helper()
			mesh.get("app.example.com", "/", ana)
			mesh.get("app.example.com", "/bad", ana)
			if _, err := mesh.proxy.Targets()[0].Try(t.Context()); !errors.As(err, new(*healthcheck.Inconclusive)) {
				t.Fatalf("doctor's anonymous check: got error %v, want Inconclusive", err)
			}
			waittest.Eventually(mesh.t, "the health check has passed", func() bool { return !mesh.proxy.NeedsHTTPCheck() })
			if len(healthyRoutes(mesh.proxy)) != 1 {
				t.Error("the working application does not count as healthy, want it healthy")
			}
		}

		raisesNoAlarm()

		broken.Store(true)
		waittest.Eventually(mesh.t, "the proxy reports a failing upstream", func() bool {
			mesh.get("app.example.com", "/", ana)
			return len(mesh.proxy.FailingUpstreams()) > 0
		})
		mesh.get("app.example.com", "/favicon.ico", ana) // this request succeeds, but must not clear the warning about the loop
		if _, err := mesh.proxy.Targets()[0].Try(t.Context()); !healthcheck.IsMisconfigured(err) {
			t.Errorf("doctor's check while users are in a redirect loop: got error %v, want a misconfiguration", err)
		}

		broken.Store(false)
		raisesNoAlarm()
	}
}

func TestRequestWithHopsHeaderIsNotReportedAsUntrustedForwarder(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: appRoute("app", "")})

	for want, hops := range [][]string{{"1f0c22ab"}, nil} {
		for range 6 {
			r := mesh.request(http.MethodGet, "app.example.com", "/", nil)
			r.Header.Set("X-Forwarded-For", "192.0.2.7")
			r.Header["X-Iapmesh-Hops"] = hops
			mesh.do(r)
		}
		if got := mesh.proxy.UntrustedForwarders(); len(got) != want {
			t.Errorf("with X-Iapmesh-Hops %q: UntrustedForwarders = %v, want %v entries", hops, got, want)
		}
	}
}

func TestUserRequestToBadHostOrPathRaisesNoUpstreamWarning(t *testing.T) {
	t.Parallel()
	var checks atomic.Int64
	mesh := newCheckedMesh(t, appRoute("app", "hosts: ['*.example.org']"),
		func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodHead {
				checks.Add(1)
			}
			if r.Host != "real.example.org" {
				w.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			redirectsBy(map[string]string{"/loop": "/loop", "/out": "http://localhost/"})(w, r)
		})
	mesh.get("real.example.org", "/", nil)

	for _, attempt := range [][2]string{{"invented", "/"}, {"real", "/out"}, {"real", "/loop"}} {
		before := checks.Load()
		waittest.Eventually(mesh.t, "the request has triggered a health check", func() bool {
			mesh.get(attempt[0]+".example.org", attempt[1], nil)
			return checks.Load() > before
		})
		if got := mesh.proxy.FailingUpstreams(); len(got) > 0 {
			t.Errorf("a user's request to %v raised the warnings %v, want none", attempt, got)
		}
	}
}

func TestHealthCheckHasSameHostAndHeadersAsAnonymousRequest(t *testing.T) {
	t.Parallel()
	requests := make(chan *http.Request, 2)
	mesh := newTestMesh(t, options{
		routes: appRoute("app", "path: /wiki\nupstream_path: /\nhost: wiki.internal\n"+
			"request_headers: {X-Tenant: finance}\nsecret_headers: {X-Key: key}"),
		app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { requests <- r })})
	mesh.storeSecret("key", "s3cret")

	mesh.get("app.example.com", "/wiki/", nil)
	if _, err := mesh.proxy.Targets()[0].Try(t.Context()); err != nil {
		t.Fatal(err)
	}

	user, check := <-requests, <-requests
	if check.Host != user.Host || check.RequestURI != user.RequestURI || check.Header.Get("X-Key") != "s3cret" {
		t.Errorf("the health check requested %s%s with headers %v, want the same host and URI as the user's request, and the secret header",
			check.Host, check.RequestURI, check.Header)
	}
	for name := range user.Header {
		if check.Header[name] == nil && name != "Accept-Encoding" {
			t.Errorf("the health check lacks the header %s, which the user's request has", name)
		}
	}
	for name := range check.Header {
		if user.Header[name] == nil && name != "Accept" {
			t.Errorf("the health check has the header %s, which the user's request lacks", name)
		}
	}
}

func TestUpstreamIsNotEjectedIfCheckPassesWithoutForwardingHeaders(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		app     http.HandlerFunc
		warning string
	}{
		"refuses forwarding headers": {refusesForwarding, "X-Forwarded-For"},
		"redirects in a loop":        {redirects(func(r *http.Request) string { return r.URL.Path }), "redirect loop"},
		"hides the path from clients": {func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/healthz" && strings.Contains(r.Header.Get("Forwarded"), "for=") {
				w.WriteHeader(http.StatusForbidden)
			}
		}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var checks atomic.Int64
			mesh := newCheckedMesh(t, appRoute("app", "health: /healthz"),
				func(w http.ResponseWriter, r *http.Request) {
					if r.URL.Path == "/healthz" {
						checks.Add(1)
					}
					tc.app(w, r)
				})

			const rounds = 5
			for range rounds {
				if !mesh.proxy.CheckHealthOnce(t.Context(), "app") {
					t.Fatal("the health check ejected the upstream, want it kept in load balancing")
				}
			}

			if checks.Load() > rounds+1 {
				t.Errorf("the health path got %d requests in %d rounds, want at most one more than the number of rounds",
					checks.Load(), rounds)
			}
			if tc.warning != "" {
				mesh.awaitFailing("app", tc.warning)
			}
		})
	}
}

func TestHealthChecksUseSameHostPortAsUsers(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ fields, users, accepted string }{
		"first page":                {"", "app.example.com:18443", "app.example.com:18443"},
		"health path":               {"health: /healthz", "app.example.com:18443", "app.example.com:18443"},
		"behind a load balancer":    {"", "app.example.com", "app.example.com"},
		"health path needs no port": {"health: /healthz", "app.example.com:18443", "app.example.com"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Host != tc.accepted || r.Header.Get("X-Forwarded-For") == "" {
					w.WriteHeader(http.StatusServiceUnavailable)
				}
			})})
			mesh.apply(strings.Replace(settingsYAML, "mesh.example.com", "mesh.example.com:18443", 1) +
				appRoute("app", tc.fields))
			mesh.get(tc.users, "/", nil)

			_, err := mesh.proxy.Targets()[0].Try(t.Context())

			if healthy := mesh.proxy.CheckHealthOnce(t.Context(), "app"); err != nil || !healthy {
				t.Errorf("doctor's check returned error %v and healthy = %t, want no error and healthy", err, healthy)
			}
		})
	}
}

func TestUpstreamAnswering400Or403IsNeitherHealthyNorFailing(t *testing.T) {
	t.Parallel()
	var status atomic.Int64
	mesh := newCheckedMesh(t, appRoute("app", ""), func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-Forwarded-For") != "" || status.Load() == http.StatusBadRequest {
			w.WriteHeader(int(status.Load()))
		}
	})
	checked := func() bool { return !mesh.proxy.NeedsHTTPCheck() }

	status.Store(http.StatusBadRequest)
	mesh.get("app.example.com", "/", nil)
	waittest.Eventually(mesh.t, "a check that passes", checked)
	if len(healthyRoutes(mesh.proxy)) > 0 {
		t.Error("an application that responds only with 400 counts as healthy, want it not to")
	}

	status.Store(http.StatusForbidden)
	if _, err := mesh.proxy.Targets()[0].Try(t.Context()); !errors.Is(err, healthcheck.ErrClientRefused) {
		t.Errorf("doctor's check of an application that responds with 403: got error %v, want ErrClientRefused", err)
	}
	waittest.Eventually(mesh.t, "a check that passes", checked)

	status.Store(http.StatusOK)
	mesh.get("app.example.com", "/", nil)
	if len(healthyRoutes(mesh.proxy)) != 1 {
		t.Error("the application does not count as healthy after serving a user, want it healthy")
	}
}

func FuzzRedirect(f *testing.F) {
	for _, seed := range []string{"/", "//[::1", "http://a:b@localhost:x/", `https://app.example.com\@10.0.0.1`} {
		f.Add(seed)
	}
	var location atomic.Pointer[string]
	var requests atomic.Int64
	mesh := newTestMesh(f, options{routes: appRoute("app", ""), app: redirects(func(r *http.Request) string {
		requests.Add(1)
		if host, _, _ := strings.Cut(r.Host, ":"); host != "app.example.com" {
			requests.Add(100) // the check has left its route's host, so make the test fail
		}
		return *location.Load()
	})})

	f.Fuzz(func(t *testing.T, to string) {
		location.Store(&to)
		requests.Store(0)
		_, _ = mesh.proxy.Targets()[0].Try(t.Context())
		if n := requests.Load(); n == 0 || n > 2*11 {
			t.Errorf("the check's request count = %d, want 1 to 22 (100 is added for a request to another host)", n)
		}
	})
}

func TestFailedUpstreamLoginMarksRouteUnhealthyWithoutEjecting(t *testing.T) {
	t.Parallel()
	mesh := newCheckedMesh(t, loginRoute("mcp: {}")+"health: /healthz\n", func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/healthz" {
			w.WriteHeader(http.StatusUnauthorized)
		}
	})
	mesh.storeSecret("token", "Bearer old")
	if !mesh.proxy.CheckHealthOnce(t.Context(), "prod") || len(healthyRoutes(mesh.proxy)) != 1 {
		t.Fatal("the upstream does not count as healthy before the login, want it healthy")
	}

	mesh.logInAsDoctor()

	if !mesh.proxy.CheckHealthOnce(t.Context(), "prod") || len(healthyRoutes(mesh.proxy)) != 0 {
		t.Error("after a failed login, want the upstream kept in load balancing but not counted as healthy")
	}
}
