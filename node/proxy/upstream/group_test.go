package upstream_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// patience is the timeout for events that must happen.
const patience = 2 * time.Minute

func newPool(t *testing.T) *upstream.Pool {
	t.Helper()
	p := upstream.NewPool(slog.New(slog.DiscardHandler), nil, nil, newWiki())
	p.SetBriefIdle(patience)
	t.Cleanup(func() { p.Keep() })
	return p
}

func member(url, region string) upstream.Member {
	return upstream.Member{Region: region, Config: upstream.Config{URL: url, Connect: patience, Answer: patience}}
}

// serve starts an application that responds with its name and the request's body.
func serve(t *testing.T, name string) string {
	t.Helper()
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		fmt.Fprintf(w, "%s %s", name, body)
	}))
	t.Cleanup(s.Close)
	return s.URL
}

// closedPort returns the URL of a port that refuses connections until open is called.
func closedPort(t *testing.T) (url string, open func() net.Listener) {
	t.Helper()
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { syscall.Close(fd) })

	if err := syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}); err != nil {
		t.Fatal(err)
	}
	at, err := syscall.Getsockname(fd)
	if err != nil {
		t.Fatal(err)
	}

	return fmt.Sprintf("http://127.0.0.1:%d", at.(*syscall.SockaddrInet4).Port), func() net.Listener {
		if err := syscall.Listen(fd, 100); err != nil {
			t.Fatal(err)
		}

		copied, err := syscall.Dup(fd)
		if err != nil {
			t.Fatal(err)
		}

		f := os.NewFile(uintptr(copied), "listener")
		defer f.Close()
		l, err := net.FileListener(f)
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
}

// send sends a request to the upstream that the group picks, and returns the response body.
func send(t *testing.T, g *upstream.Group, method, body string) (string, *upstream.Upstream, error) {
	t.Helper()
	var reader io.Reader
	if body != "" {
		reader = strings.NewReader(body)
	}

	r, err := http.NewRequestWithContext(t.Context(), method, "http://example.com/", reader)
	if err != nil {
		t.Fatal(err)
	}
	r.GetBody = nil // a client's body can be read only once

	res, u, err := g.Do(r, g.Pick())
	if err != nil {
		return "", u, err
	}
	defer u.Done()
	defer res.Body.Close()
	got, err := io.ReadAll(res.Body)
	return string(got), u, err
}

func TestRequestsFailOverToReachableUpstreamByRegion(t *testing.T) {
	t.Parallel()
	type members []upstream.Member
	a, b := serve(t, "a"), serve(t, "b")
	dead, _ := closedPort(t)

	for name, tc := range map[string]struct {
		members
		want string // the name of the application that must respond
	}{
		"one of two is down":                 {members{member(dead, ""), member(a, "")}, "a"},
		"the own region first":               {members{member(b, "us"), member(b, ""), member(a, "eu")}, "a"},
		"then none":                          {members{member(b, "us"), member(a, ""), member(dead, "eu")}, "a"},
		"then others":                        {members{member(a, "us"), member(dead, ""), member(dead, "eu")}, "a"},
		"no certificate of TLS is presented": {members{member("https"+strings.TrimPrefix(b, "http"), ""), member(a, "us")}, "a"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newPool(t).Group("eu", tc.members)
			for i := range 20 {
				body := fmt.Sprint("body ", i)
				if got, _, err := send(t, g, http.MethodPost, body); err != nil || got != tc.want+" "+body {
					t.Fatalf("request %d: response %q, error %v; want it served by %s", i, got, err, tc.want)
				}
			}
		})
	}
}

func TestErrorNamesEveryUnreachableUpstream(t *testing.T) {
	t.Parallel()
	one, _ := closedPort(t)
	two, _ := closedPort(t)
	g := newPool(t).Group("eu", []upstream.Member{member(one, ""), member(two, "us")})

	for range 3 { // also after both have been marked unhealthy
		_, _, err := send(t, g, http.MethodGet, "")
		if err == nil || !errors.As(err, new(*upstream.DialError)) || !strings.Contains(err.Error(), one+": ") ||
			!strings.Contains(err.Error(), two+": ") {
			t.Errorf("got error %v, want a DialError that names both upstreams", err)
		}
	}
}

// An upstream that is down gets no requests, until a request shows that it has recovered.
func TestFailedUpstreamIsUsedAgainAfterRecovery(t *testing.T) {
	t.Parallel()
	down, open := closedPort(t)
	g := newPool(t).Group("eu", []upstream.Member{member(down, ""), member(serve(t, "other"), "")})
	first := g.Upstreams()[0]

	for first.Healthy() {
		if _, _, err := send(t, g, http.MethodGet, ""); err != nil {
			t.Fatal(err)
		}
	}

	for range 100 {
		if g.Pick() == first {
			t.Fatal("Pick returned the upstream that is down")
		}
	}

	s := &httptest.Server{Listener: open(), Config: &http.Server{Handler: http.NotFoundHandler()}}
	s.Start()
	defer s.Close()

	waittest.Eventually(t, "the recovered upstream is healthy", func() bool {
		if _, _, err := send(t, g, http.MethodGet, ""); err != nil {
			t.Fatal(err)
		}
		return first.Healthy()
	})
}

// An application that closes the connection without a response may already have processed the request.
func TestOnlySafeRequestsAreRetried(t *testing.T) {
	t.Parallel()
	good := serve(t, "good")

	for name, tc := range map[string]struct {
		method, body string
		want         bool
	}{
		"GET": {http.MethodGet, "", true}, "POST": {http.MethodPost, "x", false},
		"DELETE": {http.MethodDelete, "", false}, "GET with a body": {http.MethodGet, "x", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			asked := make(chan struct{}, 10)
			bad := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
				asked <- struct{}{}
				panic(http.ErrAbortHandler)
			}))
			defer bad.Close()

			g := newPool(t).Group("eu", []upstream.Member{member(bad.URL, "eu"), member(good, "")})
			got, _, err := send(t, g, tc.method, tc.body)
			if (err == nil && got == "good ") != tc.want || len(asked) != 1 {
				t.Errorf("response %q, %d requests to the failing upstream, error %v; want 1 request, and a retry elsewhere: %v",
					got, len(asked), err, tc.want)
			}
		})
	}
}

// If an upstream responds to no request, it is dead, and a safe request is retried elsewhere. If it
// responds to other requests, it is only slow, and a retry would double the work.
func TestTimedOutRequestIsRetriedOnlyIfUpstreamIsDead(t *testing.T) {
	t.Parallel()
	good := serve(t, "good")

	for name, tc := range map[string]struct {
		method      string
		othersAsked bool
		want        bool
	}{
		"the upstream answers nobody":         {http.MethodGet, false, true},
		"it answers nobody, but work is done": {http.MethodPost, false, false},
		"it answers others":                   {http.MethodGet, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var g *upstream.Group
			var asked atomic.Int32
			bad := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				if asked.Add(1) > 1 {
					return
				}
				if tc.othersAsked {
					for tick := time.NewTicker(10 * time.Millisecond); r.Context().Err() == nil; <-tick.C {
						_, _, _ = send(t, g, http.MethodPost, "x")
					}
				}
				<-r.Context().Done()
			}))
			defer bad.Close()

			m, other := member(bad.URL, "eu"), member(good, "")
			// The response timeout may be longer than all connection attempts together.
			m.Answer, m.Connect, other.Connect = time.Second, 450*time.Millisecond, 450*time.Millisecond
			g = newPool(t).Group("eu", []upstream.Member{m, other})

			got, _, err := send(t, g, tc.method, "")
			if (err == nil && got == "good ") != tc.want {
				t.Errorf("response %q, error %v; want a retry at the other upstream: %v", got, err, tc.want)
			}
		})
	}
}

// A request that crashes an application must not reach all of its instances.
func TestAbortedRequestReachesAtMostThreeUpstreams(t *testing.T) {
	t.Parallel()
	var asked atomic.Int32
	var members []upstream.Member
	for range 5 {
		bad := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			asked.Add(1)
			panic(http.ErrAbortHandler)
		}))
		defer bad.Close()
		members = append(members, member(bad.URL, ""))
	}

	if _, _, err := send(t, newPool(t).Group("", members), http.MethodGet, ""); err == nil || asked.Load() != 3 {
		t.Errorf("%d upstreams got the request, error %v; want 3 and an error", asked.Load(), err)
	}
}

func TestUpstreamIsEjectedAfterThreeAbortedRequests(t *testing.T) {
	t.Parallel()
	bad := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		panic(http.ErrAbortHandler)
	}))
	defer bad.Close()
	g := newPool(t).Group("eu", []upstream.Member{member(bad.URL, "eu"), member(serve(t, "good"), "")})

	for i := range 3 {
		if !g.Upstreams()[0].Healthy() {
			t.Errorf("the upstream was ejected after %d failed requests, want 3", i)
		}
		if _, _, err := send(t, g, http.MethodPost, "x"); err == nil {
			t.Error("the request to the failing upstream succeeded, want an error")
		}
	}

	if got, _, err := send(t, g, http.MethodPost, "x"); got != "good x" {
		t.Errorf("response after the ejection = %q, error %v; want \"good x\"", got, err)
	}
}

// A client that disconnects says nothing about the upstream's health.
func TestCanceledRequestsDoNotEjectUpstream(t *testing.T) {
	t.Parallel()
	began := make(chan struct{}, 10)
	slow := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		began <- struct{}{}
		<-r.Context().Done()
	}))
	defer slow.Close()
	g := newPool(t).Group("eu", []upstream.Member{member(slow.URL, "")})

	for range 5 {
		ctx, cancel := context.WithCancel(t.Context())
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://example.com/", nil)
		if err != nil {
			t.Fatal(err)
		}
		go func() { <-began; cancel() }()
		if _, _, err := g.Do(r, g.Pick()); !errors.Is(err, context.Canceled) {
			t.Errorf("Do: got error %v, want context.Canceled", err)
		}
	}

	if !g.Upstreams()[0].Healthy() {
		t.Error("the upstream was ejected after canceled requests, want it healthy")
	}
}

func TestLessLoadedUpstreamIsPicked(t *testing.T) {
	t.Parallel()
	a, b := serve(t, "a"), serve(t, "b")
	g := newPool(t).Group("eu", []upstream.Member{member(a, ""), member(b, "")})

	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://example.com/", nil)
	if err != nil {
		t.Fatal(err)
	}
	res, busy, err := g.Do(r, g.Pick())
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()

	for range 50 {
		if g.Pick() == busy {
			t.Fatal("Pick returned the busy upstream, want the idle one")
		}
	}

	busy.Done()
	for range 1000 {
		if g.Pick() == busy {
			return
		}
	}
	t.Error("the upstream was never picked again after its request finished")
}

func TestPickFollowsWeights(t *testing.T) {
	t.Parallel()
	heavy, light := member("http://127.0.0.1:1", ""), member("http://127.0.0.1:2", "")
	heavy.Weight = 9
	g := newPool(t).Group("eu", []upstream.Member{heavy, light})

	count := 0
	for range 10000 {
		if g.Pick() == g.Upstreams()[0] {
			count++
		}
	}

	if count < 8700 || count > 9300 {
		t.Errorf("the upstream with weight 9 was picked %d of 10000 times, want 8700 to 9300", count)
	}
}

func TestDialFailsOverToReachableUpstream(t *testing.T) {
	t.Parallel()
	tcp := func(url string) string { return "tcp" + strings.TrimPrefix(url, "http") }
	dead, _ := closedPort(t)
	g := newPool(t).Group("eu", []upstream.Member{member(tcp(dead), "eu"), member(tcp(serve(t, "a")), "")})

	for range 3 {
		c, u, err := g.Dial(t.Context(), g.Pick())
		if err != nil || u != g.Upstreams()[1] {
			t.Fatalf("Dial: got error %v, want a connection to the second upstream", err)
		}
		c.Close()
		u.Done()
	}
	if g.Upstreams()[0].Healthy() {
		t.Error("the unreachable upstream is still healthy, want it ejected")
	}

	g = newPool(t).Group("eu", []upstream.Member{member(tcp(dead), "")})
	if _, _, err := g.Dial(t.Context(), g.Pick()); !errors.As(err, new(*upstream.DialError)) {
		t.Errorf("Dial with only an unreachable upstream: got error %v, want a DialError", err)
	}
}
