package upstream_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// machine is an application whose sockets can drop all packets, as if it had lost power.
type machine struct {
	listener *net.TCPListener
	member   upstream.Member
	conns    sync.Map // the set of accepted connections

	slow     atomic.Int32  // requests for /slow that have arrived
	proceed  chan struct{} // closed to let those requests continue
	unwell   atomic.Bool   // health checks get no response
	shutDown func()
}

func startMachine(t *testing.T, protocol string) *machine {
	m := &machine{proceed: make(chan struct{})}
	m.shutDown = sync.OnceFunc(func() { close(m.proceed) })

	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/slow" {
			m.slow.Add(1)
		}
		if r.URL.Path == "/slow" || r.URL.Path == "/healthz" && m.unwell.Load() {
			<-m.proceed
		}
		io.Copy(io.Discard, r.Body)
		fmt.Fprint(w, "first")
	}))

	var listen net.ListenConfig
	listen.SetMultipathTCP(false) // such sockets accept no filter
	listen.KeepAlive = -1
	s.Listener.Close()
	s.Listener = must.Get(listen.Listen(t.Context(), "tcp", "127.0.0.1:0"))
	s.Config.ConnState = func(c net.Conn, _ http.ConnState) {
		if secure, ok := c.(interface{ NetConn() net.Conn }); ok {
			c = secure.NetConn()
		}
		m.conns.Store(c, nil)
	}

	m.listener = s.Listener.(*net.TCPListener)
	m.member = startWithProtocol(s, protocol)
	t.Cleanup(func() {
		m.shutDown()
		s.CloseClientConnections()
		s.Close()
	})
	return m
}

func dropPackets(socket syscall.Conn) {
	drop := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
	_ = must.Get(socket.SyscallConn()).Control(func(fd uintptr) { // the socket may be closed
		if err := unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &drop); err != nil {
			panic(err)
		}
	})
}

func (m *machine) ignoreNewConnections() { dropPackets(m.listener) }

func (m *machine) powerOff() {
	m.ignoreNewConnections()
	for c := range m.conns.Range {
		dropPackets(c.(syscall.Conn))
	}
}

// call sends a request to the first upstream of a group, and returns the response body.
func call(ctx context.Context, g *upstream.Group, method, path string, size int) (string, error) {
	var body io.Reader
	if size > 0 {
		body = strings.NewReader(strings.Repeat("x", size))
	}
	r := must.Get(http.NewRequestWithContext(ctx, method, "http://app"+path, body))
	r.GetBody = nil

	res, u, err := g.Do(r, g.Upstreams()[0])
	if err != nil {
		return "", err
	}
	defer u.Done()
	defer res.Body.Close()
	got, err := io.ReadAll(res.Body)
	return string(got), err
}

// runChecks runs the checks that a node runs, at a faster pace.
func runChecks(t *testing.T, pool *upstream.Pool, g *upstream.Group) {
	pool.Every = 200 * time.Millisecond
	startProber(t, upstream.Prober{Every: pool.Every, Passive: true}, 1, g)

	var running sync.WaitGroup
	running.Go(func() {
		for t.Context().Err() == nil {
			pool.Check(t.Context(), []*upstream.Group{g})
		}
	})
	t.Cleanup(running.Wait)
}

// The subtests mostly wait for TCP's timers, so they all run at once.
func TestRequestsDoNotWaitForADeadMachine(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	var subtests sync.WaitGroup
	defer subtests.Wait()

	for _, protocol := range []string{"http", "https", "h2", "h2c"} {
		for name, tc := range map[string]struct {
			method, path, health string
			size                 int
		}{
			"GET":              {http.MethodGet, "/", "", 0},
			"acknowledged GET": {http.MethodGet, "/slow", "/healthz", 0},
			"POST":             {http.MethodPost, "/", "", 10},
			"upload":           {http.MethodPost, "/slow", "/healthz", 10_000},
		} {
			subtests.Go(func() {
				t.Run(protocol+" "+name, func(t *testing.T) {
					m, pool := startMachine(t, protocol), newPool(t)
					m.member.Health, m.member.Connect = tc.health, 5*time.Second
					g := pool.Group("", []upstream.Member{m.member, member(serve(t, "second"), "")})
					must.Get(call(t.Context(), g, tc.method, "/", tc.size))
					if tc.path != "/slow" {
						m.powerOff()
					}

					// HTTP/2 pings would detect the failure after 45 seconds.
					ctx, cancel := context.WithTimeout(t.Context(), 40*time.Second)
					defer cancel()
					var got string
					var err error
					var request sync.WaitGroup
					request.Go(func() { got, err = call(ctx, g, tc.method, tc.path, tc.size) })
					if tc.path == "/slow" {
						waittest.Eventually(t, "the request has arrived", func() bool { return m.slow.Load() == 1 })
						m.powerOff()
					}
					runChecks(t, pool, g)
					request.Wait()

					if tc.method == http.MethodGet && got != "second " {
						t.Errorf("response = %q, error %v; want the second upstream's", got, err)
					}
					stopped := strings.Contains(fmt.Sprint(err), "stopped responding")
					if tc.method == http.MethodPost && (!stopped || upstream.Unreached(err)) {
						t.Errorf("response = %q, error %v; want the request to fail without a retry", got, err)
					}
				})
			})
		}
	}
}

func TestSlowRequestsSurviveOnARunningMachine(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	var subtests sync.WaitGroup
	defer subtests.Wait()

	for _, protocol := range []string{"http", "https", "h2"} {
		for name, degrade := range map[string]func(*machine){
			"its health check hangs":     func(*machine) {},
			"it ignores new connections": (*machine).ignoreNewConnections,
			"it refuses new connections": func(m *machine) { m.listener.Close() },
		} {
			subtests.Go(func() {
				t.Run(protocol+" "+name, func(t *testing.T) {
					m, pool := startMachine(t, protocol), newPool(t)
					m.member.Health = "/healthz"
					g := pool.Group("", []upstream.Member{m.member})

					// The application does not read the upload, which fills the TCP window.
					var get, upload error
					var requests sync.WaitGroup
					requests.Go(func() { _, get = call(t.Context(), g, http.MethodGet, "/slow", 0) })
					requests.Go(func() { _, upload = call(t.Context(), g, http.MethodPost, "/slow", 8<<20) })
					waittest.Eventually(t, "both requests have arrived", func() bool { return m.slow.Load() == 2 })

					m.unwell.Store(true)
					degrade(m)
					runChecks(t, pool, g)
					time.AfterFunc(13*time.Second, m.shutDown) // after the watchdog's verdict
					requests.Wait()

					if err := errors.Join(get, upload); err != nil || m.slow.Load() != 2 {
						t.Errorf("error = %v after %d requests, want both requests to be served once", err, m.slow.Load())
					}
				})
			})
		}
	}
}
