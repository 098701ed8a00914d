package upstream_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// agingApp is an application behind a pool whose connections are retired after a few milliseconds.
type agingApp struct {
	pool  *upstream.Pool
	group *upstream.Group

	opened, closed atomic.Int64 // connections
	requests       atomic.Int64
	lastUsed       atomic.Int64 // the number of the connection that carried the last request
	endStream      func()       // completes the response for /stream
}

func startAgingApp(t *testing.T, protocol string) *agingApp {
	type connNumber struct{}
	streaming, endStream := context.WithCancel(t.Context())
	app := &agingApp{pool: newPool(t), endStream: endStream}

	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		app.requests.Add(1)
		app.lastUsed.Store(r.Context().Value(connNumber{}).(int64))
		if r.URL.Path == "/stream" {
			http.NewResponseController(w).Flush()
			<-streaming.Done()
			fmt.Fprint(w, "complete")
		}
	}))
	s.Config.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
		return context.WithValue(ctx, connNumber{}, app.opened.Add(1))
	}
	s.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateClosed {
			app.closed.Add(1)
		}
	}
	t.Cleanup(s.Close)

	m := startWithProtocol(s, protocol)
	m.Health, app.pool.Every = "/healthz", time.Millisecond
	app.pool.SetMaxConnectionAge(10 * time.Millisecond)
	app.group = app.pool.Group("", []upstream.Member{m})
	return app
}

// startWithProtocol starts a server that speaks http, https, h2 or h2c.
func startWithProtocol(s *httptest.Server, protocol string) upstream.Member {
	m := member(protocol+"://"+s.Listener.Addr().String(), "")
	switch protocol {
	case "https", "h2":
		s.EnableHTTP2 = protocol == "h2"
		s.StartTLS()
		m.URL, m.CA = s.URL, caOf(s)
	case "h2c":
		s.Config.Protocols = new(http.Protocols)
		s.Config.Protocols.SetUnencryptedHTTP2(true)
		s.Start()
	default:
		s.Start()
	}
	return m
}

// post sends a request that neither the group nor net/http may retry.
func (app *agingApp) post(ctx context.Context, path, contentType string, size int) (*http.Response, error) {
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://app"+path, strings.NewReader(strings.Repeat("x", size)))
	r.GetBody = nil
	r.Header.Set("Content-Type", contentType)
	res, _, err := app.group.Do(r, app.group.Pick())
	return res, err
}

func TestBusyConnectionsAreRetiredWithoutFailingRequests(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		protocol, contentType string
		size                  int
	}{
		"HTTP/1.1":        {"http", "text/plain", 1},
		"HTTP/1.1 upload": {"http", "text/plain", 8 << 10},
		"TLS":             {"https", "text/plain", 1},
		"HTTP/2":          {"h2", "text/plain", 1},
		"h2c":             {"h2c", "text/plain", 1},
		"gRPC":            {"h2c", "application/grpc", 5},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			app := startAgingApp(t, tc.protocol)
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			stream, err := app.post(ctx, "/stream", tc.contentType, tc.size)
			if err != nil {
				t.Fatal(err)
			}

			var clients sync.WaitGroup
			var sent atomic.Int64
			for range 3 {
				clients.Go(func() {
					for app.lastUsed.Load() < 20 || app.closed.Load() < 5 {
						sent.Add(1)
						res, err := app.post(ctx, "/", tc.contentType, tc.size)
						if err != nil {
							t.Errorf("request failed after %d connections: %v", app.opened.Load(), err)
							return
						}
						res.Body.Close()
					}
				})
			}
			clients.Wait()

			app.endStream()
			if body, err := io.ReadAll(stream.Body); string(body) != "complete" || err != nil {
				t.Errorf("the stream on the first connection ended with %q, error %v; want \"complete\"", body, err)
			}
			if got, want := app.requests.Load(), sent.Load()+1; got != want {
				t.Errorf("the application got %d requests, want %d", got, want)
			}
		})
	}
}

func TestHealthChecksMoveToNewConnections(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{"http", "https", "h2", "h2c"} {
		app := startAgingApp(t, protocol)
		waittest.NoError(t, protocol+" health checks use at least the third connection", func() error {
			app.pool.Check(t.Context(), []*upstream.Group{app.group})
			if n := app.lastUsed.Load(); n < 3 {
				return fmt.Errorf("they still use connection %d", n)
			}
			return nil
		})
	}
}
