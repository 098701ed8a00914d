package upstream_test

import (
	"bufio"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// The application drops a request that arrives after its idle timeout, as if its close had crossed the
// request. Virtual time does not advance while real sockets are open, so all cases pause at once.
func TestRequestsAvoidConnectionsThatTheServerMayClose(t *testing.T) {
	tier.Long(t)
	overEachWire(t, func(t *testing.T, w wire) {
		const pause = 1100 * time.Millisecond
		var subtests sync.WaitGroup
		defer subtests.Wait()

		for name, tc := range map[string]struct {
			keepAlive, method, contentType string
			size                           int
			timeout                        time.Duration
			wantConnections                int32
		}{
			"announced":           {"timeout=1, max=100", http.MethodPost, "", 10, time.Second, 2},
			"announced, margin":   {"max=5,Timeout=2", http.MethodPost, "", 10, time.Second, 2},
			"announced, upload":   {"timeout=1", http.MethodPost, "", 10_000, time.Second, 2},
			"announced, long":     {"timeout=600", http.MethodPost, "", 10, patience, 1},
			"unannounced":         {"", http.MethodPost, "", 10, time.Second, 2},
			"unannounced, DELETE": {"", http.MethodDelete, "", 0, time.Second, 2},
			"unannounced, upload": {"", http.MethodPut, "", 10_000, time.Second, 2},
			"unannounced, GET":    {"", http.MethodGet, "", 0, patience, 1},
			"malformed":           {"timeout=-1", http.MethodPost, "", 10, time.Second, 2},
			"gRPC-Web":            {"", http.MethodPost, "application/grpc-web+proto", 10, time.Second, 2},
		} {
			subtests.Go(func() {
				t.Run(name, func(t *testing.T) {
					url, connections := w.accept(t, func(c net.Conn) { serveUntilIdle(w.secure(c), tc.keepAlive, tc.timeout) })
					pool := upstream.NewPool(slog.New(slog.DiscardHandler), nil, nil, newWiki())
					defer pool.Keep()
					g := pool.Group("", []upstream.Member{w.member(url)})

					for _, delay := range []time.Duration{0, pause} {
						<-time.After(delay)
						r := must.Get(http.NewRequestWithContext(t.Context(), tc.method, url, nil))
						r.Header.Set("Content-Type", tc.contentType)
						if tc.size > 0 {
							r.Body, r.ContentLength = io.NopCloser(strings.NewReader(strings.Repeat("x", tc.size))), int64(tc.size)
						}

						res, _, err := g.Do(r, g.Pick())
						if got := readOutcome(res, err); got.Body != "ok" {
							t.Fatalf("after a pause of %s: response %+v, error %v; want \"ok\"", delay, got, err)
						}
					}

					if got := connections.Load(); got != tc.wantConnections {
						t.Errorf("connections = %d, want %d", got, tc.wantConnections)
					}
				})
			})
		}
	})
}

func serveUntilIdle(c net.Conn, keepAlive string, timeout time.Duration) {
	defer c.Close()
	response := responseWith("ok")
	if keepAlive != "" {
		response = strings.Replace(response, "\r\n", "\r\nKeep-Alive: "+keepAlive+"\r\n", 1)
	}

	var idleSince time.Time
	for in := bufio.NewReader(c); ; {
		r, err := http.ReadRequest(in)
		if err != nil || !idleSince.IsZero() && time.Since(idleSince) > timeout {
			return
		}
		_, _ = io.Copy(io.Discard, r.Body)
		idleSince = time.Now()
		_, _ = io.WriteString(c, response)
	}
}
