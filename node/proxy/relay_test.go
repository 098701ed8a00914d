package proxy_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/textproto"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

// rawResponseApp returns an application that answers every request with exactly the given bytes.
func rawResponseApp(t *testing.T, answer string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		c, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		defer c.Close()
		_, _ = io.WriteString(c, answer)
	})
}

func TestInformationalResponseHasItsOwnHeaders(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: rawResponseApp(t, "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\nConnection: X-Hop\r\n"+
		"X-Hop: 1\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")})
	front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Connection", "close") // as a node does when it is about to stop
		mesh.proxy.ServeHTTP(w, r)
	}))
	defer front.Close()

	var early http.Header
	ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{
		Got1xxResponse: func(_ int, h textproto.MIMEHeader) error {
			early = http.Header(h)
			return nil
		}})
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, front.URL, nil)
	if err != nil {
		t.Fatal(err)
	}

	r.Host = "open.example.com"
	res, err := front.Client().Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()

	if diff := cmp.Diff(http.Header{"Link": {"</a>"}}, early); diff != "" {
		t.Errorf("headers of the 103 response (-want +got):\n%s", diff)
	}
	if !res.Close || res.Header.Get("Link") != "" {
		t.Errorf("the final response has keep-alive = %v and headers %v, want Connection: close and no Link",
			!res.Close, res.Header)
	}

	if status, _ := mesh.sendRaw("GET / HTTP/1.0\r\nHost: open.example.com\r\n\r\n"); status != http.StatusOK {
		t.Errorf("status for an HTTP/1.0 client = %d, want 200", status)
	}
}

// The HTTP/2 server may still be reading the header map after the client has disconnected. Modifying the
// map at that point would crash the whole process.
func TestClientDisconnectDuringEarlyHintsDoesNotCrash(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	sent := make(chan struct{}, 1)
	mesh := newTestMesh(t, options{http2: true, app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for i := range 4000 {
			w.Header().Set(fmt.Sprintf("X-Hint-%d", i), "some text")
		}
		w.WriteHeader(http.StatusEarlyHints)
		clear(w.Header())
		sent <- struct{}{}
	})})

	for i := range 100 {
		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			<-sent
			time.AfterFunc(time.Duration(i)*100*time.Microsecond, cancel)
		}()
		res, err := mesh.server.Client().Transport.RoundTrip(mesh.request(http.MethodGet, "open.example.com", "/",
			nil).WithContext(ctx))
		if err == nil {
			res.Body.Close()
		}
		<-ctx.Done()
	}
}

// With nosniff, a browser would trust a Content-Type that the proxy guessed, and could run a script from an
// uploaded file.
func TestProxyDoesNotSniffContentType(t *testing.T) {
	t.Parallel()
	for _, http2 := range []bool{false, true} {
		mesh := newTestMesh(t, options{http2: http2, app: rawResponseApp(t, "HTTP/1.1 200 OK\r\n"+
			"X-Content-Type-Options: nosniff\r\nContent-Length: 17\r\n\r\n<script></script>")})
		if res := mesh.get("open.example.com", "/", nil); res.body != "<script></script>" ||
			res.Header["Content-Type"] != nil {
			t.Errorf("%s: response = %q with headers %v, want the body unchanged and no Content-Type",
				res.Proto, res.body, res.Header)
		}
	}
}

func TestTrailerMayShareNameWithHeader(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: rawResponseApp(t, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n"+
		"X-Sum: 0\r\n\r\n2\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n")})
	res := mesh.get("open.example.com", "/", nil)
	if diff := cmp.Diff(http.Header{"X-Sum": {"1"}}, res.Trailer); diff != "" || res.Header.Get("X-Sum") != "0" {
		t.Errorf("response headers = %v, want X-Sum: 0; trailer (-want +got):\n%s", res.Header, diff)
	}
}

func TestInvalidUpstreamStatusBecomesBadGateway(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: rawResponseApp(t, "HTTP/1.1 099 Odd\r\nContent-Length: 0\r\n\r\n")})
	if res := mesh.get("open.example.com", "/", nil); res.StatusCode != http.StatusBadGateway {
		t.Errorf("response = %d %s, want 502", res.StatusCode, res.body)
	}
}

func TestWebSocketDataSentBeforeUpgradeIsForwarded(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		c, rw, err := http.NewResponseController(w).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		defer c.Close()
		_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
		_, _ = io.Copy(c, rw)
	})})

	c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	if _, err := io.WriteString(c, "GET / HTTP/1.1\r\nHost: open.example.com\r\nConnection: Upgrade\r\n"+
		"Upgrade: websocket\r\n\r\nearly"); err != nil {
		t.Fatal(err)
	}
	in := bufio.NewReader(c)
	res, err := http.ReadResponse(in, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()

	if _, err := io.WriteString(c, "later"); err != nil {
		t.Fatal(err)
	}
	got := make([]byte, 5)
	if _, err := io.ReadFull(in, got); err != nil || string(got) != "early" {
		t.Errorf("after status %d, the echo = %q (error %v), want \"early\"", res.StatusCode, got, err)
	}
}
