package proxy_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// stoppableProxy is a proxy that runs on a draining listener, as it does in a node.
type stoppableProxy struct {
	*drain.Listener
	stoppedAccepting chan struct{} // closed when the proxy stops accepting connections
	once             sync.Once
	stop             func(delay time.Duration) error
}

func (mesh *testMesh) startStoppable(t *testing.T) *stoppableProxy {
	t.Helper()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	s := &stoppableProxy{Listener: drain.NewListener(l), stoppedAccepting: make(chan struct{})}
	s.stop = mesh.serveOn(t, s)
	return s
}

func (s *stoppableProxy) StopAccepting() {
	s.Listener.StopAccepting()
	s.once.Do(func() { close(s.stoppedAccepting) })
}

func (s *stoppableProxy) Close() error {
	s.StopAccepting()
	return s.Listener.Close()
}

// beginStop starts to stop the proxy and returns once it refuses connections. The test's cleanup waits
// until the proxy has stopped.
func (s *stoppableProxy) beginStop(t *testing.T, delay time.Duration) {
	stopped := make(chan error, 1)
	go func() { stopped <- s.stop(delay) }()
	t.Cleanup(func() {
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	})
	<-s.stoppedAccepting
}

// singleConnClient is a client with one HTTP/1.1 connection. It never retries a request.
type singleConnClient struct {
	t *testing.T
	net.Conn
	responses *bufio.Reader
}

func (s *stoppableProxy) connect(t *testing.T) *singleConnClient {
	t.Helper()
	c, err := (&tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}}).DialContext(t.Context(), "tcp",
		s.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	context.AfterFunc(t.Context(), func() { c.Close() })
	return &singleConnClient{t, c, bufio.NewReader(c)}
}

func (c *singleConnClient) send(path string) {
	c.t.Helper()
	const request = "POST %s HTTP/1.1\r\nHost: open.example.com\r\nContent-Length: 8\r\n\r\nan order"
	if _, err := fmt.Fprintf(c, request, path); err != nil {
		c.t.Fatalf("send %s: %v", path, err)
	}
}

// head reads the status line and headers of the next response, which must be a 200.
func (c *singleConnClient) head() *http.Response {
	c.t.Helper()
	res, err := http.ReadResponse(c.responses, nil)
	if err != nil || res.StatusCode != http.StatusOK {
		c.t.Fatalf("read the response: got %v, error %v; want status 200", res, err)
	}
	return res
}

// finish reads the body of a response, and reports whether the connection may be reused.
func (c *singleConnClient) finish(res *http.Response) (reusable bool) {
	c.t.Helper()
	defer res.Body.Close()
	if _, err := io.Copy(io.Discard, res.Body); err != nil {
		c.t.Fatalf("read the response body: %v", err)
	}
	return !res.Close
}

func (c *singleConnClient) post() (reusable bool) {
	c.t.Helper()
	c.send("/")
	return c.finish(c.head())
}

// The stop delay is too short for any request, so a connection stays open only because its client may still
// use it.
func TestStoppingNodeAnswersNextRequestOnOpenConnection(t *testing.T) {
	t.Parallel()
	const delay = time.Nanosecond
	// start runs a proxy whose application blocks until release is called: before it responds at /slow, and
	// after it has sent the headers at /download.
	start := func(t *testing.T) (node *stoppableProxy, waits <-chan struct{}, release func()) {
		t.Parallel()
		waiting, released := make(chan struct{}), make(chan struct{})
		mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			if r.URL.Path == "/download" {
				_ = http.NewResponseController(w).Flush()
			}
			if r.URL.Path != "/" {
				close(waiting)
				select {
				case <-released:
				case <-t.Context().Done():
				}
			}
		})})
		return mesh.startStoppable(t), waiting, func() { close(released) }
	}

	t.Run("a new connection", func(t *testing.T) {
		node, _, _ := start(t)
		c := node.connect(t)
		node.beginStop(t, 0)
		c.post()
	})

	t.Run("between two requests", func(t *testing.T) {
		node, _, _ := start(t)
		c := node.connect(t)
		c.post()
		node.beginStop(t, delay)
		c.post()
	})

	t.Run("after an answer that had begun", func(t *testing.T) {
		node, _, release := start(t)
		c := node.connect(t)
		c.send("/download")
		download := c.head()
		node.beginStop(t, delay)
		release()
		if c.finish(download) {
			c.post()
		}
	})

	t.Run("a slow answer closes its connection", func(t *testing.T) {
		node, waits, release := start(t)
		slow, other := node.connect(t), node.connect(t)
		slow.send("/slow")
		<-waits
		node.beginStop(t, delay)
		for other.post() { // until the proxy's responses close their connections
		}
		release()
		if slow.finish(slow.head()) {
			t.Error("the slow response keeps its connection open, want Connection: close")
		}
	})
}

// Clients know two addresses, as if from DNS, and reuse their connections. They must not retry a POST that
// was in flight when its connection closed.
func TestNoRequestFailsWhileNodesRestart(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	var nodes [2]atomic.Pointer[stoppableProxy]
	for i := range nodes {
		nodes[i].Store(mesh.startStoppable(t))
	}

	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		for ctx.Err() == nil {
			for i := range nodes {
				node := nodes[i].Load()
				select {
				case <-node.stoppedAccepting: // another test may have its port by now
				default:
					if c, err := new(net.Dialer).DialContext(ctx, network, node.Addr().String()); err == nil {
						return c, nil
					}
				}
			}
		}
		return nil, ctx.Err()
	}

	var sent, failed atomic.Int64
	var restartsDone atomic.Bool
	var clients sync.WaitGroup
	for i := range 6 {
		transport := &http.Transport{DialContext: dial, ForceAttemptHTTP2: i%3 == 0,
			TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
		t.Cleanup(transport.CloseIdleConnections)
		clients.Go(func() {
			for !restartsDone.Load() {
				r := mesh.request(http.MethodPost, "open.example.com", "/", nil)
				r.URL.Scheme, r.ContentLength = "https", 8
				r.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(strings.NewReader("an order")), nil }
				r.Body, _ = r.GetBody()

				res, err := transport.RoundTrip(r)
				if err == nil {
					_, err = io.Copy(io.Discard, res.Body)
					res.Body.Close()
				}
				if err != nil || res.StatusCode != http.StatusOK {
					failed.Add(1)
					t.Errorf("POST during a restart: response %v, error %v; want status 200", res, err)
				}
				sent.Add(1)
			}
		})
	}

	for i := range 4 {
		enough := sent.Load() + 100
		waittest.Eventually(mesh.t, "100 more requests have been answered, or one has failed", func() bool { return sent.Load() > enough || failed.Load() > 0 })
		if err := nodes[i%2].Load().stop(time.Nanosecond); err != nil { // shorter than any request
			t.Error(err)
		}
		nodes[i%2].Store(mesh.startStoppable(t))
	}

	restartsDone.Store(true)
	clients.Wait()
	t.Logf("%d requests, %d failed", sent.Load(), failed.Load())
}
