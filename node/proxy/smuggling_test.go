package proxy_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// Headers that a client may not set must be removed from trailers too, because application servers merge
// trailers into the headers.
func TestClientIdentityTrailersAreRemoved(t *testing.T) {
	t.Parallel()
	for _, h2 := range []bool{false, true} {
		t.Run(fmt.Sprintf("http2=%v", h2), func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{http2: h2, app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				_, _ = io.Copy(io.Discard, r.Body)
				for name, values := range r.Trailer {
					fmt.Fprintln(w, name, values)
				}
				fmt.Fprintln(w, r.Header["Trailer"])
			})})

			r := mesh.request(http.MethodPost, "billing.example.com", "/", mesh.ana())
			r.Body, r.ContentLength = io.NopCloser(strings.NewReader("a")), -1
			r.Trailer = http.Header{
				"X-Iapmesh-Jwt-Assertion": {"evil"}, "X_forwarded_user": {"evil"}, "X-Acme-Subject": {"evil"},
				"Remote-User": {"evil"}, "X-Sum": {"kept"},
				"Cookie": {"__Host-iapmesh_session=evil"},
			}

			if body := mesh.do(r).body; strings.Contains(body, "evil") || !strings.Contains(body, "X-Sum [kept]") {
				t.Errorf("trailers at the application = %s, want X-Sum kept and the forged values removed", body)
			}
		})
	}
}

// HTTP/2 has no request line, but the application may get one over HTTP/1.1, where a space would end the
// URL.
func TestSpaceInQueryIsRejected(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{http2: true})
	r := mesh.request(http.MethodGet, "open.example.com", "/", nil)
	r.URL.RawQuery = "a HTTP/1.0"
	if res := mesh.do(r); res.StatusCode != http.StatusBadRequest {
		t.Errorf("query with a space: status %d (body %s), want 400", res.StatusCode, res.body)
	}
}

// After an upgrade to h2c, one authorized request would let the client send the application any number of
// further requests without an access decision.
func TestOnlyWebSocketUpgradesAreForwarded(t *testing.T) {
	t.Parallel()
	for _, to := range []string{"h2c", "TLS/1.0", "websocket, h2c", "h2c,websocket", "WebSocket2"} {
		t.Run(to, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Header.Get("Upgrade") == "" {
					fmt.Fprintln(w, r.Header)
					return
				}
				w.Header().Set("Connection", "Upgrade")
				w.Header().Set("Upgrade", r.Header.Get("Upgrade"))
				w.WriteHeader(http.StatusSwitchingProtocols)
			})})

			status, body := mesh.sendRaw("GET / HTTP/1.1\r\nHost: open.example.com\r\nConnection: Upgrade\r\nUpgrade: " +
				to + "\r\nHTTP2-Settings: AAMAAABkAARAAAAAAAIAAAAA\r\n\r\n")
			if status != http.StatusOK || strings.Contains(body, "Http2-Settings") {
				t.Errorf("status %d, headers at the application %s; want 200 without an upgrade or HTTP2-Settings", status, body)
			}
		})
	}
}

// An interim (1xx) response also comes from the application, so it must not set the mesh's headers or
// cookies.
func TestMeshHeadersAreRemovedFromInterimResponses(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		h := w.Header()
		h.Set("Link", "</a.css>; rel=preload")
		h.Set("X-Iapmesh-Response", "denied")
		h.Set("Set-Cookie", "__Host-iapmesh_session=evil; Path=/; Secure")
		w.WriteHeader(http.StatusEarlyHints)
		for _, name := range []string{"X-Iapmesh-Response", "Set-Cookie"} {
			h.Del(name)
		}
	})})

	c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := io.WriteString(c,
		"GET / HTTP/1.1\r\nHost: open.example.com\r\nConnection: close\r\n\r\n"); err != nil {
		t.Fatal(err)
	}

	res, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	if dump, _ := httputil.DumpResponse(res, false); res.StatusCode != http.StatusEarlyHints ||
		res.Header.Get("Link") == "" ||
		res.Header.Get("X-Iapmesh-Response") != "" || res.Header.Get("Set-Cookie") != "" {
		t.Errorf("interim response = %s, want 103 with Link and without X-Iapmesh-Response or Set-Cookie", dump)
	}
}

// A malformed request body is the client's error, not the application's.
func TestMalformedChunkedBodyIsBadRequest(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := io.Copy(io.Discard, r.Body); err != nil {
			panic(http.ErrAbortHandler)
		}
	})})

	for name, rest := range map[string]string{
		"chunk extension": "1;a=\nb\r\nx\r\n0\r\n\r\n",
		"no size":         "x\r\n\r\n",
	} {
		status, body := mesh.sendRaw("POST / HTTP/1.1\r\nHost: open.example.com\r\nTransfer-Encoding: chunked\r\n\r\n" +
			rest)
		if status != http.StatusBadRequest {
			t.Errorf("%s: status %d (body %s), want 400", name, status, body)
		}
	}
}

// The unread rest of a request body must not be parsed as a request. Behind a proxy that shares
// connections, it would be taken for another user's request.
func TestUnreadBodyIsNotParsedAsRequest(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		host string
		want int
	}{
		"the session ends":        {"billing.example.com", http.StatusForbidden},
		"the application is down": {"down.example.com", http.StatusBadGateway},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: routesYAML +
				"---\nkind: Route\nname: down\nhosts: [down.example.com]\nupstreams: [{url: " +
				"'http://127.0.0.1:1'}]\nallow: [{anyone: true}]\n"})
			cookie, sid := mesh.signInAs("okta/finance")

			c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			if _, err := io.WriteString(c, "POST /upload HTTP/1.1\r\nHost: "+tc.host+
				"\r\nContent-Length: 1000\r\nCookie: "+cookie.String()+"\r\n\r\nabc"); err != nil {
				t.Fatal(err)
			}

			if tc.want == http.StatusForbidden {
				waittest.Eventually(mesh.t, "the upload is in progress", func() bool { return mesh.live.Stats(nil).Requests == 1 })
				mesh.revoke(sid)
			}

			answers := bufio.NewReader(c)
			first, err := http.ReadResponse(answers, nil)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := io.Copy(io.Discard, first.Body); err != nil || first.StatusCode != tc.want {
				t.Fatalf("first response: status %d, error %v; want %d", first.StatusCode, err, tc.want)
			}

			// The write may fail, because the proxy may have closed the connection already.
			_, _ = io.WriteString(c, "GET / HTTP/1.1\r\nHost: open.example.com\r\n\r\n")
			if second, err := http.ReadResponse(answers, nil); err == nil {
				defer second.Body.Close()
				t.Errorf("the rest of the body was answered as a request with status %d, want the connection closed",
					second.StatusCode)
			}
		})
	}
}

// If the length of a request is ambiguous, a proxy in front of the node may treat bytes as body that the
// node would parse as another user's request.
func TestAmbiguousRequestLengthClosesConnection(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusEarlyHints) // the interim response must not replace the headers of the final response
	})})
	address, _ := mesh.serve(t)

	const both = "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
	for name, tc := range map[string]struct {
		request    string
		want       int
		keepsAlive bool
	}{
		"a clear length":           {"POST / HTTP/1.1\r\nHost: open.example.com\r\nContent-Length: 5\r\n\r\n0\r\n\r\n", 200, true},
		"both":                     {"POST / HTTP/1.1\r\nHost: open.example.com\r\n" + both, 200, false},
		"both, refused":            {"POST / HTTP/1.1\r\nHost: billing.example.com\r\n" + both, 401, false},
		"both, for no application": {"OPTIONS * HTTP/1.1\r\nHost: open.example.com\r\n" + both, 200, false},
		"chunks in HTTP/1.0": {"POST / HTTP/1.0\r\nHost: open.example.com\r\nConnection: keep-alive\r\n" +
			"Transfer-Encoding: chunked\r\n\r\n", 200, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, err := (&tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}}).DialContext(t.Context(), "tcp", address)
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			if _, err := io.WriteString(c, tc.request+"GET / HTTP/1.1\r\nHost: open.example.com\r\n\r\n"); err != nil {
				t.Fatal(err)
			}

			answers := bufio.NewReader(c)
			next := func() (int, error) {
				for {
					res, err := http.ReadResponse(answers, nil)
					if err != nil {
						return 0, err
					}
					if _, err := io.Copy(io.Discard, res.Body); err != nil || res.StatusCode >= http.StatusOK {
						return res.StatusCode, err
					}
				}
			}

			if status, err := next(); err != nil || status != tc.want {
				t.Errorf("first response: status %d, error %v; want %d", status, err, tc.want)
			}
			if status, err := next(); (err == nil) != tc.keepsAlive {
				t.Errorf("pipelined request: status %d, error %v; want it answered: %v", status, err, tc.keepsAlive)
			}
		})
	}
}
