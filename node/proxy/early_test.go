package proxy_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// newEarlyMesh returns a mesh whose application responds before it reads the request body.
func newEarlyMesh(t *testing.T, bodyTimeout time.Duration) *testMesh {
	return newTestMesh(t, options{
		routes: fmt.Sprintf(`---
kind: Route
name: early
hosts: [early.example.com]
upstreams: [{url: http://APP}]
body_timeout: %s
allow: [{anyone: true}]
`, bodyTimeout),
		app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			c := http.NewResponseController(w)
			_ = c.EnableFullDuplex()
			w.Header().Set("Content-Length", "5")
			_, _ = io.WriteString(w, "early")
			_ = c.Flush()
			_, _ = io.Copy(io.Discard, r.Body)
		}),
	})
}

// If the unread rest of a body were parsed as a request, a client could smuggle that request past a proxy
// in front of the node.
func TestUnreadBodyIsNotParsedAsRequestAfterEarlyResponse(t *testing.T) {
	t.Parallel()
	// The body timeout is short enough to expire while net/http waits for the rest of a request that it has
	// already answered.
	mesh := newEarlyMesh(t, 50*time.Millisecond)
	c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	if _, err := io.WriteString(c, "POST / HTTP/1.1\r\nHost: early.example.com\r\nContent-Length: 10000\r\n\r\n"+
		"abc"); err != nil {
		t.Fatal(err)
	}

	answers := bufio.NewReader(c)
	first, err := http.ReadResponse(answers, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, first.Body); err != nil {
		t.Fatal(err)
	}

	waittest.Eventually(mesh.t, "the request has finished", func() bool { return mesh.live.Stats(nil).Requests == 0 })
	_, _ = io.WriteString(c, "GET /hidden HTTP/1.1\r\nHost: early.example.com\r\n\r\n")
	_ = c.SetReadDeadline(time.Now().Add(bodyIsLate)) // the node may instead keep waiting for the rest of the body
	if second, err := http.ReadResponse(answers, nil); err == nil {
		defer second.Body.Close()
		t.Errorf("the smuggled request got a response with status %d, want none", second.StatusCode)
	}
}

// bodyIsLate is longer than any body_timeout in these tests.
const bodyIsLate = 1500 * time.Millisecond

func TestStalledBodyAfterEarlyResponseClosesConnection(t *testing.T) {
	t.Parallel()
	mesh := newEarlyMesh(t, 500*time.Millisecond)
	c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	if _, err := io.WriteString(c, "POST / HTTP/1.1\r\nHost: early.example.com\r\nContent-Length: 10000\r\n\r\n"+
		"abc"); err != nil {
		t.Fatal(err)
	}

	answers := bufio.NewReader(c)
	answer, err := http.ReadResponse(answers, nil)
	if err != nil {
		t.Fatal(err)
	}
	if text, err := io.ReadAll(answer.Body); err != nil || string(text) != "early" || !answer.Close {
		t.Errorf("response = %s %q (read error %v) with Connection: close = %v, want the body \"early\" and Connection: close",
			answer.Status, text, err, answer.Close)
	}

	_ = c.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := answers.ReadByte(); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the connection is still open after a minute, want it closed")
	}
}

// In HTTP/2, using a ResponseWriter after its handler has returned would crash the whole process.
func TestBodyTimeoutSetsNoDeadlineAfterHandlerReturns(t *testing.T) {
	t.Parallel()
	mesh := newEarlyMesh(t, 500*time.Millisecond)
	r := mesh.request(http.MethodPost, "early.example.com", "/", nil)
	r.RequestURI, r.RemoteAddr, r.ContentLength, r.ProtoMajor = "/", "192.0.2.1:1", 10000, 2
	body := stuckBody(make(chan struct{}))
	defer close(body)
	r.Body = body
	w := &strictWriter{ResponseRecorder: httptest.NewRecorder(), late: make(chan struct{}, 1)}

	mesh.proxy.ServeHTTP(w, r)
	w.over.Store(true)
	if w.Body.String() != "early" {
		t.Fatalf("response = %d %s, want the body \"early\"", w.Code, w.Body)
	}

	select {
	case <-w.late:
		t.Error("SetReadDeadline was called after the handler returned, want no further calls")
	case <-time.After(bodyIsLate):
	}
}

// net/http treats a client that has half-closed its connection as gone. The proxy must then send no
// response at all, rather than a false one.
func TestHalfClosedClientConnectionIsClosedWithoutResponse(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
	})})
	c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	if _, err := io.WriteString(c, "DELETE /a HTTP/1.1\r\nHost: open.example.com\r\n\r\n"); err != nil {
		t.Fatal(err)
	}
	if err := c.(*net.TCPConn).CloseWrite(); err != nil {
		t.Fatal(err)
	}

	if answer, err := io.ReadAll(c); len(answer) > 0 || err != nil {
		t.Errorf("the client read %q with error %v, want the connection closed without a response", answer, err)
	}
}

// strictWriter signals on late if its read deadline is set after the handler has returned.
type strictWriter struct {
	*httptest.ResponseRecorder
	over atomic.Bool
	late chan struct{}
}

func (*strictWriter) EnableFullDuplex() error { return nil }

func (w *strictWriter) SetReadDeadline(time.Time) error {
	if w.over.Load() {
		w.late <- struct{}{}
	}
	return nil
}

// stuckBody is a request body that never delivers data. Close does not unblock a pending Read; only closing
// the channel does.
type stuckBody chan struct{}

func (b stuckBody) Read([]byte) (int, error) {
	<-b
	return 0, io.ErrUnexpectedEOF
}

func (stuckBody) Close() error { return nil }
