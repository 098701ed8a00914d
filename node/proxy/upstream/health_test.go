package upstream_test

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// wiki is the only route. It forwards the requests of checks unchanged.
type wiki struct{ health *healthcheck.Route }

func newWiki() wiki {
	return wiki{&healthcheck.Route{DefaultHost: "wiki.example.com", Path: "/", Forwarder: wiki{},
		States: new(healthcheck.States)}}
}

func (w wiki) HTTPHealth(string) *healthcheck.Route { return w.health }

func (wiki) Rewrite(string, http.Header)    {}
func (wiki) IsInternal(string, string) bool { return false }
func (wiki) Port() string                   { return "" }

func (wiki) Request(ctx context.Context, method string, u *url.URL, h http.Header) *http.Request {
	return (&http.Request{Method: method, URL: &url.URL{Path: u.Path}, Host: u.Host, Header: h}).WithContext(ctx)
}

// statusApp is an application that responds to users with one status, and to the node's checks with
// another. Status 0 aborts the connection.
type statusApp struct{ users, head, asked atomic.Int64 }

func (s *statusApp) start(t *testing.T, users, head int) *upstream.Group {
	s.users.Store(int64(users))
	s.head.Store(int64(head))
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		status := &s.users
		if strings.HasPrefix(r.UserAgent(), "iapmesh") {
			status = &s.head
			s.asked.Add(1)
		}
		if status.Load() == 0 {
			panic(http.ErrAbortHandler)
		}
		w.WriteHeader(int(status.Load()))
	}))
	t.Cleanup(server.Close)
	return newPool(t).Group("", []upstream.Member{member(server.URL, "")})
}

func sendUserRequest(t *testing.T, g *upstream.Group) {
	t.Helper()
	_, _, _ = send(t, g, http.MethodPost, "once")
}

func awaitHTTPFailure(t *testing.T, u *upstream.Upstream, want string) {
	t.Helper()
	waittest.Eventually(t, "the HTTP failure "+want, func() bool {
		err := u.HTTPFailure().Err
		return err == nil && want == "" || err != nil && want != "" && strings.Contains(err.Error(), want)
	})
}

func TestUpstreamReturning5xxCausesWarningButIsNotEjected(t *testing.T) {
	t.Parallel()
	for head, want := range map[int]string{502: "502 Bad Gateway", 503: "503", 504: "504", 0: "EOF"} {
		var app statusApp
		g := app.start(t, http.StatusServiceUnavailable, head)
		u := g.Upstreams()[0]

		sendUserRequest(t, g)
		if f := u.HTTPFailure(); f.Err != nil {
			t.Errorf("HTTP failure after one failed user request = %v, want none until a check confirms it", f.Err)
		}

		startProber(t, fastProber, 1, g)
		awaitHTTPFailure(t, u, want)
		if !u.Healthy() {
			t.Errorf("check status %d: Healthy = false, want true", head)
		}

		app.head.Store(http.StatusNotFound)
		awaitHTTPFailure(t, u, "")
	}
}

func TestCanceledRequestTriggersHealthCheck(t *testing.T) {
	t.Parallel()
	user, giveUp := context.WithCancel(t.Context())
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasPrefix(r.UserAgent(), "iapmesh") {
			giveUp()
			<-r.Context().Done()
		}
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	t.Cleanup(s.Close)

	g := newPool(t).Group("", []upstream.Member{member(s.URL, "")})
	r, _ := http.NewRequestWithContext(user, http.MethodGet, "http://example.com/", nil)
	if res, _, err := g.Do(r, g.Pick()); err == nil {
		res.Body.Close()
		t.Fatal("the canceled request got a response, want an error")
	}

	startProber(t, fastProber, 1, g)
	awaitHTTPFailure(t, g.Upstreams()[0], "503")
}

func TestSuccessfulUserRequestClearsWarning(t *testing.T) {
	t.Parallel()
	var app statusApp
	g := app.start(t, http.StatusServiceUnavailable, http.StatusServiceUnavailable)
	u := g.Upstreams()[0]

	sendUserRequest(t, g)
	startProber(t, fastProber, 1, g)
	awaitHTTPFailure(t, u, "503")

	app.users.Store(http.StatusOK)
	sendUserRequest(t, g)
	if f := u.HTTPFailure(); f.Err != nil {
		t.Errorf("HTTP failure after a successful user request = %v, want none", f.Err)
	}
}

func TestFailedUserRequestTriggersOnlyOneHealthCheck(t *testing.T) {
	t.Parallel()
	for _, status := range []int{http.StatusServiceUnavailable, http.StatusBadRequest} {
		var app statusApp
		g := app.start(t, status, http.StatusOK)
		sendUserRequest(t, g)

		rounds := startProber(t, fastProber, 1, g)
		waittest.Eventually(t, "the node has sent its check", func() bool { return app.asked.Load() > 0 })
		waittest.Eventually(t, "ten probe rounds have passed without another check", func() bool {
			asked, later := app.asked.Load(), rounds.Load()+10
			waittest.Eventually(t, "ten more probe rounds have passed", func() bool { return rounds.Load() > later })
			return app.asked.Load() == asked
		})

		if f := g.Upstreams()[0].HTTPFailure(); f.Err != nil {
			t.Errorf("HTTP failure after a successful check = %v, want none", f.Err)
		}
	}
}

func TestErrorSuggestsHTTPForPortWithoutTLS(t *testing.T) {
	t.Parallel()
	s := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(s.Close)

	_, err := newPool(t).Try(t.Context(), member(strings.Replace(s.URL, "http", "https", 1), "").Config, "")
	if !errors.As(err, new(tls.RecordHeaderError)) || !strings.HasSuffix(err.Error(), "it may expect http:// instead") {
		t.Errorf("Try: got error %v, want a RecordHeaderError that suggests http://", err)
	}
}

func TestErrorReportsPortThatExpectsTLS(t *testing.T) {
	t.Parallel()
	s := httptest.NewUnstartedServer(http.NotFoundHandler())
	s.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo)
	s.StartTLS()
	t.Cleanup(s.Close)

	for _, scheme := range []string{"http", "h2c"} {
		pool, m := newPool(t), member(strings.Replace(s.URL, "https", scheme, 1), "")
		if _, err := pool.Try(t.Context(), m.Config, ""); !errors.Is(err, upstream.ErrExpectsTLS) {
			t.Errorf("Try with %s: got error %v, want ErrExpectsTLS", scheme, err)
		}

		g := pool.Group("", []upstream.Member{m})
		sendUserRequest(t, g)
		startProber(t, fastProber, 1, g)
		awaitHTTPFailure(t, g.Upstreams()[0], "expects TLS")
	}
}

func TestPassiveUpstreamThatStopsBeforeHealthCheckRaisesNoWarning(t *testing.T) {
	t.Parallel()
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Connection", "close")
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	m := member(s.URL, "")
	m.Passive = true
	g := newPool(t).Group("", []upstream.Member{m})
	u := g.Upstreams()[0]

	sendUserRequest(t, g)
	s.Close()
	rounds := startProber(t, fastProber, 1, g)
	waittest.Eventually(t, "50 probe rounds have passed", func() bool { return rounds.Load() > 50 })

	if f := u.HTTPFailure(); f.Err != nil {
		t.Errorf("HTTP failure of the stopped passive upstream = %v, want none", f.Err)
	}
}
