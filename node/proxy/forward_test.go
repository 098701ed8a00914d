package proxy_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/iapmesh/iapmesh/node/proxy"
)

func TestProxyRelaysTrailersRedirectsAndPartialResponses(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/trailers":
			w.Header().Set("Trailer", "X-Sum")
			body, _ := io.ReadAll(r.Body)
			fmt.Fprint(w, "body")
			w.Header().Set("X-Sum", string(body)+r.Trailer.Get("X-Theirs"))
		case "/redirect":
			http.Redirect(w, r, "https://elsewhere.example.com/", http.StatusFound)
		case "/gzip":
			w.Header().Set("Content-Encoding", r.Header.Get("Accept-Encoding"))
		case "/slow":
			w.Header().Set("Content-Length", "10")
			fmt.Fprint(w, "first")
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		case "/continue":
			body, _ := io.ReadAll(r.Body)
			fmt.Fprintf(w, "%s %s", r.Header.Get("Expect"), body)
		case "/abort":
			panic(http.ErrAbortHandler)
		}
	})})
	cookie := mesh.ana()

	r := mesh.request(http.MethodPost, "billing.example.com", "/trailers", cookie)
	r.Body, r.ContentLength = io.NopCloser(strings.NewReader("a")), -1
	r.Trailer = http.Header{"X-Theirs": {"b"}}
	if res := mesh.do(r); res.body != "body" || res.Trailer.Get("X-Sum") != "ab" {
		t.Errorf("response with trailers: body %q, trailers %v; want \"body\" and X-Sum: ab", res.body, res.Trailer)
	}

	if res := mesh.get("billing.example.com", "/redirect", cookie); res.StatusCode != 302 ||
		res.Header.Get("Location") != "https://elsewhere.example.com/" {
		t.Errorf("redirect: status %d, headers %v; want 302 with the Location unchanged", res.StatusCode, res.Header)
	}

	r = mesh.request(http.MethodGet, "billing.example.com", "/gzip", cookie)
	r.Header.Set("Accept-Encoding", "br")
	if res := mesh.do(r); res.Header.Get("Content-Encoding") != "br" {
		t.Errorf("response headers = %v, want Content-Encoding: br", res.Header)
	}

	r = mesh.request(http.MethodPut, "billing.example.com", "/continue", cookie)
	r.Header.Set("Expect", "100-continue")
	r.Body, r.ContentLength = io.NopCloser(strings.NewReader("body")), 4
	if res := mesh.do(r); res.body != "100-continue body" {
		t.Errorf("request with Expect: status %d, body %q; want \"100-continue body\"", res.StatusCode, res.body)
	}

	if res := mesh.get("billing.example.com", "/abort", cookie); res.StatusCode != http.StatusBadGateway ||
		res.code() != "upstream_unreachable" {
		t.Errorf("aborted response: status %d, headers %v; want 502 upstream_unreachable", res.StatusCode, res.Header)
	}

	// The part of a body that has arrived is forwarded immediately, even if Content-Length announces more.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	res, err := mesh.server.Client().Transport.RoundTrip(mesh.request(http.MethodGet, "billing.example.com",
		"/slow", cookie).WithContext(ctx))
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	first := make([]byte, 5)
	if _, err := io.ReadFull(res.Body, first); err != nil || string(first) != "first" {
		t.Errorf("start of a slow body = %q, error %v; want \"first\"", first, err)
	}
}

func TestSlowOrDownUpstreamReturnsGatewayError(t *testing.T) {
	t.Parallel()
	stuck := make(chan struct{})
	defer close(stuck)
	mesh := newTestMesh(t, options{
		routes: `---
kind: Route
name: slow
hosts: [slow.example.com]
upstreams: [{url: "http://APP"}]
timeout: 100ms
allow: [{anyone: true}]
---
kind: Route
name: down
hosts: [down.example.com]
upstreams: [{url: "http://127.0.0.1:1"}]
allow: [{anyone: true}]
`,
		app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			select {
			case <-stuck:
			case <-r.Context().Done():
			}
		}),
	})

	if res := mesh.get("slow.example.com", "/", nil); res.StatusCode != http.StatusGatewayTimeout ||
		res.code() != "upstream_timeout" {
		t.Errorf("slow upstream: status %d, headers %v; want 504 upstream_timeout", res.StatusCode, res.Header)
	}

	if res := mesh.get("down.example.com", "/", nil); res.StatusCode != http.StatusBadGateway ||
		res.code() != "upstream_unreachable" {
		t.Errorf("unreachable upstream: status %d, headers %v; want 502 upstream_unreachable", res.StatusCode, res.Header)
	}
	if down := mesh.awaitRecords("outcome", 2)[1]; !strings.Contains(down.Reason, "connection refused") {
		t.Errorf("outcome record = %+v, want a reason with \"connection refused\"", down)
	}
}

// Users should not notice if one of two instances is down or restarting.
func TestRequestsGoToAnotherUpstreamIfOneIsDown(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: `---
kind: Route
name: two
hosts: [two.example.com]
upstreams: [{url: "http://127.0.0.1:1", region: eu-west}, {url: "http://APP"}]
allow: [{anyone: true}]
`})

	for range 10 {
		r := mesh.request(http.MethodPost, "two.example.com", "/upload", nil)
		r.Body, r.ContentLength = io.NopCloser(strings.NewReader("body")), 4
		if res := mesh.do(r); res.StatusCode != http.StatusOK || !strings.Contains(res.body, "4") {
			t.Errorf("upload: status %d, body %s; want 200 and 4 bytes received", res.StatusCode, res.body)
		}
	}

	app := "http://" + mesh.app.Listener.Addr().String()
	decision, outcome := mesh.awaitRecords("decision", 1)[0], mesh.awaitRecords("outcome", 1)[0]
	if outcome.Kind == "outcome" && decision.Destination != "http://127.0.0.1:1" || outcome.Destination != app {
		t.Errorf("recorded destinations: decision %q, outcome %q; want the dead upstream, then %q",
			decision.Destination, outcome.Destination, app)
	}

	registry := prometheus.NewRegistry()
	cfg := mesh.cfg
	var passed atomic.Int64
	cfg.Registerer, cfg.Now = registry, func() time.Time { return time.Now().Add(time.Duration(passed.Load())) }
	p, err := proxy.New(cfg)
	if err != nil {
		t.Fatal(err)
	}

	r := mesh.request(http.MethodGet, "two.example.com", "/", nil)
	r.RequestURI, r.RemoteAddr = "/", "127.0.0.1:5"
	p.ServeHTTP(&discardWriter{header: http.Header{}}, r)
	if err := testutil.GatherAndCompare(registry, strings.NewReader(fmt.Sprintf(`
# HELP iapmesh_upstream_healthy 1 if this node sends requests to the upstream, 0 while it is left out because it failed.
# TYPE iapmesh_upstream_healthy gauge
iapmesh_upstream_healthy{route="two",upstream="http://127.0.0.1:1"} 0
iapmesh_upstream_healthy{route="two",upstream=%q} 1
`, app)), "iapmesh_upstream_healthy"); err != nil {
		t.Error(err)
	}

	if got := p.FailingUpstreams(); len(got) != 0 {
		t.Errorf("FailingUpstreams right after the failure = %v, want none yet", got)
	}

	passed.Store(int64(time.Minute))
	if got := p.FailingUpstreams(); len(got) != 1 || got[0].Route != "two" || got[0].Upstream != "http://127.0.0.1:1" ||
		!strings.Contains(got[0].Err.Error(), "connection refused") {
		t.Errorf("FailingUpstreams a minute later = %v, want only 127.0.0.1:1 of route two, with \"connection refused\"",
			got)
	}
}
