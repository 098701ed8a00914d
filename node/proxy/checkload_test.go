package proxy_test

import (
	"context"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// settleChecks runs the active checks until no route needs one.
func (mesh *testMesh) settleChecks(every time.Duration) {
	mesh.t.Helper()
	if !mesh.proxy.NeedsHTTPCheck() {
		return
	}

	ctx, stop := context.WithCancel(mesh.t.Context())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		mesh.proxy.Probe(ctx, upstream.Prober{Every: every, Passive: true})
	}()
	defer func() { <-stopped }()
	defer stop()
	waittest.Eventually(mesh.t, "no route needs an HTTP health check", func() bool { return !mesh.proxy.NeedsHTTPCheck() })
}

func TestRequestsToHealthyApplicationTriggerFewHealthChecks(t *testing.T) {
	t.Parallel()
	always := func(status int) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }
	}
	to := func(location string) http.HandlerFunc { return redirectsBy(map[string]string{"/page": location}) }

	for name, tc := range map[string]struct {
		app    http.HandlerFunc
		checks int // the expected number of health checks that 20 requests trigger
	}{
		"401":               {always(http.StatusUnauthorized), 0},
		"404":               {always(http.StatusNotFound), 0},
		"400":               {always(http.StatusBadRequest), 3},
		"identity provider": {to("https://idp.example.org/"), 0},
		"another route":     {to("/other/"), 0},
		"login page":        {to("/login"), 2},
		"a user's program":  {to("http://localhost:8250/callback"), 3},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{app: tc.app, routes: appRoute("app", "health: passive") +
				appRoute("other", "hosts: [app.example.com]\npath: /other")})

			checks := 0
			for range 20 {
				mesh.get("app.example.com", "/page", nil)
				if mesh.proxy.NeedsHTTPCheck() {
					checks++
				}
				mesh.settleChecks(5 * time.Millisecond) // a check that found a problem would make this time out
			}

			if checks != tc.checks {
				t.Errorf("20 requests triggered %d health checks, want %d", checks, tc.checks)
			}
		})
	}
}

func TestBrokenResponseDoesNotTriggerChecksOfAllRoutes(t *testing.T) {
	t.Parallel()
	const count = 100
	var routes string
	for i := range count {
		routes += appRoute(fmt.Sprint("app", i), "health: passive")
	}
	var checks atomic.Int64
	mesh := newTestMesh(t, options{routes: routes, app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodHead {
			panic(http.ErrAbortHandler)
		}
		checks.Add(1)
	})})

	mesh.get("app0.example.com", "/", nil)
	if !mesh.proxy.NeedsHTTPCheck() {
		t.Fatal("no health check is due after a broken response, want one for its route")
	}
	mesh.settleChecks(200 * time.Millisecond) // each round in which no check has been answered yet adds one more route

	if checks.Load() >= count {
		t.Errorf("one broken response triggered %d health checks, want fewer than the %d routes", checks.Load(), count)
	}
}
