package proxy_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// cutWithin is how soon a stream must be closed after it loses access. Closing takes milliseconds, so even
// a busy machine stays below this limit, but a stream that is closed only by a periodic check or a timeout
// can exceed it.
const cutWithin = 20 * time.Second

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
