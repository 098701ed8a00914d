package proxy_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// cutWithin is how soon a stream must be closed after it loses access. Closing takes milliseconds, so even
// a busy machine stays below this limit, but a stream that is closed only by a periodic check or a timeout
// can exceed it.
const cutWithin = 20 * time.Second

func (mesh *testMesh) webSocket(cookie *http.Cookie) *websocket.Conn {
	mesh.t.Helper()
	c, res, err := websocket.Dial(mesh.t.Context(), mesh.server.URL+"/ws", &websocket.DialOptions{
		Host: "billing.example.com", HTTPHeader: http.Header{"Cookie": {cookie.String()}},
	})
	if err != nil {
		mesh.t.Fatal(err)
	}
	if res.Header.Get("X-Request-Id") == "" || res.Header.Get("X-Iapmesh-Region") != "eu-west" {
		mesh.t.Errorf("handshake response headers = %v, want X-Request-Id and X-Iapmesh-Region eu-west", res.Header)
	}
	mesh.t.Cleanup(func() { c.CloseNow() })
	return c
}

func TestWebSocketIsProxiedUntilAccessIsLost(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(mesh *testMesh, sid string){
		"the session is revoked": func(mesh *testMesh, sid string) { mesh.revoke(sid) },
		"the user is revoked": func(mesh *testMesh, _ string) {
			mesh.commit(func(c *keyring.Contents) {
				c.Revocations[keyring.RevokeSubject]["okta/00u1"] = &keyring.Revocation{Kind: keyring.RevokeSubject,
					Value: "okta/00u1", Revision: mesh.at}
			})
		},
		"the policy changed": func(mesh *testMesh, _ string) {
			mesh.apply(settingsYAML + strings.ReplaceAll(routesYAML, "groups: [okta/finance]", "groups: [okta/other]"))
		},
		"the route is gone": func(mesh *testMesh, _ string) {
			mesh.apply(settingsYAML + strings.Replace(routesYAML, "name: billing", "name: billing2", 1))
		},
		"the path is another route's": func(mesh *testMesh, _ string) {
			mesh.apply(settingsYAML + routesYAML +
				"---\nkind: Route\nname: sockets\nhosts: [billing.example.com]\npath: /ws\nupstreams: [{url: " +
				"http://APP}]\nallow: [{groups: [okta/other]}]\n")
		},
		"the node is quarantined": func(mesh *testMesh, _ string) {
			mesh.commit(func(c *keyring.Contents) {
				n := *c.Nodes["eu"]
				n.State = keyring.NodeQuarantined
				c.Nodes["eu"] = &n
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{})
			cookie, sid := mesh.signInAs("okta/finance")
			c := mesh.webSocket(cookie)

			for i := range 3 {
				message := fmt.Sprint("hello ", i)
				if err := c.Write(t.Context(), websocket.MessageText, []byte(message)); err != nil {
					t.Fatal(err)
				}
				if _, got, err := c.Read(t.Context()); err != nil || string(got) != message {
					t.Fatalf("echo = %q, error %v; want %q", got, err, message)
				}
			}

			start := time.Now()
			end(mesh, sid)
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			if _, _, err := c.Read(ctx); websocket.CloseStatus(err) != websocket.StatusPolicyViolation {
				t.Fatalf("read after access was lost: got error %v, want a close with StatusPolicyViolation", err)
			}
			if took := time.Since(start); took > cutWithin {
				t.Errorf("the WebSocket was closed after %s, want at most %s", took, cutWithin)
			}

			o := mesh.awaitRecords("outcome", 1)[0]
			if o.Status != http.StatusSwitchingProtocols || o.Reason == "" || o.BytesIn == 0 || o.BytesOut == 0 {
				t.Errorf("outcome record = %+v, want status 101, a reason, and bytes in both directions", o)
			}
			waittest.Eventually(mesh.t, "no stream or request is open", func() bool { s := mesh.live.Stats(nil); return s.Streams+s.Requests == 0 })
		})
	}
}

// The proxy acquires and releases large buffers while a WebSocket is open, so the message sizes go up and
// down.
func TestWebSocketsPassMessagesOfAllSizes(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	socket := mesh.webSocket(mesh.ana())
	socket.SetReadLimit(-1)

	for _, size := range []int{0, 1, 1000, 1024, 1025, 16 << 10, 40_000, 1 << 20, 3, 1 << 20} {
		message := bytes.Repeat([]byte("message "), size/8+1)[:size]
		if err := socket.Write(t.Context(), websocket.MessageBinary, message); err != nil {
			t.Fatal(err)
		}
		if _, got, err := socket.Read(t.Context()); err != nil || !bytes.Equal(got, message) {
			t.Fatalf("echo of a message of %d bytes: got %d bytes, error %v; want the same message", size, len(got), err)
		}
	}
}

// The proxy can insert a close frame only between two complete frames of the application.
func TestWebSocketCloseFrameIsSentOnlyAtFrameBoundary(t *testing.T) {
	t.Parallel()
	frame := func(size int) []byte { // a text frame from the application
		head := []byte{0x81, byte(size)}
		if size > 65535 {
			head = binary.BigEndian.AppendUint64([]byte{0x81, 127}, uint64(size))
		} else if size > 125 {
			head = binary.BigEndian.AppendUint16([]byte{0x81, 126}, uint16(size))
		}
		return append(head, bytes.Repeat([]byte("x"), size)...)
	}

	all := slices.Concat(frame(0), frame(1), frame(125), frame(126), frame(65535), frame(65536), []byte{0x89, 0}, frame(3))
	closeFrame := []byte("\x88\x0f\x03\xf0session_ended")
	for name, tc := range map[string]struct{ sent, then []byte }{
		"before the first frame":        {nil, closeFrame},
		"between frames":                {all, closeFrame},
		"within a header":               {all[:len(all)-4], nil},
		"within a payload":              {all[:len(all)-1], nil},
		"within a long header":          {frame(65536)[:9], nil},
		"the application has closed it": {[]byte{0x88, 0}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{app: http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
				c, _, err := http.NewResponseController(rw).Hijack()
				if err != nil {
					return
				}
				defer c.Close()
				_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
				for rest := tc.sent; len(rest) > 0; { // split the writes, so that the proxy reads partial frame headers
					n := min(len(rest), 1+len(rest)/7)
					_, _ = c.Write(rest[:n])
					rest = rest[n:]
				}
				_, _ = io.Copy(io.Discard, c)
			})})

			cookie, sid := mesh.signInAs("okta/finance")
			r := mesh.request(http.MethodGet, "billing.example.com", "/ws", cookie)
			r.Header.Set("Connection", "Upgrade")
			r.Header.Set("Upgrade", "websocket")
			res, err := mesh.server.Client().Transport.RoundTrip(r)
			if err != nil || res.StatusCode != http.StatusSwitchingProtocols {
				t.Fatal(res, err)
			}
			defer res.Body.Close()

			if got := make([]byte, len(tc.sent)); len(got) > 0 {
				if _, err := io.ReadFull(res.Body, got); err != nil || !bytes.Equal(got, tc.sent) {
					t.Fatalf("the frames received differ from those that the application sent (read error: %v)", err)
				}
			}

			mesh.revoke(sid)
			if then, _ := io.ReadAll(res.Body); !bytes.Equal(then, tc.then) {
				t.Errorf("data after the revocation = %q, want %q", then, tc.then)
			}
		})
	}
}

// A client that does not read cannot receive a close frame, so the proxy must close the connection itself.
func TestRevocationClosesWebSocketOfStalledClient(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		c, err := websocket.Accept(rw, r, &websocket.AcceptOptions{InsecureSkipVerify: true})
		if err != nil {
			return
		}
		defer c.CloseNow()
		for c.Write(context.Background(), websocket.MessageBinary, make([]byte, 1<<20)) == nil {
		}
	})})

	cookie, sid := mesh.signInAs("okta/finance")
	mesh.webSocket(cookie)
	waittest.Eventually(mesh.t, "the WebSocket is open", func() bool { return mesh.live.Stats(nil).Streams == 1 })

	mesh.revoke(sid)
	waittest.Eventually(mesh.t, "the WebSocket is closed", func() bool { return mesh.live.Stats(nil).Streams == 0 })
}

func TestServerSentEventsStreamUntilRevocation(t *testing.T) {
	t.Parallel()
	for _, http2 := range []bool{false, true} {
		t.Run(fmt.Sprint("HTTP/2 ", http2), func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{http2: http2})
			cookie, sid := mesh.signInAs("okta/finance")
			r := mesh.request(http.MethodGet, "billing.example.com", "/sse?interval=10ms", cookie)
			r.Header.Set("Accept", "text/event-stream")
			res, err := mesh.server.Client().Transport.RoundTrip(r)
			if err != nil {
				t.Fatal(err)
			}
			defer res.Body.Close()

			lines := bufio.NewScanner(res.Body)
			for seen := 0; seen < 3 && lines.Scan(); {
				if strings.HasPrefix(lines.Text(), "data:") {
					seen++
				}
			}
			if s := mesh.live.Stats(nil); s.Streams != 1 {
				t.Errorf("live stats = %+v, want 1 open stream", s)
			}

			start := time.Now()
			mesh.revoke(sid)
			for lines.Scan() {
			}
			if lines.Err() == nil {
				t.Error("the revoked stream ended cleanly, want a read error")
			}
			if took := time.Since(start); took > cutWithin {
				t.Errorf("the stream was closed after %s, want at most %s", took, cutWithin)
			}

			if o := mesh.awaitRecords("outcome", 1)[0]; o.Status != 200 || !strings.Contains(o.Reason, "revoked") {
				t.Errorf("outcome record = %+v, want status 200 and a reason with \"revoked\"", o)
			}
		})
	}
}

func TestShortChunkedResponseIsSentWithoutFlush(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		c, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		defer c.Close()
		_, _ = io.WriteString(c, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n")
	})})

	r := mesh.request(http.MethodGet, "open.example.com", "/", nil)
	r.RequestURI, r.RemoteAddr = "/", "127.0.0.1:5"
	res := httptest.NewRecorder()
	mesh.proxy.ServeHTTP(res, r)

	if res.Body.String() != "hello" || res.Flushed {
		t.Errorf("status %d, body %q, flushed %v; want \"hello\" without a flush", res.Code, res.Body, res.Flushed)
	}
}

func TestUploadAndResponseAreStreamedInFullDuplex(t *testing.T) {
	t.Parallel()
	for _, http2 := range []bool{false, true} {
		t.Run(fmt.Sprint("HTTP/2 ", http2), func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{http2: http2})
			body := bytes.Repeat([]byte("iapmesh "), 1<<19) // 4 MiB
			r := mesh.request(http.MethodPost, "billing.example.com", "/upload?progress=1000000", mesh.ana())
			piece, feed := io.Pipe()
			r.Body, r.ContentLength = piece, -1

			go func() {
				for len(body) > 0 {
					n := min(len(body), 1<<18)
					if _, err := feed.Write(body[:n]); err != nil {
						return
					}
					body = body[n:]
				}
				feed.Close()
			}()
			sum := sha256.Sum256(body)

			res := mesh.do(r)
			if !strings.Contains(res.body, hex.EncodeToString(sum[:])) || strings.Count(res.body, "\n") < 4 {
				t.Errorf("status %d, body %s; want at least 4 lines of progress and the upload's SHA-256",
					res.StatusCode, res.body)
			}
			if o := mesh.awaitRecords("outcome", 1)[0]; o.BytesIn != 4<<20 || o.BytesOut != int64(len(res.body)) {
				t.Errorf("outcome record = %+v, want 4 MiB in and %d bytes out", o, len(res.body))
			}
		})
	}
}

// The client has stopped sending, so the read of its body would block forever unless the proxy interrupts
// it.
func TestRevocationAbortsStalledUpload(t *testing.T) {
	t.Parallel()
	for _, http2 := range []bool{false, true} {
		t.Run(fmt.Sprint("HTTP/2 ", http2), func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{http2: http2})
			cookie, sid := mesh.signInAs("okta/finance")
			r := mesh.request(http.MethodPost, "billing.example.com", "/upload", cookie)
			piece, feed := io.Pipe()
			defer feed.Close()
			r.Body, r.ContentLength = piece, -1

			answered := make(chan int, 1)
			go func() {
				res, err := mesh.server.Client().Transport.RoundTrip(r)
				if err != nil {
					answered <- 0
					return
				}
				res.Body.Close()
				answered <- res.StatusCode
			}()

			if _, err := feed.Write(make([]byte, 100)); err != nil {
				t.Fatal(err)
			}
			waittest.Eventually(mesh.t, "the upload is in progress", func() bool { return mesh.live.Stats(nil).Requests == 1 })

			mesh.revoke(sid)
			select {
			case status := <-answered:
				if status != http.StatusForbidden {
					t.Errorf("status of the revoked upload = %d, want 403", status)
				}
			case <-time.After(patience):
				t.Fatal("timed out waiting for the revocation to abort the upload")
			}
			waittest.Eventually(mesh.t, "no request is open", func() bool { return mesh.live.Stats(nil).Requests == 0 })
		})
	}
}

// Without this timeout, a few clients could occupy all connections of an application.
func TestStalledRequestBodyTimesOut(t *testing.T) {
	t.Parallel()
	for _, http2 := range []bool{false, true} {
		for _, size := range []int64{1000, -1} {
			t.Run(fmt.Sprint("HTTP/2 ", http2, ", length ", size), func(t *testing.T) {
				t.Parallel()
				mesh := newTestMesh(t, options{http2: http2,
					routes: strings.Replace(routesYAML, "name: open\n", "name: open\nbody_timeout: 20ms\n", 1)})

				r := mesh.request(http.MethodPost, "open.example.com", "/upload", nil)
				piece, feed := io.Pipe()
				defer feed.Close()
				r.Body, r.ContentLength = piece, size
				go func() { _, _ = feed.Write(make([]byte, 100)) }()

				if res := mesh.do(r); res.StatusCode != http.StatusRequestTimeout || res.code() != "slow_body" {
					t.Errorf("status %d, body %s; want 408 with the code slow_body", res.StatusCode, res.body)
				}
			})
		}
	}
}

func TestClientDisconnectCancelsUpstreamRequest(t *testing.T) {
	t.Parallel()
	began, left := make(chan struct{}), make(chan struct{})
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		close(began)
		<-r.Context().Done()
		close(left)
	})})

	ctx, cancel := context.WithCancel(t.Context())
	r := mesh.request(http.MethodGet, "billing.example.com", "/", mesh.ana()).WithContext(ctx)
	go func() {
		if res, err := mesh.server.Client().Transport.RoundTrip(r); err == nil {
			res.Body.Close()
		}
	}()

	<-began
	cancel()
	select {
	case <-left:
	case <-time.After(patience):
		t.Fatal("timed out waiting for the upstream request to be canceled")
	}

	if o := mesh.awaitRecords("outcome", 1)[0]; o.Status != 499 {
		t.Errorf("outcome record = %+v, want status 499", o)
	}
}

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
