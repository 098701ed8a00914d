package upstream_test

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// Only the application knows whether it can serve requests. Nodes ask it, and send requests elsewhere if it
// reports a failure.
func TestHealthCheckEjectsAndRestoresUpstream(t *testing.T) {
	t.Parallel()
	var failing atomic.Bool
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if failing.Load() || r.URL.Path != "/healthz" {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer web.Close()

	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server, status := grpc.NewServer(), health.NewServer()
	grpc_health_v1.RegisterHealthServer(server, status)
	go server.Serve(l)
	defer server.Stop()

	down, open := closedPort(t)
	for name, tc := range map[string]struct {
		url, health string
		work        func(bool)
	}{
		"a path": {web.URL, "/healthz", func(works bool) { failing.Store(!works) }},
		"gRPC": {"h2c://" + l.Addr().String(), upstream.HealthGRPC, func(works bool) {
			s := grpc_health_v1.HealthCheckResponse_NOT_SERVING
			if works {
				s = grpc_health_v1.HealthCheckResponse_SERVING
			}
			status.SetServingStatus("", s)
		}},
		"a connection": {down, upstream.HealthTCP, func(works bool) {
			if works {
				l := open()
				t.Cleanup(func() { l.Close() })
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			pool := newPool(t)
			pool.Every = time.Millisecond
			m := member(tc.url, "eu")
			m.Health = tc.health
			g := pool.Group("eu", []upstream.Member{m, member("http://127.0.0.1:1", "us")})
			checked := g.Upstreams()[0]

			for _, works := range []bool{false, true} {
				tc.work(works)
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				for checked.Healthy() != works && ctx.Err() == nil {
					pool.Check(ctx, []*upstream.Group{g})
				}
				cancel()
				if checked.Healthy() != works || (g.Pick() == checked) != works {
					t.Errorf("application working: %v; Healthy = %v, picked %v; want it healthy and picked only while it works",
						works, checked.Healthy(), g.Pick().Name)
				}
			}
		})
	}
}

// Nodes report an upstream's failure reason to the leader, whose messages are limited in size.
func TestFailureReasonIsShortValidUTF8(t *testing.T) {
	t.Parallel()
	for name, answer := range map[string]string{
		"no UTF-8": "HTTP/1.1 500 D\xe9faut\r\nContent-Length: 0\r\n\r\n",
		"long":     "HTTP/1.1 500 " + strings.Repeat("é", 50_000) + "\r\nContent-Length: 0\r\n\r\n",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url, _ := wire{}.startRawServer(t, answer, true)
			pool := newPool(t)
			pool.Every = time.Millisecond
			m := member(url, "")
			m.Health = "/healthz"
			g := pool.Group("", []upstream.Member{m})

			pool.Check(t.Context(), []*upstream.Group{g})
			f := g.Upstreams()[0].Failure()
			if f.Err == nil || !strings.Contains(f.Err.Error(), "500") || !utf8.ValidString(f.Err.Error()) || len(f.Err.Error()) > 600 {
				t.Errorf("failure = %.100q, want valid UTF-8 of at most 600 bytes that contains 500", f.Err)
			}
		})
	}
}

// A recovered instance must not have to wait for a user's request to be marked healthy.
func TestHealthCheckDetectsRecoveredUpstream(t *testing.T) {
	t.Parallel()
	down, open := closedPort(t)
	pool := newPool(t)
	pool.Every = time.Millisecond
	m := member(down, "eu")
	m.Health = "/healthz"
	g := pool.Group("eu", []upstream.Member{m, member(serve(t, "other"), "")})
	first := g.Upstreams()[0]

	if _, _, err := send(t, g, http.MethodGet, ""); err != nil || first.Healthy() {
		t.Fatalf("after a request: first upstream healthy = %v, error %v; want it unhealthy and the request served by the other",
			first.Healthy(), err)
	}

	s := &httptest.Server{Listener: open(), Config: &http.Server{Handler: http.HandlerFunc(
		func(http.ResponseWriter, *http.Request) {})}}
	s.Start()
	defer s.Close()

	waittest.Eventually(t, "a health check marks the upstream healthy", func() bool {
		pool.Check(t.Context(), []*upstream.Group{g})
		return first.Healthy()
	})
}
