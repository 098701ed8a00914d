package upstream_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/dns"
	"github.com/iapmesh/iapmesh/testkit/loopback"
)

// namedApp is an application that the pool reaches through a DNS name. It keeps listening regardless of
// what DNS answers.
type namedApp struct {
	t     *testing.T
	dns   *dns.Server
	pool  *upstream.Pool
	group *upstream.Group

	server *httptest.Server
	ip     string
	port   string

	seconds, requests atomic.Int64
}

// startNamedApp starts an application and a DNS server for it. The URL in c must have no port.
func startNamedApp(t *testing.T, c upstream.Config) *namedApp {
	app := &namedApp{t: t, ip: privateLoopback(), port: "0"}
	loopback.Require(t, app.ip)
	app.listen()

	app.dns, app.pool = startDNS(t)
	app.dns.Set(app.ip)
	app.pool.SetClock(func() time.Time { return time.Unix(app.seconds.Load(), 0) })
	c.URL += ":" + app.port
	c.Connect, c.Answer = patience, patience
	app.group = app.pool.Group("", []upstream.Member{{Config: c}})

	app.checkAfter(0, 0)
	app.wantReached("at first", true)
	return app
}

// privateLoopback returns a random loopback address, so that no other test takes the port of a stopped
// application.
func privateLoopback() string {
	return fmt.Sprintf("127.%d.%d.%d", 1+rand.N(254), rand.N(256), 1+rand.N(254))
}

// listen starts a server at the application's address.
func (app *namedApp) listen() {
	app.t.Helper()
	l, err := net.Listen("tcp", net.JoinHostPort(app.ip, app.port))
	if err != nil {
		app.t.Fatal(err)
	}
	_, app.port, _ = net.SplitHostPort(l.Addr().String())

	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		app.requests.Add(1)
		if r.URL.Path == "/failing" {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	s := &httptest.Server{Listener: l, Config: &http.Server{Handler: handler, Protocols: new(http.Protocols)}}
	s.Config.Protocols.SetHTTP1(true)
	s.Config.Protocols.SetUnencryptedHTTP2(true)
	s.Start()
	app.t.Cleanup(s.Close)
	app.server = s
}

func (app *namedApp) stop() { app.server.Close() }

// checkAfter runs a round of lookups and health checks after each of the intervals.
func (app *namedApp) checkAfter(seconds ...int64) {
	for _, interval := range seconds {
		app.seconds.Add(interval)
		app.pool.Check(app.t.Context(), []*upstream.Group{app.group})
	}
}

func (app *namedApp) reach(ctx context.Context, u *upstream.Upstream) error {
	if strings.HasPrefix(u.Name, "tcp:") {
		c, _, err := app.group.Dial(ctx, u)
		if err == nil {
			c.Close()
		}
		return err
	}

	r, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://app/", nil)
	res, _, err := app.group.Do(r, u)
	if err == nil {
		res.Body.Close()
	}
	return err
}

func (app *namedApp) wantReached(when string, want bool) {
	app.t.Helper()
	if err := app.reach(app.t.Context(), app.group.Pick()); (err == nil) != want {
		app.t.Fatalf("%s: want the application reachable = %t, got error %v", when, want, err)
	}
}

func TestCachedAddressesAreDroppedWhenDNSNameNoLongerExists(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]upstream.Config{
		"HTTP/1.1":             {URL: "http://app.test."},
		"HTTP/2":               {URL: "h2c://app.test."},
		"TCP":                  {URL: "tcp://app.test.", Health: upstream.HealthTCP},
		"health check":         {URL: "http://app.test.", Health: "/healthz"},
		"failing health check": {URL: "http://app.test.", Health: "/failing"},
		"scaled to zero":       {URL: "http://app.test.", Passive: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			app := startNamedApp(t, c)
			u, pickedEarlier := app.group.Upstreams()[0], app.group.Pick()

			app.dns.Set()
			app.checkAfter(0, 29)
			app.wantReached("after 29 s", true)

			before := app.requests.Load()
			app.checkAfter(1, 5)
			if err := u.Failure().Err; strings.Contains(fmt.Sprint(err), "no such host") == c.Passive {
				t.Errorf("failure reported before any request failed = %v, want \"no such host\" unless the upstream is passive",
					err)
			}
			app.wantReached("after 30 s", false)
			if err := app.reach(t.Context(), pickedEarlier); !upstream.Unreached(err) {
				t.Errorf("request that had already picked the address: got error %v, want an Unreached error", err)
			}

			app.dns.Fail()
			app.checkAfter(5)
			app.wantReached("during a later resolver outage", false)
			if got := app.requests.Load() - before; got != 0 {
				t.Errorf("requests to the dropped address = %d, want 0", got)
			}

			app.dns.Set(app.ip)
			app.wantReached("when the name is back", true)
			if err := u.Failure().Err; err != nil {
				t.Errorf("failure after the name resolved again = %v, want none", err)
			}
		})
	}
}

func TestAddressesAreKeptUnlessDNSNameStaysMissing(t *testing.T) {
	t.Parallel()
	for name, interrupt := range map[string]func(*namedApp){
		"resolver outage": func(app *namedApp) { app.dns.Fail() },
		"name is back":    func(app *namedApp) { app.dns.Set(app.ip) },
	} {
		app := startNamedApp(t, upstream.Config{URL: "http://app.test."})
		app.dns.Set()
		app.checkAfter(0, 20)

		interrupt(app)
		app.checkAfter(5, 3600)
		app.wantReached(name, true)

		app.dns.Set()
		app.checkAfter(0, 20)
		app.wantReached(name+", then missing for 20 s", true)
	}
}
