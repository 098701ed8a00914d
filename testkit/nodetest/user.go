package nodetest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing/iotest"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/membership"
)

// Session is a simulated user with their own browser.
type Session struct {
	mesh    *Mesh
	User    string
	Subject string // <idp>/<subject>
	browser *dev.Browser
	token   string // bearer token sent with each request; see Mesh.Program

	mu      sync.Mutex
	answers map[string][]Answer // by region; guarded by mu
	starts  map[*Region]int     // the node's start count when the browser last connected; guarded by mu
}

// Answer records the response to one of a session's requests.
type Answer struct {
	Request string // request ID, as recorded in the audit log
	Status  int
}

// Answers returns the session's responses from a region, in order. Retries are included, so there may be more
// responses than the test requested.
func (s *Session) Answers(r *Region) []Answer {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.answers[r.Name])
}

func (s *Session) note(r *Region, resp *http.Response) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.answers[r.Name] = append(s.answers[r.Name], Answer{resp.Header.Get("X-Request-Id"), resp.StatusCode})
}

// reconnect closes the browser's idle connections if the node has restarted since they were opened. Otherwise
// the browser would notice that they are dead only by using them.
func (s *Session) reconnect(r *Region) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if starts, used := s.starts[r]; used && starts != r.starts {
		s.browser.Client.CloseIdleConnections()
	}
	s.starts[r] = r.starts
}

// SignOut signs the user out by submitting the sign-out form on the echo host.
func (s *Session) SignOut(r *Region) {
	s.mesh.t.Helper()
	resp := r.browse("sign out", func(ctx context.Context) (*http.Response, error) {
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, r.URL(EchoHost, "/.iapmesh/sign_out"), nil)
		if err != nil {
			return nil, err
		}
		req.Header.Set("Sec-Fetch-Site", "same-origin")
		return s.browser.Client.Do(req)
	})
	_ = resp.Body.Close() // only the status matters
	if resp.StatusCode != http.StatusOK {
		s.mesh.t.Fatalf("signing out %s in %s returned %s at %s, want 200",
			s.User, r.Name, resp.Status, resp.Request.URL)
	}
}

func (m *Mesh) newSession(user string) *Session {
	return &Session{mesh: m, User: user, browser: m.services.browser(), answers: map[string][]Answer{},
		starts: map[*Region]int{}}
}

// Program returns a session for a non-browser client that sends token with each request. name is used in
// failure messages.
func (m *Mesh) Program(name, token string) *Session {
	s := m.newSession(name)
	s.token = token
	return s
}

// URL returns the URL of a page of a host, using this region's proxy port.
func (r *Region) URL(host, path string) string {
	_, port, err := net.SplitHostPort(r.config.Listen.Proxy)
	r.mesh.must("proxy address", err)
	return "https://" + host + ":" + port + path
}

// SignIn signs a user in with a new browser at the echo host.
func (r *Region) SignIn(user string) *Session {
	r.mesh.t.Helper()
	s, echo := r.signIn(user, EchoHost)
	s.Subject = r.verified(s, echo).Claims.Subject
	return s
}

// verified repeats the request until the echo application can verify the assertion, and returns that
// response. Retries are needed because echo's JWKS fetch times out after ten seconds and is repeated at most
// once per second.
func (r *Region) verified(s *Session, echo app.Echo) app.Echo {
	r.mesh.t.Helper()
	await(slowPoll, func() bool {
		if echo.Verified {
			return true
		}
		echo = r.Serves(s, http.StatusOK)
		return false
	})
	if !echo.Verified {
		r.mesh.t.Fatalf("the application cannot verify the assertion for %s from region %s: %s",
			s.User, r.Name, echo.Reason)
	}
	return echo
}

// SignInAt signs a user in with a new browser at the given host.
func (r *Region) SignInAt(user, host string) *Session {
	r.mesh.t.Helper()
	s, _ := r.signIn(user, host)
	return s
}

func (r *Region) signIn(user, host string) (*Session, app.Echo) {
	m := r.mesh
	m.t.Helper()
	s := m.newSession(user)
	s.reconnect(r)

	var resp *http.Response
	await(slowPoll, func() bool {
		resp = r.browse("sign in as "+user, func(ctx context.Context) (*http.Response, error) {
			return s.browser.SignIn(ctx, r.URL(host, "/whoami"), user, m.services.password(user))
		})
		s.note(r, resp)
		// Retry while the node is temporarily unavailable, for example because its view is stale.
		return resp.StatusCode != http.StatusServiceUnavailable && !timedOut(resp)
	})

	if resp.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(resp.Body)
		m.t.Fatalf("signing in as %s in %s returned %s at %s, want 200: %.300s",
			user, r.Name, resp.Status, resp.Request.URL, body)
	}
	return s, decodeEcho(m, resp)
}

// browse runs a browser interaction and returns its response. It starts over if a connection is lost.
func (r *Region) browse(what string, f func(context.Context) (*http.Response, error)) (resp *http.Response) {
	r.mesh.t.Helper()
	var err error
	await(slowPoll, func() bool {
		ctx, cancel := context.WithTimeout(context.Background(), Patience)
		defer cancel()
		resp, err = f(ctx)
		return !lost(err)
	})
	r.mesh.must(what+" in "+r.Name, err)
	return resp
}

// lost reports whether err is a lost connection, which happens for example if the server gives up after
// waiting two seconds for the first frame. It returns false for a single aborted response, and for errors
// raised by the browser itself.
func lost(err error) bool {
	return fault.Is(err, fault.Internal) && !strings.Contains(err.Error(), "stream error")
}

func decodeEcho(m *Mesh, resp *http.Response) app.Echo {
	m.t.Helper()
	body, err := io.ReadAll(resp.Body)
	m.must("read echo's answer", err)
	var echo app.Echo
	if err := json.Unmarshal(body, &echo); err != nil {
		m.t.Fatalf("cannot decode the echo application's response (%s, at %s): %v: %.300s",
			resp.Status, resp.Request.URL, err, body)
	}
	return echo
}

// Get sends a non-browser request with the session's cookies, so it receives a 401 instead of a sign-in
// redirect. It retries if the connection is lost or the test machine is too slow.
func (s *Session) Get(r *Region, host, path string) (resp *http.Response) {
	s.mesh.t.Helper()
	var err error
	await(slowPoll, func() bool {
		resp, err = s.Try(r, host, path)
		return !lost(err) && (err != nil || !timedOut(resp))
	})
	s.mesh.must("request "+r.URL(host, path), err)
	return resp
}

// timedOut reports whether the node timed out while writing the audit record or contacting the application.
// The test application is always running, so either case means that the machine is slow.
func timedOut(resp *http.Response) bool {
	return slices.Contains([]string{"not_recorded", "upstream_unreachable", "upstream_timeout"},
		resp.Header.Get("X-Iapmesh-Response"))
}

// Visit navigates the session's browser to a page of a host.
func (s *Session) Visit(r *Region, host, path string) *http.Response {
	s.mesh.t.Helper()
	return r.browse("visit "+host+path, func(ctx context.Context) (*http.Response, error) {
		return s.browser.Get(ctx, r.URL(host, path))
	})
}

// Post submits an empty form to a page of a host. Without a session, the response is a page that explains the
// problem.
func (s *Session) Post(r *Region, host, path string) *http.Response {
	s.mesh.t.Helper()
	return r.browse("post to "+host+path, func(ctx context.Context) (*http.Response, error) {
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, r.URL(host, path), nil)
		s.mesh.must("make a request", err)
		req.Header.Set("Accept", "text/html")
		return s.browser.Client.Do(req)
	})
}

// BeginSignIn navigates the session's browser to the identity provider's account selection page, and returns
// the sign-in's state parameter.
func (s *Session) BeginSignIn(r *Region) (state string) {
	s.mesh.t.Helper()
	_ = s.Visit(r, SignInHost, "/.iapmesh/sign_in?account=other")
	at, err := url.Parse(r.URL(SignInHost, "/"))
	s.mesh.must("address of the sign-in host", err)
	for _, c := range s.browser.Client.Jar.Cookies(at) {
		if id, ok := strings.CutPrefix(c.Name, "__Host-iapmesh_attempt_"); ok {
			state = id
		}
	}
	return state
}

// Poll sends one request like Get and returns its status, for use while the session's access is about to
// change. It returns 0 if the mesh aborted the response.
func (s *Session) Poll(r *Region, host, path string) (status int) {
	s.mesh.t.Helper()
	resp, err := s.Try(r, host, path)
	if err != nil {
		return 0
	}
	return resp.StatusCode
}

// Try is like Get, but makes a single attempt and returns any error. It buffers the response body, up to any
// read error, in memory.
func (s *Session) Try(r *Region, host, path string) (*http.Response, error) {
	s.mesh.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	resp, err := s.do(ctx, r, host, path, "application/json")
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	whole := io.Reader(bytes.NewReader(body))
	if err != nil {
		whole = io.MultiReader(whole, iotest.ErrReader(err))
	}
	resp.Body = io.NopCloser(whole)
	return resp, nil
}

func (s *Session) do(ctx context.Context, r *Region, host, path, accept string) (*http.Response, error) {
	s.mesh.t.Helper()
	s.reconnect(r)
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, r.URL(host, path), nil)
	s.mesh.must("make a request", err)
	req.Header.Set("Accept", accept)
	if s.token != "" {
		req.Header.Set("Authorization", "Bearer "+s.token)
	}

	resp, err := s.browser.Client.Do(req)
	if err == nil {
		s.note(r, resp)
	}
	return resp, err
}

// Serves asserts that the region responds to the session's request to echo with the given status.
func (r *Region) Serves(s *Session, status int) app.Echo {
	r.mesh.t.Helper()
	resp := s.Get(r, EchoHost, "/whoami")
	if resp.StatusCode != status {
		body, _ := io.ReadAll(resp.Body)
		r.mesh.t.Fatalf("region %s responded to %s's request with %s, want %d: %.300s",
			r.Name, s.User, resp.Status, status, body)
	}
	if status != http.StatusOK {
		return app.Echo{}
	}
	return decodeEcho(r.mesh, resp)
}

// EventuallyServes waits until the region serves the session. Use it if the session's key may be newer than
// the region's view, because the region responds with 503 until it has the key.
func (r *Region) EventuallyServes(s *Session) (echo app.Echo) {
	r.mesh.t.Helper()
	r.mesh.Eventually(r.Name+" serves "+s.User, func() bool {
		resp := s.Get(r, EchoHost, "/whoami")
		switch resp.StatusCode {
		case http.StatusOK:
			echo = decodeEcho(r.mesh, resp)
		case http.StatusServiceUnavailable:
			return false
		default:
			r.mesh.t.Fatalf("region %s responded to %s's request with %s, want 200", r.Name, s.User, resp.Status)
		}
		return true
	})
	return echo
}

// Verifies asserts that the region serves the session, and that echo can verify the identity assertion.
func (r *Region) Verifies(s *Session) app.Echo {
	r.mesh.t.Helper()
	return r.verified(s, r.Serves(s, http.StatusOK))
}

// EventuallyRefuses waits until the region refuses the session.
func (r *Region) EventuallyRefuses(s *Session) {
	r.mesh.t.Helper()
	r.mesh.Eventually(r.Name+" refuses "+s.User, func() bool {
		return s.Poll(r, EchoHost, "/whoami") == http.StatusUnauthorized
	})
}

// AwaitRefusal waits until a newly started node responds that it is not serving, or exits because it was
// removed from the mesh. The test fails if the node serves the session first.
func (r *Region) AwaitRefusal(s *Session) {
	r.mesh.t.Helper()
	r.mesh.Eventually(r.Name+" refuses all requests", func() bool {
		over := !r.Running()
		resp, err := s.Try(r, EchoHost, "/whoami")
		if err == nil && resp.StatusCode == http.StatusOK {
			r.mesh.t.Fatalf("region %s served the request, want it refused", r.Name)
		}
		var removed *membership.RemovedError
		return err == nil && resp.StatusCode == http.StatusMisdirectedRequest || over &&
			errors.As(r.ended, &removed)
	})
}

// Stream opens echo's event stream and returns a channel that is closed when the stream ends. The browser
// keeps the stream open until the test ends, so only the mesh can end it sooner.
func (r *Region) Stream(s *Session) <-chan struct{} {
	r.mesh.t.Helper()
	return r.stream(s, "application/json")
}

// Events is like Stream, for a test that calls Sweep. Its request declares that it is for a stream, so each
// node tracks it from the start. Other requests are tracked only after a short delay, and Sweep misses them
// until then.
func (r *Region) Events(s *Session) <-chan struct{} {
	r.mesh.t.Helper()
	return r.stream(s, "text/event-stream")
}

func (r *Region) stream(s *Session, accept string) <-chan struct{} {
	r.mesh.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	r.mesh.t.Cleanup(cancel)

	overdue := time.AfterFunc(Patience, cancel) // applies only until the first event arrives
	var resp *http.Response
	await(slowPoll, func() bool {
		var err error
		resp, err = s.do(ctx, r, EchoHost, "/sse?interval=20ms", accept)
		if lost(err) && ctx.Err() == nil {
			return false
		}
		r.mesh.must("open the event stream", err)
		if timedOut(resp) {
			resp.Body.Close()
		}
		return !timedOut(resp)
	})

	if resp.StatusCode != http.StatusOK || !strings.HasPrefix(resp.Header.Get("Content-Type"),
		"text/event-stream") {
		r.mesh.t.Fatalf("opening the event stream in %s returned %s, want 200 with Content-Type text/event-stream",
			r.Name, resp.Status)
	}

	_, err := io.ReadFull(resp.Body, make([]byte, 1))
	r.mesh.must("read the first event", err)
	if !overdue.Stop() {
		r.mesh.t.Fatalf("the event stream in %s sent no event within %s", r.Name, Patience)
	}

	go func() {
		defer close(ended)
		defer resp.Body.Close()
		_, _ = io.Copy(io.Discard, resp.Body) // read until the stream ends for any reason
	}()
	r.mesh.t.Cleanup(func() {
		cancel()
		<-ended
	})
	return ended
}
