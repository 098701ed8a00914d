package upstream_test

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/waittest"
	"github.com/iapmesh/iapmesh/node/upstream"
)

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

func awaitTrouble(t *testing.T, u *upstream.Upstream, want string) {
	t.Helper()
	waittest.Eventually(t, "the trouble "+want, func() bool {
		err := u.Trouble().Err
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
		if f := u.Trouble(); f.Err != nil {
			t.Errorf("Trouble after one failed user request = %v, want none until a check confirms it", f.Err)
		}

		startProber(t, fastProber, 1, g)
		awaitTrouble(t, u, want)
		if !u.Healthy() || u.Answering() {
			t.Errorf("check status %d: Healthy = %t, Answering = %t; want true and false", head, u.Healthy(), u.Answering())
		}

		app.head.Store(http.StatusNotFound)
		awaitTrouble(t, u, "")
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
	awaitTrouble(t, g.Upstreams()[0], "503")
}

func TestSuccessfulUserRequestClearsWarning(t *testing.T) {
	t.Parallel()
	var app statusApp
	g := app.start(t, http.StatusOK, http.StatusServiceUnavailable)
	u := g.Upstreams()[0]

	u.Doubt()
	startProber(t, fastProber, 1, g)
	awaitTrouble(t, u, "503")

	sendUserRequest(t, g)
	if f := u.Trouble(); f.Err != nil {
		t.Errorf("Trouble after a successful user request = %v, want none", f.Err)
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

		if f := g.Upstreams()[0].Trouble(); f.Err != nil {
			t.Errorf("Trouble after a successful check = %v, want none", f.Err)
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
		awaitTrouble(t, g.Upstreams()[0], "expects TLS")
	}
}

func TestPassiveUpstreamThatStopsBeforeHealthCheckRaisesNoWarning(t *testing.T) {
	t.Parallel()
	url, _ := closedPort(t)
	m := member(url, "")
	m.Passive = true
	g := newPool(t).Group("", []upstream.Member{m})
	u := g.Upstreams()[0]

	u.Doubt()
	rounds := startProber(t, fastProber, 1, g)
	waittest.Eventually(t, "50 probe rounds have passed", func() bool { return rounds.Load() > 50 })

	if f := u.Trouble(); f.Err != nil {
		t.Errorf("Trouble of the stopped passive upstream = %v, want none", f.Err)
	}
}
