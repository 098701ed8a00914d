package proxy_test

import (
	"bufio"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/tracing"
)

const connections = 32

// smallResponse is an application that responds with 64 bytes.
var smallResponse = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Length", "64")
	_, _ = io.WriteString(w, strings.Repeat("x", 64))
})

// BenchmarkProxied measures the CPU time that iapmesh adds to a plain proxied request: verifying the
// session, deciding, signing the assertion, and making the audit record durable before the response. The
// budget is 20 µs.
//
// It uses cleartext HTTP/1.1, a 64-byte body and 32 connections. Three variants take turns: the application
// called directly, a plain reverse proxy, and iapmesh. The medians of ten rounds are compared.
//
// The client and the application run in the same process and cost the same in every variant, so the cost of
// a plain proxy alone is plain minus direct. The added/proxy metric is relative to that cost, because
// machine load slows both down alike.
func BenchmarkProxied(b *testing.B) {
	mesh := newTestMesh(b, options{plain: true, app: smallResponse})
	cookie := mesh.ana()
	target := &url.URL{Scheme: "http", Host: mesh.app.Listener.Addr().String()}
	plain := httptest.NewServer(&httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(target); r.SetXForwarded() },
		Transport: &http.Transport{MaxIdleConnsPerHost: 512, DisableCompression: true,
			IdleConnTimeout: 90 * time.Second},
	})
	defer plain.Close()

	head := "Host: billing.example.com\r\nUser-Agent: bench\r\nAccept: */*\r\nAccept-Language: en\r\nCookie: " +
		cookie.String() + "\r\n\r\n"
	sides := map[string]*benchClient{
		"direct": dialBenchClient(b, target.Host, connections, head),
		"plain":  dialBenchClient(b, plain.Listener.Addr().String(), connections, head),
		"ours":   dialBenchClient(b, mesh.server.Listener.Addr().String(), connections, head),
	}

	median := takeTurns(b, sides, "direct", "plain", "ours")
	b.ReportMetric(median("direct"), "direct-cpu-µs")
	b.ReportMetric(median("plain"), "plain-cpu-µs")
	b.ReportMetric(median("ours"), "ours-cpu-µs")
	b.ReportMetric(median("ours")-median("plain"), "added-cpu-µs")
	b.ReportMetric((median("ours")-median("plain"))/(median("plain")-median("direct")), "added/proxy")
}

// BenchmarkTokens compares the cost of a user's requests with a cookie, a user's requests with a token, and
// requests from services. It uses the method of BenchmarkProxied.
func BenchmarkTokens(b *testing.B) {
	const host = "shop.example.com"
	s := newServiceFixture(b, options{plain: true, app: smallResponse})
	user := s.ana()

	sides := map[string]*benchClient{}
	for name, credential := range map[string]string{
		"cookie": "Cookie: " + user.String(), "token": "Authorization: Bearer " + user.Value,
		"password": "Authorization: " + basic(user.Value), "key": "Authorization: Bearer " + s.keyToken(host, s.now),
		"platform": "Authorization: Bearer " + s.platformToken(host, "shop"),
	} {
		sides[name] = dialBenchClient(b, s.server.Listener.Addr().String(), connections, "Host: "+host+
			"\r\nUser-Agent: bench\r\nAccept: */*\r\nAccept-Language: en\r\n"+credential+"\r\n\r\n")
	}

	names := slices.Sorted(maps.Keys(sides))
	median := takeTurns(b, sides, names...)
	for _, name := range names {
		b.ReportMetric(median(name), name+"-cpu-µs")
	}
}

// BenchmarkAnotherRegion compares requests to an application in the same region and in another region,
// using the method of BenchmarkProxied. It reports the CPU time of both nodes together, and the latency
// over a single connection.
func BenchmarkAnotherRegion(b *testing.B) {
	mesh := newFarMesh(b, options{plain: true, app: smallResponse, routes: farRoutesYAML + strings.NewReplacer("billing", "here",
		", region: us-east", "").Replace(farRoutesYAML[:strings.LastIndex(farRoutesYAML, "---")])}, "us")
	sides, alone := map[string]*benchClient{}, map[string]*benchClient{}
	for name, host := range map[string]string{"here": "here.example.com", "there": "billing.example.com"} {
		head := "Host: " + host + "\r\nUser-Agent: bench\r\nAccept: */*\r\nCookie: " + mesh.ana().String() + "\r\n\r\n"
		sides[name] = dialBenchClient(b, mesh.server.Listener.Addr().String(), connections, head)
		alone[name] = dialBenchClient(b, mesh.server.Listener.Addr().String(), 1, head)
	}

	median := takeTurns(b, sides, "here", "there")
	times := map[string][]float64{}
	for range 1000 {
		for name, s := range alone {
			began := time.Now()
			s.round(b, name, 1)
			times[name] = append(times[name], float64(time.Since(began).Nanoseconds())/1000)
		}
	}

	for name := range alone {
		slices.Sort(times[name])
		b.ReportMetric(median(name), name+"-cpu-µs")
		b.ReportMetric(times[name][500], name+"-µs")
	}
}

// BenchmarkTracing compares requests with tracing off, on but not sampled, and sampled, using the method of
// BenchmarkProxied. Allocations are counted for the whole process: the client, the node, the application,
// and the export to a collector that discards the data.
//
// Run it with -benchtime 4000x. The allocation counts are more reliable than the CPU time.
func BenchmarkTracing(b *testing.B) {
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
	}))
	b.Cleanup(collector.Close)

	sides := map[string]*benchClient{}
	for name, ratio := range map[string]float64{"off": -1, "unsampled": 0, "sampled": 1} {
		o := options{plain: true, app: smallResponse}
		if ratio >= 0 {
			o.tracer = tracing.New(tracing.Config{OTLP: collector.URL, SampleRatio: ratio}, tracing.Node{})
		}
		mesh := newTestMesh(b, o)
		if o.tracer != nil {
			mesh.run(o.tracer.Run)
		}
		sides[name] = dialBenchClient(b, mesh.server.Listener.Addr().String(), connections, "Host: billing.example.com"+
			"\r\nUser-Agent: bench\r\nAccept: */*\r\nCookie: "+mesh.ana().String()+"\r\n\r\n")
	}

	names := slices.Sorted(maps.Keys(sides))
	median := takeTurns(b, sides, names...)
	for _, name := range names {
		const n = 20_000
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		sides[name].round(b, name, n)
		runtime.ReadMemStats(&after)
		b.ReportMetric(float64(after.Mallocs-before.Mallocs)/n, name+"-allocs")
		b.ReportMetric(median(name), name+"-cpu-µs")
	}
}

// BenchmarkOneAtATime, run with -benchmem, reports the allocations per request, including the client's and
// the application's. It uses one connection, so that the count does not depend on the machine's load.
func BenchmarkOneAtATime(b *testing.B) {
	s := dialOneAtATime(b)
	s.round(b, "warm", 10)
	b.ReportAllocs()
	b.ResetTimer()
	s.round(b, "ours", b.N)
}

// dialOneAtATime starts a proxy and opens one connection of a signed-in user.
func dialOneAtATime(t testing.TB) *benchClient {
	t.Helper()
	mesh := newTestMesh(t, options{plain: true, app: smallResponse})
	return dialBenchClient(t, mesh.server.Listener.Addr().String(), 1, "Host: billing.example.com\r\nUser-Agent: bench"+
		"\r\nAccept: */*\r\nCookie: "+mesh.ana().String()+"\r\n\r\n")
}

// takeTurns lets the clients send requests in turn for ten rounds. It returns a function that gives a
// client's median CPU time per request, in microseconds.
func takeTurns(b *testing.B, sides map[string]*benchClient, names ...string) (median func(name string) float64) {
	b.Helper()
	const rounds = 10
	perRound := max(b.N, 2000)
	spent := map[string][]float64{}
	for name, s := range sides { // warm up
		s.round(b, name, perRound)
	}

	b.ResetTimer()
	for range rounds {
		for _, name := range names {
			before := cpuTime(b)
			sides[name].round(b, name, perRound)
			spent[name] = append(spent[name], float64((cpuTime(b)-before).Nanoseconds())/1000/float64(perRound))
		}
	}
	b.StopTimer()

	return func(name string) float64 {
		slices.Sort(spent[name])
		return (spent[name][rounds/2-1] + spent[name][rounds/2]) / 2
	}
}

type benchClient struct {
	conns   []net.Conn
	request []byte
}

func dialBenchClient(b testing.TB, address string, n int, head string) *benchClient {
	b.Helper()
	s := &benchClient{request: []byte("GET /x HTTP/1.1\r\n" + head)}
	for range n {
		c, err := (&net.Dialer{}).DialContext(b.Context(), "tcp", address)
		if err != nil {
			b.Fatal(err)
		}
		b.Cleanup(func() { c.Close() })
		s.conns = append(s.conns, c)
	}
	return s
}

func (s *benchClient) round(b *testing.B, name string, n int) {
	var wg sync.WaitGroup
	errs := make(chan error, len(s.conns))
	for i, c := range s.conns {
		share := n / len(s.conns)
		if i < n%len(s.conns) {
			share++
		}
		wg.Go(func() { errs <- s.sendRequests(c, bufio.NewReader(c), share) })
	}
	wg.Wait()

	for range s.conns {
		if err := <-errs; err != nil {
			b.Fatalf("request from the benchmark client %s failed: %v", name, err)
		}
	}
}

// sendRequests sends n requests as cheaply as possible. It checks only the status line, and then skips to
// the end of each response.
func (s *benchClient) sendRequests(c net.Conn, r *bufio.Reader, n int) error {
	for range n {
		if _, err := c.Write(s.request); err != nil {
			return err
		}
		for first := true; ; first = false {
			line, err := r.ReadSlice('\n')
			if err != nil {
				return err
			}
			if first && string(line) != "HTTP/1.1 200 OK\r\n" {
				return fmt.Errorf("answer %q", line)
			}
			if len(line) == 2 {
				break
			}
		}
		if _, err := r.Discard(64); err != nil {
			return err
		}
	}
	return nil
}

func cpuTime(b *testing.B) time.Duration {
	b.Helper()
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
