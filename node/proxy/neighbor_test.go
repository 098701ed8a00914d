package proxy_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

var errBroken = fault.New(fault.Unavailable, "broken by the test")

// neighbor is a far proxy whose inputs a test can break.
type neighbor struct {
	gate.Spool
	shared *views
	mesh   assertion.Secrets
	proxy  *proxy.Proxy

	view atomic.Pointer[state.View] // replaces the mesh's view if set

	diskFails, diskFailsLate, stale, wrongClock, oldView, second, noSecrets, noKey atomic.Bool

	met       atomic.Int64 // relayed requests that have arrived
	decisions atomic.Int64 // decisions that it has recorded
}

func (n *neighbor) Load() *state.View {
	if v := n.view.Load(); v != nil {
		return v
	}
	return n.shared.Load()
}

func (n *neighbor) WaitRevision(context.Context, revision.Revision) (*state.View, error) {
	return nil, errBroken
}

func (n *neighbor) Healthy() error {
	if n.diskFails.Load() {
		return errBroken
	}
	return n.Spool.Healthy()
}

func (n *neighbor) Append(r *audit.Record) (spool.Ticket, error) {
	if n.diskFails.Load() || n.diskFailsLate.Load() {
		return spool.Ticket{}, errBroken
	}
	if r.Kind == audit.KindDecision {
		n.decisions.Add(1)
	}
	return n.Spool.Append(r)
}

func (n *neighbor) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	if user := keyring.IsUserSecret(name); user && n.noSecrets.Load() || !user && n.noKey.Load() {
		return nil, errBroken
	}
	return n.mesh.Open(s, group, name)
}

// regionMesh has proxies in us-east, and the routes orders (HTTP) and db (TCP) there.
type regionMesh struct {
	*farMesh
	us       []*neighbor
	dbPort   string
	received atomic.Int64 // requests that have reached orders
}

func newRegionMesh(t *testing.T, names ...string) *regionMesh {
	t.Helper()
	m, echo := &regionMesh{}, app.NewEcho(app.Config{})
	m.dbPort = listenTCP(t, func(c net.Conn) { _, _ = io.Copy(c, c) })
	m.farMesh = newFarMesh(t, options{
		routes: m.routes("okta/finance"),
		app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			m.received.Add(1)
			echo.ServeHTTP(w, r)
		}),
		far: func(c *proxy.Config) {
			n := &neighbor{Spool: c.Spool, shared: c.Views.(farViews).views, mesh: c.Secrets}
			m.us = append(m.us, n)
			c.Views, c.Spool, c.Secrets, c.Second = n, n, n, n.second.Load
			c.Verifier = session.NewVerifier(session.Config{})
			c.Issuer = assertion.NewIssuer(assertion.Config{Node: c.Node, Secrets: n})
			c.WrongClock = func() bool {
				n.met.Add(1)
				return n.wrongClock.Load()
			}
			c.Age = func() (time.Duration, bool) { return 0, !n.stale.Load() }
			c.OldView = func() error {
				if n.oldView.Load() {
					return errBroken
				}
				return nil
			}
		},
	}, names...)

	for i, n := range m.us {
		n.proxy = m.far[i]
	}
	m.storeSecrets("orders", map[string]string{keyring.GroupProxies: "secret"})
	return m
}

func (m *regionMesh) routes(group string) string {
	return fmt.Sprintf(`---
kind: Route
name: orders
hosts: [orders.example.com]
upstreams: [{url: http://APP, region: us-east}]
identity_providers: [okta]
allow: [{groups: [%s]}]
secret_headers: {X-Token: orders}
---
kind: Route
name: db
hosts: [db.example.com]
upstreams: [{url: "tcp://127.0.0.1:%s", region: us-east}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
`, group, m.dbPort)
}

// signal starts the stop delay of a proxy, which lasts until the test ends.
func (m *regionMesh) signal(n *neighbor) {
	l := httptest.NewUnstartedServer(nil).Listener
	m.run(func(ctx context.Context) error {
		n.proxy.Leave(ctx, l, time.Hour)
		return nil
	})
	waittest.Eventually(m.t, "the proxy is stopping", n.proxy.HasLeft)
}

// send sends a request with a body of the given size to orders.
func (m *regionMesh) send(method string, size int, cookie *http.Cookie) response {
	m.t.Helper()
	r := m.request(method, "orders.example.com", "/", cookie)
	if size > 0 {
		r.Body, r.ContentLength = io.NopCloser(strings.NewReader(strings.Repeat("x", size))), int64(size)
	}
	return m.do(r)
}

// sendUntilMet sends requests until one reaches n, and returns the response to that request.
func (m *regionMesh) sendUntilMet(n *neighbor, method string, size int, cookie *http.Cookie) (res response) {
	m.t.Helper()
	before := n.met.Load()
	waittest.Eventually(m.t, "a request reaches the proxy", func() bool {
		m.received.Store(0)
		res = m.send(method, size, cookie)
		return n.met.Load() > before
	})
	return res
}

// openAll sends a GET and a POST, and opens a WebSocket and a tunnel. All must succeed.
func (m *regionMesh) openAll() {
	m.t.Helper()
	m.send(http.MethodGet, 0, m.ana()).echo(m.t)
	if got := m.send(http.MethodPost, 12, m.ana()).echo(m.t).BodyBytes; got != 12 {
		m.t.Errorf("the application received a body of %d bytes, want 12", got)
	}
	m.openSocket("orders.example.com", "/ws")
	m.openSocket("db.example.com", "/.iapmesh/tcp/"+m.dbPort)
}

func (m *regionMesh) openSocket(host, path string) {
	m.t.Helper()
	ws, res, err := websocket.Dial(m.t.Context(), m.server.URL+path, &websocket.DialOptions{Host: host,
		HTTPHeader: http.Header{"Cookie": {m.ana().String()}}, HTTPClient: onlyHTTP1(m.server)})
	if err != nil {
		m.t.Fatalf("open %s%s: %v", host, path, err)
	}
	ws.CloseNow()
	if got := res.Header["X-Iapmesh-Relay"]; got != nil {
		m.t.Errorf("the user received X-Iapmesh-Relay: %q", got)
	}
}

func TestStoppingProxyGetsNothingNewWhileANeighborServes(t *testing.T) {
	t.Parallel()
	for name, send := range map[string]func(*regionMesh){
		"GET":       func(m *regionMesh) { m.send(http.MethodGet, 0, m.ana()).echo(m.t) },
		"POST":      func(m *regionMesh) { m.send(http.MethodPost, 12, m.ana()).echo(m.t) },
		"WebSocket": func(m *regionMesh) { m.openSocket("orders.example.com", "/ws") },
		"tunnel":    func(m *regionMesh) { m.openSocket("db.example.com", "/.iapmesh/tcp/"+m.dbPort) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newRegionMesh(t, "us-1", "us-2")
			stopping := m.us[0]
			m.signal(stopping)

			// On a busy machine, a request can return to the stopping proxy because the neighbor connects slowly.
			waittest.Eventually(m.t, "the stopping proxy declines a request, and decides none of the next ones", func() bool {
				met, decided := stopping.met.Load(), stopping.decisions.Load()
				send(m)
				if stopping.met.Load() == met {
					return false
				}
				m.openAll()
				return stopping.decisions.Load() == decided
			})

			if got := m.refused.list(); len(got) != 0 {
				t.Errorf("recorded refusals = %q, want none", got)
			}
		})
	}
}

func TestLastProxyThatCanServeDoesSoWhileItStops(t *testing.T) {
	t.Parallel()
	for name, breakNeighbor := range map[string]func(*regionMesh){
		"there is no neighbor":           nil,
		"the neighbor stops too":         func(m *regionMesh) { m.signal(m.us[1]) },
		"the neighbor is down":           func(m *regionMesh) { m.down.Store(new("us-2")) },
		"the neighbor's disk fails":      func(m *regionMesh) { m.us[1].diskFails.Store(true) },
		"the neighbor is stale":          func(m *regionMesh) { m.us[1].stale.Store(true) },
		"the neighbor has a wrong clock": func(m *regionMesh) { m.us[1].wrongClock.Store(true) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var m *regionMesh
			if breakNeighbor == nil {
				m = newRegionMesh(t, "us-1")
			} else {
				m = newRegionMesh(t, "us-1", "us-2")
				breakNeighbor(m)
			}
			m.signal(m.us[0])

			for range 3 {
				m.openAll()
			}

			if last := m.us[len(m.us)-1]; last.wrongClock.Load() && last.decisions.Load() > 0 {
				t.Error("the proxy with the wrong clock served a request, want the stopping proxy to serve all")
			}
		})
	}
}

// In a rolling restart, the sender still remembers the first proxy as down when the second one stops.
func TestStoppingProxyLeavesRequestsToANeighborThatHasJustReturned(t *testing.T) {
	t.Parallel()
	m := newRegionMesh(t, "us-1", "us-2")
	m.down.Store(new("us-1"))
	m.passed.Store(int64(time.Minute))
	waittest.Eventually(m.t, "the sender has found us-1 down", func() bool {
		m.send(http.MethodGet, 0, m.ana()).echo(t)
		return len(m.near.FailingUpstreams()) > 0
	})

	m.down.Store(nil)
	m.signal(m.us[1])
	m.send(http.MethodGet, 0, m.ana()).echo(t)

	waittest.Eventually(m.t, "us-1 serves", func() bool { // a busy machine may make the first dial late
		m.send(http.MethodGet, 0, m.ana()).echo(t)
		return m.us[0].decisions.Load() > 0
	})
}

// ownFaults break one proxy. The key is the code with which that proxy refuses, and a word to tell apart
// faults with the same code.
func ownFaults() map[string]func(*regionMesh, *neighbor) {
	problem := func(cause state.Cause) func(*regionMesh, *neighbor) {
		return func(m *regionMesh, n *neighbor) {
			v := *m.views.Load()
			v.Problem = &state.Problem{Cause: cause, Err: errBroken}
			n.view.Store(&v)
		}
	}
	return map[string]func(*regionMesh, *neighbor){
		"not_recorded spool": func(_ *regionMesh, n *neighbor) { n.diskFails.Store(true) },
		"not_recorded hung":  problem(state.CauseDisk),
		"not_understood":     problem(state.CauseFeature),
		"stale":              func(_ *regionMesh, n *neighbor) { n.stale.Store(true) },
		"not_ready":          func(_ *regionMesh, n *neighbor) { n.oldView.Store(true) },
		"second_process":     func(_ *regionMesh, n *neighbor) { n.second.Store(true) },
		"no_secret":          func(_ *regionMesh, n *neighbor) { n.noSecrets.Store(true) },
		"no_assertion":       func(_ *regionMesh, n *neighbor) { n.noKey.Store(true) },
		"unknown_key": func(m *regionMesh, n *neighbor) {
			c, v := m.records, *m.views.Load()
			c.SigningKeys, v.Revision.Index = nil, 1
			v.Keyring = keyring.NewSnapshot(v.Revision, c)
			n.view.Store(&v)
		},
		"unknown_host": func(m *regionMesh, n *neighbor) {
			n.view.Store(m.nextWith(routesYAML))
			m.publish(m.nextWith(m.routes("okta/finance")))
		},
	}
}

// nextWith returns the next view, with other routes. It does not publish the view.
func (m *regionMesh) nextWith(routes string) *state.View {
	text := strings.ReplaceAll(settingsYAML+routes, "http://APP", m.app.URL)
	v := m.next(func(*keyring.Contents) {})
	v.Config = must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(text))), []string{"eu-west"}))
	v.ConfigRevision = v.Revision
	return v
}

func TestProxysOwnRefusalSendsRequestToNeighbor(t *testing.T) {
	t.Parallel()
	faults := ownFaults()
	faults["wrong clock"] = func(_ *regionMesh, n *neighbor) { n.wrongClock.Store(true) }
	faults["quarantine"] = func(m *regionMesh, n *neighbor) {
		c, v := m.records, *m.views.Load()
		own := *c.Nodes["us-1"]
		own.State = keyring.NodeQuarantined
		c.Nodes = map[string]*keyring.Node{"us-1": &own, "eu": c.Nodes["eu"]}
		v.Keyring = keyring.NewSnapshot(v.Revision, c)
		n.view.Store(&v)
	}

	for name, breakIt := range faults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newRegionMesh(t, "us-1", "us-2")
			breakIt(m, m.us[0])

			res := m.sendUntilMet(m.us[0], http.MethodPost, 12, m.ana())

			if got := res.echo(t).BodyBytes; got != 12 || m.received.Load() != 1 {
				t.Errorf("the application received %d requests, the last with %d bytes, want one with 12",
					m.received.Load(), got)
			}
			if got := res.Header["X-Iapmesh-Relay"]; got != nil {
				t.Errorf("the user received X-Iapmesh-Relay: %q", got)
			}
			m.openAll()
		})
	}
}

func TestUserGetsTheRefusalIfNoNeighborServes(t *testing.T) {
	t.Parallel()
	for name, breakIt := range ownFaults() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newRegionMesh(t, "us-1", "us-2", "us-3")
			breakIt(m, m.us[0])
			breakIt(m, m.us[1])
			m.down.Store(new("us-3"))

			res := m.send(http.MethodPost, 12, m.ana())

			want, _, _ := strings.Cut(name, " ")
			if res.code() != want || !strings.Contains(res.body, want) || res.Header["X-Iapmesh-Relay"] != nil {
				t.Errorf("response = %d %v %s, want the refusal %q", res.StatusCode, res.Header, res.body, want)
			}
		})
	}
}

func TestRequestThatReachedTheApplicationIsRepeatedOnlyIfSafe(t *testing.T) {
	t.Parallel()
	for method, want := range map[string]struct{ status, received int }{
		http.MethodGet:    {http.StatusOK, 2},
		http.MethodPost:   {http.StatusServiceUnavailable, 1},
		http.MethodDelete: {http.StatusServiceUnavailable, 1},
	} {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			m := newRegionMesh(t, "us-1", "us-2")
			m.us[0].diskFailsLate.Store(true)

			res := m.sendUntilMet(m.us[0], method, 0, m.ana())

			if got := int(m.received.Load()); res.StatusCode != want.status || got != want.received {
				t.Errorf("status = %d after %d requests to the application, want %d after %d",
					res.StatusCode, got, want.status, want.received)
			}
		})
	}
}

func TestRefusalByANewerViewIsNeverRetried(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(m *regionMesh, sid string) *state.View{
		"policy":        func(m *regionMesh, _ string) *state.View { return m.nextWith(m.routes("okta/others")) },
		"deleted route": func(m *regionMesh, _ string) *state.View { return m.nextWith(routesYAML) },
		"revocation": func(m *regionMesh, sid string) *state.View {
			return m.next(func(c *keyring.Contents) {
				c.Revocations[keyring.RevokeSession][sid] = &keyring.Revocation{Kind: keyring.RevokeSession,
					Value: sid, Revision: m.at}
			})
		},
	} {
		for _, diskFails := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, disk fails: %t", name, diskFails), func(t *testing.T) {
				t.Parallel()
				m := newRegionMesh(t, "us-1", "us-2")
				cookie, sid := m.signInAs("okta/finance")
				m.us[0].view.Store(change(m, sid))
				m.us[0].diskFails.Store(diskFails)

				res := m.sendUntilMet(m.us[0], http.MethodGet, 0, cookie)

				if res.StatusCode == http.StatusOK || m.received.Load() != 0 {
					t.Errorf("status = %d after %d requests to the application, want a refusal and none",
						res.StatusCode, m.received.Load())
				}
			})
		}
	}
}

func TestOverloadDoesNotFailOver(t *testing.T) {
	t.Parallel()
	m := newRegionMesh(t, "us-1", "us-2")
	m.us[0].proxy.SetLimits(1, 1)

	if res := m.sendUntilMet(m.us[0], http.MethodGet, 0, m.ana()); res.code() != "overloaded" {
		t.Errorf("response = %d %s, want the refusal \"overloaded\"", res.StatusCode, res.body)
	}
}

// A body of more than 64 KiB is not buffered, so the first upload that meets the proxy cannot be repeated.
func TestUploadsAvoidAProxyAfterTheFirstMeetsIt(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		breakIt func(*regionMesh)
		first   int
	}{
		"stopping": {func(m *regionMesh) { m.signal(m.us[0]) }, http.StatusOK},
		"stale":    {func(m *regionMesh) { m.us[0].stale.Store(true) }, http.StatusServiceUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const size = 65 << 10
			m := newRegionMesh(t, "us-1", "us-2")
			tc.breakIt(m)

			if res := m.sendUntilMet(m.us[0], http.MethodPost, size, m.ana()); res.StatusCode != tc.first {
				t.Errorf("the first upload got %d %s, want %d", res.StatusCode, res.body, tc.first)
			}
			for range 10 {
				m.send(http.MethodPost, size, m.ana()).echo(t)
			}

			if got := m.us[0].met.Load(); got != 1 {
				t.Errorf("%d uploads met the proxy, want only the first", got)
			}
		})
	}
}

// Release 0.8 turns every response with X-Iapmesh-Relay into a failure, and never returns to that proxy.
func TestSenderOfPreviousReleaseGetsNoNewRefusals(t *testing.T) {
	t.Parallel()
	m := newRegionMesh(t, "us-1")
	m.signal(m.us[0])
	client := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return m.dial(ctx, "us-1")
	}}
	defer client.CloseIdleConnections()

	for _, want := range []int{http.StatusOK, http.StatusServiceUnavailable} {
		r := must.Get(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://orders.example.com/", nil))
		r.Header.Set("X-Iapmesh-Relay", strings.Repeat("0a", 16)+" 192.0.2.1:5")
		r.AddCookie(m.ana())
		res := must.Get(client.RoundTrip(r))
		res.Body.Close()

		if got := res.Header["X-Iapmesh-Relay"]; res.StatusCode != want || got != nil {
			t.Errorf("response = %d with X-Iapmesh-Relay %q, want %d without it", res.StatusCode, got, want)
		}
		m.us[0].stale.Store(true)
	}
}
