package proxy_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// smallMemory is enough for about 20 waiting requests on one route.
const smallMemory, manyFiles = 1 << 20, 1 << 20

func publicRoute(name, upstream, more string) string {
	return "---\nkind: Route\nname: " + name + "\nhosts: [" + name + ".example.com]\nallow: [{anyone: true}]\n" +
		"upstreams: [{url: " + upstream + "}]\n" + more + "\n"
}

func warningTexts(p *proxy.Proxy) (text string) {
	for _, w := range p.Warnings() {
		text += w.Subject + ": " + w.Text + "\n"
	}
	return text
}

// hangingServer starts a server that accepts connections, sends the greeting, and then hangs. It returns
// the address.
func hangingServer(t *testing.T, greeting string) (address string) {
	return "127.0.0.1:" + listenTCP(t, func(c net.Conn) {
		c.Read(make([]byte, 1))
		io.WriteString(c, greeting)
		<-t.Context().Done()
	})
}

// overload sends count concurrent requests to a route, and waits until one is shed.
func (mesh *testMesh) overload(ctx context.Context, route string, count int, edit func(*http.Request)) {
	mesh.t.Helper()

	var shed atomic.Bool
	for range count {
		r := mesh.request(http.MethodGet, route+".example.com", "/", nil).WithContext(ctx)
		if edit != nil {
			edit(r)
		}

		go func() {
			res, err := mesh.server.Client().Transport.RoundTrip(r)
			if err != nil {
				return
			}
			defer res.Body.Close()
			if res.StatusCode == http.StatusServiceUnavailable && res.Header.Get("Retry-After") != "" &&
				res.Header.Get("X-Iapmesh-Response") == "overloaded" {
				shed.Store(true)
			}
			io.Copy(io.Discard, res.Body)
		}()
	}
	waittest.Eventually(mesh.t, "503 overloaded with Retry-After", shed.Load)
}

func TestRequestsToHangingUpstreamsAreShedWhileOtherRoutesWork(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		scheme, greeting string
		http2            bool
		count            int
		edit             func(*http.Request)
	}{
		"before the response":  {scheme: "http", count: 30},
		"in the TLS handshake": {scheme: "https", count: 30},
		"in the response body": {scheme: "http", count: 30, greeting: "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"},
		"gRPC": {scheme: "h2c", http2: true, count: 30, edit: func(r *http.Request) {
			r.Header.Set("Content-Type", "application/grpc")
		}},
		"WebSocket handshake": {scheme: "http", count: 30, edit: func(r *http.Request) {
			r.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}}
		}},
		"large headers": {scheme: "http", count: 15, edit: func(r *http.Request) {
			r.Header.Set("X-Large", strings.Repeat("x", 30<<10))
		}},
		"uploads": {scheme: "http", http2: true, count: 15, edit: func(r *http.Request) {
			r.Method, r.ContentLength = http.MethodPost, 30<<10
			r.Body = io.NopCloser(strings.NewReader(strings.Repeat("x", 30<<10)))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			upstream := c.scheme + "://" + hangingServer(t, c.greeting)
			mesh := newTestMesh(t, options{http2: c.http2,
				routes: routesYAML + publicRoute("a", upstream, "") + publicRoute("b", upstream, "")})
			mesh.proxy.SetLimits(smallMemory, manyFiles)

			mesh.overload(t.Context(), "a", c.count, c.edit)
			mesh.overload(t.Context(), "b", c.count, c.edit)

			mesh.get("billing.example.com", "/", mesh.ana()).echo(t)
		})
	}
}

func TestLoadSheddingRaisesWarningAndStopsAfterOverload(t *testing.T) {
	t.Parallel()
	var passed atomic.Int64
	start, registry := time.Now(), prometheus.NewRegistry()
	mesh := newTestMesh(t, options{routes: publicRoute("slow", "http://"+hangingServer(t, ""), ""),
		now: func() time.Time { return start.Add(time.Duration(passed.Load())) }})
	mesh.cfg.Registerer = registry
	p, err := proxy.New(mesh.cfg)
	if err != nil {
		t.Fatal(err)
	}
	p.SetLimits(1<<30, 4) // enough sockets for one request on this route
	mesh.server.Config.Handler = p

	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	mesh.overload(ctx, "slow", 2, nil)

	// The waiting request still counts against the limit after a configuration change.
	mesh.apply(settingsYAML + publicRoute("slow", "http://APP", ""))
	if res := mesh.get("slow.example.com", "/", nil); res.code() != "overloaded" || !res.Close {
		t.Errorf("response while overloaded = %s with Connection: close = %v, want \"overloaded\" and a closed connection",
			res.body, res.Close)
	}
	if got := warningTexts(p); !strings.HasPrefix(got, "slow: route slow is overloaded") {
		t.Errorf("warnings = %q, want \"route slow is overloaded\"", got)
	}
	if got := len(mesh.awaitRecords(audit.KindDecision, 1)); got != 1 {
		t.Errorf("%d decision records, want 1, and none for the shed requests", got)
	}

	var shed float64
	families, _ := registry.Gather()
	for _, f := range families {
		if f.GetName() == "iapmesh_requests_shed_total" && f.Metric[0].Label[0].GetValue() == "slow" {
			shed = f.Metric[0].Counter.GetValue()
		}
	}
	if shed != 2 {
		t.Errorf("iapmesh_requests_shed_total = %v, want 2", shed)
	}

	leave()
	waittest.Eventually(mesh.t, "the route accepts requests again",
		func() bool { return mesh.get("slow.example.com", "/", nil).StatusCode == http.StatusOK })
	passed.Add(int64(time.Minute))
	if got := warningTexts(p); got != "" {
		t.Errorf("warnings a minute later = %q, want none", got)
	}
}

func TestOpenStreamsAndTunnelsAreNotShed(t *testing.T) {
	t.Parallel()
	mesh := newTCPMesh(t)
	events := hangingServer(t, "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
	mesh.apply(mesh.yaml(tcpRoutesYAML) + publicRoute("events", "http://"+events, ""))
	mesh.proxy.SetLimits(smallMemory/4, manyFiles)

	for i := range 10 {
		res, err := mesh.server.Client().Do(mesh.request(http.MethodGet, "events.example.com", "/", nil))
		if err != nil || res.StatusCode != http.StatusOK {
			t.Fatalf("opening event stream %d: got response %v and error %v, want 200", i, res, err)
		}
		defer res.Body.Close()

		ws, _, err := mesh.dial("db.example.com", mesh.port, mesh.ana())
		if err != nil {
			t.Fatalf("opening tunnel %d: got error %v, want success", i, err)
		}
		defer ws.CloseNow()
	}
}

func TestStreamsAreShedBeforeFileDescriptorsRunOut(t *testing.T) {
	t.Parallel()
	events := hangingServer(t, "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
	mesh := newTestMesh(t, options{routes: routesYAML + publicRoute("events", "http://"+events, "")})
	mesh.proxy.SetLimits(1<<30, 32) // leaves 16 sockets, and each stream needs two
	open := func() (io.Closer, string) {
		res, err := mesh.server.Client().Do(mesh.request(http.MethodGet, "events.example.com", "/", nil))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { res.Body.Close() })
		return res.Body, res.Header.Get("X-Iapmesh-Response")
	}

	var last io.Closer
	for i := range 7 {
		stream, refusal := open()
		if refusal != "" {
			t.Fatalf("stream %d was refused with the code %s, want the first 7 admitted", i, refusal)
		}
		last = stream
	}
	if _, refusal := open(); refusal != "overloaded" {
		t.Errorf("response code of the eighth stream = %q, want \"overloaded\"", refusal)
	}
	mesh.get("billing.example.com", "/", mesh.ana()).echo(t)

	last.Close()
	waittest.Eventually(mesh.t, "the proxy accepts another connection", func() bool {
		_, refusal := open()
		return refusal == ""
	})
}

func TestSheddingInAnotherRegionMarksNoProxyAsFailing(t *testing.T) {
	t.Parallel()
	slow := publicRoute("slow", "http://"+hangingServer(t, "")+", region: us-east", "")
	mesh := newFarMesh(t, options{routes: farRoutesYAML + slow}, "us")
	mesh.far[0].SetLimits(smallMemory, manyFiles)

	mesh.overload(t.Context(), "slow", 30, nil)

	mesh.passed.Add(int64(time.Minute))
	if failing := mesh.near.FailingUpstreams(); len(failing) > 0 {
		t.Errorf("failing upstreams = %v, want none", failing)
	}
	mesh.get("prefix.example.com", "/outside/", nil).echo(t)
}
