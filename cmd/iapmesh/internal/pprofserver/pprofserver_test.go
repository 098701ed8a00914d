package pprofserver_test

import (
	"bytes"
	"compress/gzip"
	"context"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/pprofserver"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const patience = 2 * time.Minute

// start returns the URL of a new server, and a function that stops the server and waits for it.
func start(t *testing.T, grace time.Duration) (url string, stop func()) {
	t.Helper()
	l := must.Get(pprofserver.Listen("127.0.0.1:0"))
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- pprofserver.Serve(ctx, l, grace) }()

	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Serve: %v", err)
		}
	})
	t.Cleanup(stop)
	return "http://" + l.Addr().String(), stop
}

type response struct {
	status int
	body   []byte
	err    error
}

func get(url string, header map[string]string) response {
	req := must.Get(http.NewRequest(http.MethodGet, url, nil))
	for name, value := range header {
		req.Header.Set(name, value)
	}
	req.Host = header["Host"]

	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: patience}
	resp, err := client.Do(req)
	if err != nil {
		return response{err: err}
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return response{resp.StatusCode, body, err}
}

// wantProfile checks that r is a complete profile with the given sample type.
func wantProfile(t *testing.T, r response, sampleType string) {
	t.Helper()
	if r.err != nil || r.status != http.StatusOK {
		t.Fatalf("%s profile: status %d, error %v, want 200: %s", sampleType, r.status, r.err, r.body)
	}
	profile, err := io.ReadAll(must.Get(gzip.NewReader(bytes.NewReader(r.body))))
	if err != nil || !bytes.Contains(profile, []byte(sampleType)) {
		t.Errorf("the profile has no %s samples: %v", sampleType, err)
	}
}

func TestListenRequiresLoopback(t *testing.T) {
	t.Parallel()
	for _, address := range []string{"", ":0", "0.0.0.0:0", "[::]:0", "192.0.2.1:0", "localhost:0"} {
		l, err := pprofserver.Listen(address)
		if err == nil {
			l.Close()
		}
		if err == nil || !strings.Contains(err.Error(), "not a loopback address") {
			t.Errorf("Listen(%q): got error %v, want \"not a loopback address\"", address, err)
		}
	}
}

func TestServerServesPprofIndex(t *testing.T) {
	t.Parallel()
	url, _ := start(t, patience)

	wantProfile(t, get(url+"/debug/pprof/heap", nil), "inuse_space")
	wantProfile(t, get(url+"/debug/pprof/goroutine", nil), "goroutine")
	if r := get(url, nil); !bytes.Contains(r.body, []byte("goroutine?debug=2")) {
		t.Errorf("GET / (error %v) returned %s, want the pprof index", r.err, r.body)
	}
}

func TestServesOnlyLocalRequests(t *testing.T) {
	t.Parallel()
	url, _ := start(t, patience)

	for _, c := range []struct {
		header, value string
		want          int
	}{
		{"Host", "localhost:16060", http.StatusOK},
		{"Host", "LOCALHOST", http.StatusOK},
		{"Host", "127.0.0.2:6060", http.StatusOK},
		{"Host", "[::1]:6060", http.StatusOK},
		{"Host", "rebound.example.com:6060", http.StatusForbidden},
		{"Host", "localhost.example.com", http.StatusForbidden},
		{"Host", "127.0.0.1.example.com", http.StatusForbidden},
		{"Host", "0.0.0.0:6060", http.StatusForbidden},
		{"Sec-Fetch-Site", "none", http.StatusOK},
		{"Sec-Fetch-Site", "same-origin", http.StatusOK},
		{"Sec-Fetch-Site", "same-site", http.StatusForbidden},
		{"Sec-Fetch-Site", "cross-site", http.StatusForbidden},
		{"X-Forwarded-For", "192.0.2.1", http.StatusForbidden},
		{"Forwarded", "for=192.0.2.1", http.StatusForbidden},
	} {
		if r := get(url+"/debug/pprof/cmdline", map[string]string{c.header: c.value}); r.status != c.want {
			t.Errorf("request with header %s: %s: status = %d (error %v), want %d", c.header, c.value, r.status, r.err, c.want)
		}
	}
}

func TestStopDeliversPartialCPUProfile(t *testing.T) {
	t.Parallel()
	url, stop := start(t, patience)

	// A process has one CPU profiler, so one of two requests is refused. The other is then in progress.
	responses := make(chan response, 2)
	for range 2 {
		go func() { responses <- get(url+"/debug/pprof/profile?seconds=3600", nil) }()
	}
	if r := <-responses; r.status != http.StatusInternalServerError {
		t.Fatalf("concurrent CPU profile request: status = %d, error %v; want 500", r.status, r.err)
	}

	stop()
	wantProfile(t, <-responses, "cpu")
}

func TestStalledClientDoesNotBlockStopping(t *testing.T) {
	t.Parallel()
	url, stop := start(t, time.Millisecond)

	// The server waits for the rest of this request's body.
	conn := must.Get(net.Dial("tcp", strings.TrimPrefix(url, "http://")))
	defer conn.Close()
	must.Get(io.WriteString(conn, "GET /debug/pprof/cmdline HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n"))
	wantProfile(t, get(url+"/debug/pprof/heap", nil), "inuse_space") // connections are accepted in order

	stop()
	must.Do(t, conn.SetReadDeadline(time.Now().Add(patience)))
	if _, err := io.ReadAll(conn); os.IsTimeout(err) {
		t.Error("the stalled connection is still open after the server stopped, want it closed")
	}
}
