package proxy_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// rawResponse returns an application that writes the given bytes, and closes the connection.
func rawResponse(text string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		c, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			panic(err)
		}
		defer c.Close()
		_, _ = io.WriteString(c, text)
	}
}

// nearAndFarMesh returns a mesh that serves its application as near.example.com, and from another region as
// far.example.com.
func nearAndFarMesh(t *testing.T, o options) *farMesh {
	o.routes = appRoute("near", "") + strings.Replace(appRoute("far", ""), "APP}", "APP, region: us-east}", 1)
	return newFarMesh(t, o, "us")
}

// overEachPath runs a test for HTTP/1.1 and HTTP/2 clients, of a local route and of one in another region.
func overEachPath(t *testing.T, name string, app http.Handler, test func(t *testing.T, mesh *testMesh, host string)) {
	for _, http2 := range []bool{false, true} {
		t.Run(fmt.Sprintf("%s, HTTP/2 %t", name, http2), func(t *testing.T) {
			t.Parallel()
			mesh := nearAndFarMesh(t, options{app: app, http2: http2})

			test(t, mesh.testMesh, "near.example.com")
			test(t, mesh.testMesh, "far.example.com")
		})
	}
}

func TestResponsesWithoutContentReachClientsDespiteALength(t *testing.T) {
	t.Parallel()
	const length = "Content-Length: 2\r\nConnection: close\r\n\r\n"
	for name, tc := range map[string]struct {
		method, response string
		status           int
		wantLength       string
	}{
		"204":     {http.MethodDelete, "HTTP/1.1 204 No Content\r\n" + length + "{}", http.StatusNoContent, ""},
		"304":     {http.MethodGet, "HTTP/1.1 304 Not Modified\r\n" + length, http.StatusNotModified, ""},
		"HEAD":    {http.MethodHead, "HTTP/1.1 200 OK\r\n" + length, http.StatusOK, "2"},
		"interim": {http.MethodGet, "HTTP/1.1 103 Early Hints\r\nContent-Length: 9\r\n\r\nHTTP/1.1 200 OK\r\n" + length + "{}", http.StatusOK, "2"},
	} {
		overEachPath(t, name, rawResponse(tc.response), func(t *testing.T, mesh *testMesh, host string) {
			res := mesh.do(mesh.request(tc.method, host, "/", nil))

			if got := res.Header.Get("Content-Length"); res.StatusCode != tc.status || got != tc.wantLength {
				t.Errorf("%s: status %d with length %q, want %d with %q", host, res.StatusCode, got, tc.status, tc.wantLength)
			}
		})
	}
}

// An HTTP/2 application sends such a response like a proxy of release 0.8 does.
func TestHTTP2ResponseWithoutContentMayHaveALength(t *testing.T) {
	t.Parallel()
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "2")
		w.WriteHeader(http.StatusNoContent)
	}))
	app.Config.Protocols = new(http.Protocols)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Start()
	defer app.Close()
	route := strings.Replace(appRoute("app", ""), "http://APP", "h2c://"+app.Listener.Addr().String(), 1)
	mesh := newTestMesh(t, options{routes: route, http2: true})

	if res := mesh.get("app.example.com", "/", nil); res.StatusCode != http.StatusNoContent {
		t.Errorf("status = %d, want 204", res.StatusCode)
	}
}

func TestResponseThatBreaksAtOnceKeepsItsStatus(t *testing.T) {
	t.Parallel()
	for name, rest := range map[string]string{
		"truncated chunk": "Transfer-Encoding: chunked\r\n\r\n9\r\nabc",
		"malformed chunk": "Transfer-Encoding: chunked\r\n\r\nx\r\n",
		"missing body":    "Content-Length: 9\r\n\r\n",
	} {
		overEachPath(t, name, rawResponse("HTTP/1.1 201 Created\r\n"+rest), func(t *testing.T, mesh *testMesh, host string) {
			res, err := mesh.server.Client().Transport.RoundTrip(mesh.request(http.MethodPost, host, "/", nil))
			if err != nil {
				t.Fatalf("%s: got error %v, want a status", host, err)
			}
			defer res.Body.Close()

			if _, err := io.ReadAll(res.Body); res.StatusCode != http.StatusCreated || err == nil {
				t.Errorf("%s: status %d and error %v, want 201 and an incomplete body", host, res.StatusCode, err)
			}
		})
	}
}

func TestEventStreamHeadersDoNotWaitForTheFirstEvent(t *testing.T) {
	t.Parallel()
	app := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	})

	overEachPath(t, "silent stream", app, func(t *testing.T, mesh *testMesh, host string) {
		res := must.Get(mesh.server.Client().Transport.RoundTrip(mesh.request(http.MethodGet, host, "/", nil)))
		defer res.Body.Close()

		if res.StatusCode != http.StatusOK {
			t.Errorf("%s: status = %d, want 200", host, res.StatusCode)
		}
	})
}
