package upstream_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// frugalHost is a proxy without memory for extra connections.
type frugalHost struct{}

func (frugalHost) Reserve(int64) func()                { return nil }
func (frugalHost) IsStream(context.Context) bool       { return false }
func (frugalHost) HasSideEffects(context.Context) bool { return false }
func (frugalHost) SmallMesh() bool                     { return false }

func (frugalHost) ResponseBuffer(context.Context) func(int64) bool {
	return func(int64) bool { return true }
}

// fleet simulates the proxies of other regions in a synctest bubble. A vanished proxy drops all packets.
type fleet struct {
	frugalHost
	t       *testing.T
	pool    *upstream.Pool
	arrived chan net.Conn
	closed  chan struct{}

	handshake        time.Duration
	slow             string       // the ID of a proxy whose handshake takes one more second
	served           atomic.Int64 // the number of requests served
	activeHandshakes atomic.Int64

	mu       sync.Mutex
	vanished map[string]bool
	dials    map[string]int
	conns    []net.Conn
}

func newFleet(t *testing.T) *fleet {
	f := &fleet{t: t, arrived: make(chan net.Conn), closed: make(chan struct{}),
		handshake: 100 * time.Millisecond, vanished: map[string]bool{}, dials: map[string]int{}}
	f.pool = upstream.NewPool(slog.New(slog.DiscardHandler), nil, f, newWiki())

	s := &http.Server{Protocols: new(http.Protocols),
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/.iapmesh/ping" {
				return
			}
			f.served.Add(1)
			body, _ := io.ReadAll(r.Body)
			_, _ = w.Write(body)
		})}
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = s.Serve(f) }()

	t.Cleanup(func() {
		advance(time.Minute) // let all connection attempts finish
		s.Close()
		f.mu.Lock()
		defer f.mu.Unlock()
		for _, c := range f.conns {
			c.Close()
		}
	})
	return f
}

func (f *fleet) Addr() net.Addr { return &net.TCPAddr{} }

func (f *fleet) Close() error {
	close(f.closed)
	return nil
}

func (f *fleet) Accept() (net.Conn, error) {
	select {
	case c := <-f.arrived:
		return c, nil
	case <-f.closed:
		return nil, net.ErrClosed
	}
}

func (f *fleet) Dial(ctx context.Context, id string) (net.Conn, error) {
	f.mu.Lock()
	f.dials[id]++
	f.mu.Unlock()

	if f.gone(id) {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	defer f.activeHandshakes.Add(-1)
	if f.activeHandshakes.Add(1) > 64 { // the mesh port has this limit per source address
		return nil, net.ErrClosed
	}

	takes := f.handshake
	if id == f.slow {
		takes += time.Second
	}
	if err := wait.Sleep(ctx, takes); err != nil {
		return nil, err
	}

	near, far := net.Pipe()
	f.mu.Lock()
	f.conns = append(f.conns, near)
	f.mu.Unlock()
	f.arrived <- far
	return droppingConn{near, func() bool { return f.gone(id) }}, nil
}

func (*fleet) Send(r *http.Request, over http.RoundTripper) (*http.Response, error) {
	return over.RoundTrip(r)
}

type droppingConn struct {
	net.Conn
	drops func() bool
}

func (c droppingConn) Write(p []byte) (int, error) {
	if c.drops() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func (f *fleet) gone(id string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.vanished[id]
}

func (f *fleet) setVanished(vanished bool, proxies ...upstream.Proxy) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range proxies {
		f.vanished[p.ID] = vanished
	}
}

// takeDials returns the number of dials to the given proxies since the last call, and resets all counts.
func (f *fleet) takeDials(proxies ...upstream.Proxy) (n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range proxies {
		n += f.dials[p.ID]
	}
	clear(f.dials)
	return n
}

func proxies(prefix string, n int, silent bool) (all []upstream.Proxy) {
	for i := range n {
		name := fmt.Sprint(prefix, i)
		all = append(all, upstream.Proxy{ID: name, Name: name, Silent: silent})
	}
	return all
}

func (f *fleet) region(name string, proxies ...upstream.Proxy) *upstream.Region {
	r := f.pool.NewRegion(name, 5*time.Second)
	r.Set(proxies)
	return r
}

func (f *fleet) route(name string, sticky bool, regions ...*upstream.Region) *upstream.Group {
	relay := upstream.Relay{Route: name, Sticky: sticky, Weights: map[*upstream.Region]int{},
		Selects: func(selector string) bool { return selector == "" || selector == name }}
	for _, r := range regions {
		relay.Weights[r] = 1
	}
	return f.pool.RelayedGroup("eu", nil, relay)
}

// requestKinds configures each kind of request that uses its own connections. None of them may be sent
// twice.
var requestKinds = map[string]func(*http.Request){
	"a short body": func(*http.Request) {},
	"an upload":    func(r *http.Request) { r.ContentLength = -1 },
	"a tunnel": func(r *http.Request) {
		r.Header.Set("Upgrade", "websocket")
		r.Close = true // as after the upgrade
	},
}

// post sends a request to first, and fails unless it is served exactly once.
func (f *fleet) post(g *upstream.Group, first *upstream.Upstream, kind string) (by string, took time.Duration) {
	f.t.Helper()
	r, _ := http.NewRequestWithContext(f.t.Context(), http.MethodPost, "/", strings.NewReader("order"))
	requestKinds[kind](r)

	began, before := time.Now(), f.served.Load()
	res, u, err := g.Do(r, first)
	if err != nil {
		f.t.Fatalf("request failed after %s: %v", time.Since(began), err)
	}
	defer u.Done()
	defer res.Body.Close()

	body, _ := io.ReadAll(res.Body)
	took = time.Since(began)
	synctest.Wait()
	if n := f.served.Load() - before; n != 1 || string(body) != "order" {
		f.t.Fatalf("the request was served %d times with the body %q, want once with \"order\"", n, body)
	}
	return strings.TrimPrefix(u.Name, upstream.NodeURL), took
}

// advance lets time pass in the bubble.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func inBubble(t *testing.T, name string, test func(t *testing.T, f *fleet)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) { test(t, newFleet(t)) })
	})
}

func TestRequestsAreNotDelayedByUnreachableProxies(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		vanished       int
		used           bool // the proxies served requests before; if false, this node starts after they have vanished
		silent, probes bool
		maxLatency     time.Duration
	}{
		"four, without hints or probes": {4, true, false, false, 600 * time.Millisecond},
		"a hundred, the same":           {100, true, false, false, 600 * time.Millisecond},
		"a hundred, at a new node":      {100, false, false, true, 600 * time.Millisecond},
		"a hundred that probes found":   {100, true, false, true, 100 * time.Millisecond},
		"a hundred that are silent":     {100, false, true, true, 100 * time.Millisecond},
	} {
		for kind := range requestKinds {
			inBubble(t, name+": "+kind, func(t *testing.T, f *fleet) {
				old := proxies("old", tc.vanished, tc.silent)
				g := f.route("app", false, f.region("us", append(old, proxies("live", 1, false)...)...))
				if tc.probes {
					startProber(t, upstream.Prober{}, 1, g)
				}
				if tc.used {
					for _, u := range slices.Backward(g.Upstreams()) { // use the live proxy first
						f.post(g, u, kind)
					}
				}

				f.setVanished(true, old...)
				if tc.used {
					advance(time.Minute)
				}

				for i := range 20 {
					if _, took := f.post(g, g.Pick(), kind); took > tc.maxLatency {
						t.Fatalf("request %d took %s, want at most %s", i, took, tc.maxLatency)
					}
					advance(7 * time.Second)
				}
				if n := f.takeDials(old...); tc.silent && n > 0 {
					t.Errorf("dials to silent proxies = %d, want 0", n)
				}
			})
		}
	}
}

func TestBurstOfRequestsToOneProxyIsServed(t *testing.T) {
	t.Parallel()
	for kind, prepare := range requestKinds {
		inBubble(t, kind, func(t *testing.T, f *fleet) {
			g := f.route("app", false, f.region("us", proxies("p", 1, false)...))

			var wg sync.WaitGroup
			for range 200 {
				wg.Go(func() {
					r, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, "/", strings.NewReader("order"))
					prepare(r)
					if res, u, err := g.Do(r, g.Pick()); err == nil {
						_, _ = io.Copy(io.Discard, res.Body)
						res.Body.Close()
						u.Done()
					}
				})
			}
			wg.Wait()

			if n := f.served.Load(); n != 200 {
				t.Errorf("requests served = %d, want 200", n)
			}
		})
	}
}

func TestFailedProxyIsSkippedUntilProbeSucceedsOrNoOtherWorks(t *testing.T) {
	t.Parallel()
	inBubble(t, "only a probe brings a failed one back", func(t *testing.T, f *fleet) {
		both := proxies("p", 2, false)
		g := f.route("app", false, f.region("us", both...))
		first := g.Upstreams()[0]
		f.setVanished(true, both[0])
		if by, took := f.post(g, first, "a short body"); by != "p1" || took != 350*time.Millisecond {
			t.Errorf("served by %s after %s, want p1 after 350ms", by, took)
		}

		f.setVanished(false, both[0])
		picked := func() bool {
			for range 200 {
				if g.Pick() == first || g.Find(t.Context(), g.ID(first)) == first {
					return true
				}
			}
			return false
		}
		for _, pause := range []time.Duration{0, time.Hour} {
			advance(pause)
			if picked() {
				t.Errorf("the failed proxy is picked after %s without a probe, want it ejected", pause)
			}
		}

		startProber(t, upstream.Prober{}, 1, g)
		advance(11 * time.Second)
		if !picked() {
			t.Error("the recovered proxy is not picked after a probe, want it picked")
		}
	})

	inBubble(t, "a failed one, if no other works", func(t *testing.T, f *fleet) {
		all := proxies("p", 50, false)
		g := f.route("app", false, f.region("us", all...))
		f.setVanished(true, all...)
		r, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil)
		if _, _, err := g.Do(r, g.Pick()); !upstream.NoNode(err) {
			t.Fatalf("Do with all proxies vanished: got error %v, want a NoNode error", err)
		}

		advance(10 * time.Second)
		f.setVanished(false, all[49])
		if by, took := f.post(g, g.Pick(), "a short body"); by != "p49" || took >= time.Second {
			t.Errorf("served by %s after %s, want p49 in less than 1s", by, took)
		}
	})

	inBubble(t, "a silent one, if the leader is cut off from its region", func(t *testing.T, f *fleet) {
		all := proxies("p", 50, true)
		g := f.route("app", true, f.region("us", all...))
		f.setVanished(true, all[1:]...)
		for _, most := range []time.Duration{600 * time.Millisecond, 0, 0} {
			if by, took := f.post(g, g.Find(t.Context(), "us "), "a short body"); by != "p0" || took > most {
				t.Errorf("served by %s after %s, want p0 within %s", by, took, most)
			}
			advance(time.Minute)
		}
	})

	for sticky, want := range map[bool]string{false: "ap0", true: "us0"} {
		inBubble(t, fmt.Sprint("a slow region, sticky: ", sticky), func(t *testing.T, f *fleet) {
			g := f.route("app", sticky, f.region("us", proxies("us", 1, false)...),
				f.region("ap", proxies("ap", 1, false)...))
			f.slow = "us0"
			if by, _ := f.post(g, g.Find(t.Context(), "us "), "a short body"); by != want {
				t.Errorf("served by %s, want %s", by, want)
			}
		})
	}

	inBubble(t, "a distant one is not late", func(t *testing.T, f *fleet) {
		all := proxies("p", 3, false)
		g := f.route("app", false, f.region("us", all...))
		f.handshake = 600 * time.Millisecond
		for range 2 {
			f.takeDials()
			f.post(g, g.Upstreams()[0], "a tunnel")
			advance(time.Minute)
		}
		if n := f.takeDials(all...); n != 1 {
			t.Errorf("dials for one tunnel = %d, want 1", n)
		}
	})
}

func TestRouteUpstreamsAreUpdatedWhenRegionsProxiesChange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t)
		us := f.region("us")
		app, wiki := f.route("app", false, us), f.route("wiki", false, us)
		expect := func(g *upstream.Group, want string) {
			t.Helper()
			var names []string
			for _, u := range g.Upstreams() {
				names = append(names, strings.TrimPrefix(u.Name, upstream.NodeURL))
			}
			if got := strings.Join(names, " "); got != want {
				t.Errorf("upstreams = %q, want %q", got, want)
			}
		}

		expect(app, "none")
		all := proxies("p", 3, false)
		all[2].Selector = "wiki"
		us.Set(all[:1])
		f.post(app, app.Pick(), "a short body")

		us.Set(all)
		expect(app, "p0 p1")
		expect(wiki, "p0 p1 p2")
		f.post(wiki, wiki.Upstreams()[0], "a short body")
		if n := f.takeDials(all...); n != 1 {
			t.Errorf("dials to the proxy that stayed in the region = %d, want 1", n)
		}

		var once []string
		for route, u := range upstream.Proxies([]*upstream.Group{app, nil, wiki}) {
			once = append(once, route+" "+u.Name)
		}
		if got := strings.Join(once, ", "); got != "app node://p0, app node://p1, wiki node://p2" {
			t.Errorf("Proxies = %s, want each proxy once: p0 and p1 for app, p2 for wiki", got)
		}

		us.Set(all[2:])
		expect(app, "none")
		expect(wiki, "p2")
	})
}

func TestIdleProbesRotateOverRegions(t *testing.T) {
	t.Parallel()
	inBubble(t, "one large and one small region", func(t *testing.T, f *fleet) {
		large, small := proxies("large", 100, false), proxies("small", 1, false)
		startProber(t, upstream.Prober{}, 1, f.route("app", false, f.region("us", large...), f.region("ap", small...)))

		const rounds = 16
		advance((rounds+1)*5*time.Second - 1)
		f.mu.Lock()
		toSmall := f.dials[small[0].ID]
		f.mu.Unlock()
		if toLarge := f.takeDials(large...); toLarge != 12 || toSmall != 4 {
			t.Errorf("%d probes of the large region and %d of the small one, want 12 and 4", toLarge, toSmall)
		}
	})
}
