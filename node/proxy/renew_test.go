package proxy_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// renewable returns the cookies of a browser whose session token has the given age. It also prepares a
// finished renewal of that session, which has failed with err or, if err is nil, has produced the token
// next.
func (mesh *testMesh) renewable(age time.Duration, err error, groups ...string) (
	cookies []*http.Cookie, next string,
) {
	mesh.t.Helper()
	if groups == nil {
		groups = []string{"okta/finance"}
	}

	mint := func(age time.Duration) (string, *session.Session) {
		minter := session.NewMinter(mesh.keys, func() time.Time { return time.Now().Add(-age) })
		token, s, mintErr := minter.Mint(mesh.views.Load(), session.Grant{ID: "S1", Host: "billing.example.com",
			Identity: identity.Identity{Subject: "okta/00u1", Groups: groups}})
		if mintErr != nil {
			mesh.t.Fatal(mintErr)
		}
		return token, s
	}

	old, _ := mint(age)
	next, renewed := mint(0)
	n := session.NewRenewal()
	if err != nil {
		next, renewed = "", nil
	}
	n.Finish(next, renewed, err)

	mesh.signIn.mu.Lock()
	defer mesh.signIn.mu.Unlock()
	mesh.signIn.renewals = map[string]*session.Renewal{"S1": n}

	written := httptest.NewRecorder()
	session.WriteCookie(written, old, time.Hour) // a long token is split into several cookies
	return append(written.Result().Cookies(), &http.Cookie{Name: session.RenewalCookie, Value: "S1.secret"}), next
}

func TestSessionTokenIsRenewedTransparently(t *testing.T) {
	t.Parallel()
	signInEnded := fault.New(fault.Unauthenticated, "the sign-in is over")
	noLeader := fault.New(fault.Unavailable, "no leader")

	for name, tc := range map[string]struct {
		age      time.Duration // age of the token, which is valid for an hour
		err      error
		method   string
		navigate bool
		cache    string // Cache-Control of the application
		want     int
		cookie   bool // whether the response sets a new token
	}{
		"young":                          {10 * time.Minute, nil, "GET", true, "", 200, false},
		"past the middle":                {40 * time.Minute, nil, "GET", true, "", 200, true},
		"past the middle, no leader":     {40 * time.Minute, noLeader, "GET", true, "", 200, false},
		"for a shared cache":             {40 * time.Minute, nil, "GET", true, "public, max-age=60", 200, false},
		"for a shared cache, by s-max":   {40 * time.Minute, nil, "GET", true, "S-MaxAge=60", 200, false},
		"nearly over":                    {58 * time.Minute, nil, "POST", false, "", 200, true},
		"over":                           {3 * time.Hour, nil, "GET", true, "", 200, true},
		"over, a form is sent":           {3 * time.Hour, nil, "POST", true, "", 200, true},
		"over, and so is the sign-in":    {3 * time.Hour, signInEnded, "POST", true, "", 401, false},
		"over, and no leader":            {3 * time.Hour, noLeader, "GET", false, "", 503, false},
		"over, no leader, a form":        {3 * time.Hour, noLeader, "POST", true, "", 503, false},
		"over, no leader, a link":        {3 * time.Hour, noLeader, "GET", true, "", 302, false},
		"over, and the leader is busy":   {3 * time.Hour, fault.New(fault.Exhausted, "busy"), "GET", false, "", 503, false},
		"the sign-in is over, a link":    {40 * time.Minute, signInEnded, "GET", true, "", 302, false},
		"the sign-in is over, a script":  {40 * time.Minute, signInEnded, "GET", false, "", 200, false},
		"the sign-in is over, a form":    {40 * time.Minute, signInEnded, "POST", true, "", 200, false},
		"over, and the provider decides": {3 * time.Hour, signInEnded, "GET", true, "", 302, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if tc.cache != "" {
					w.Header().Set("Cache-Control", tc.cache)
				}
			})})
			cookies, next := mesh.renewable(tc.age, tc.err)

			r := mesh.request(tc.method, "billing.example.com", "/", cookies[0])
			r.AddCookie(cookies[1])
			if tc.navigate {
				r.Header.Set("Accept", browser)
			}

			res := mesh.do(r)
			if res.StatusCode != tc.want {
				t.Fatalf("status = %d (body %s), want %d", res.StatusCode, res.body, tc.want)
			}

			set := strings.Join(res.Header["Set-Cookie"], "\n")
			if got := next != "" && strings.Contains(set, next); got != tc.cookie || !tc.cookie && set != "" {
				t.Errorf("Set-Cookie = %q, want a new token: %v (and no cookie otherwise)", set, tc.cookie)
			}
		})
	}
}

// A revoked session is refused without waiting for the leader, and gets no new token from a leader that
// does not know about the revocation yet.
func TestRevokedSessionIsNotRenewed(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookies, _ := mesh.renewable(10*time.Minute, nil)
	mesh.revoke("S1")

	r := mesh.request(http.MethodGet, "billing.example.com", "/", cookies[0])
	r.AddCookie(cookies[1])
	if res := mesh.do(r); res.StatusCode != http.StatusUnauthorized || res.Header.Get("Set-Cookie") != "" {
		t.Errorf("revoked session: status %d, Set-Cookie %q; want 401 and no cookie",
			res.StatusCode, res.Header.Get("Set-Cookie"))
	}
}

func TestUnauthorizedResponseExplainsHowToSignIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})

	save := mesh.request(http.MethodPost, "billing.example.com", "/save", nil)
	save.Header.Set("Origin", "https://billing.example.com")
	script := mesh.do(save)
	if script.StatusCode != http.StatusUnauthorized || !strings.Contains(script.Header.Get("WWW-Authenticate"),
		`form-action="https://billing.example.com/.iapmesh/sign_in"`) ||
		!strings.Contains(script.body, `"sign_in":"https://billing.example.com/.iapmesh/sign_in"`) {
		t.Errorf("response to a script: status %d, headers %v, body %s; want 401 with the sign-in URL in WWW-Authenticate and in the body",
			script.StatusCode, script.Header, script.body)
	}

	form := mesh.request(http.MethodPost, "billing.example.com", "/save", nil)
	form.Header.Set("Accept", browser)
	if page := mesh.do(form); page.StatusCode != http.StatusUnauthorized ||
		!strings.Contains(page.body, `target="_blank"`) {
		t.Errorf("response to a form: status %d, body %s; want 401 with a link that opens a new tab",
			page.StatusCode, page.body)
	}
}

func TestRenewalFailureDuringOutageIsNotReportedAsEndedSession(t *testing.T) {
	t.Parallel()
	const host = "billing.example.com"
	for outage, want := range map[time.Duration]int{
		10 * time.Second: http.StatusServiceUnavailable,
		time.Minute:      http.StatusUnauthorized, // only a new sign-in helps
	} {
		start := func(http2 bool) (*testMesh, string) {
			mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8", http2: http2,
				age: func() (time.Duration, bool) { return outage, true }})
			cookies, _ := mesh.renewable(3*time.Hour, fault.New(fault.Unavailable, "no leader"))
			return mesh, cookies[0].Name + "=" + cookies[0].Value + "; " + cookies[1].String()
		}
		check := func(client string, res response) {
			t.Helper()
			retryable := res.Header.Get("Retry-After") != ""
			if res.StatusCode != want || retryable != (want == http.StatusServiceUnavailable) ||
				!strings.Contains(res.body, "cannot be checked") || res.Header.Get("Set-Cookie") != "" {
				t.Errorf("%s after an outage of %s: status %d, headers %v, body %s; want %d with \"cannot be checked\", no cookie, and Retry-After only with 503",
					client, outage, res.StatusCode, res.Header, res.body, want)
			}
		}

		mesh, cookies := start(false)
		for client, tc := range map[string]struct {
			method string
			header http.Header
		}{
			"script":    {http.MethodGet, http.Header{}},
			"form":      {http.MethodPost, http.Header{"Accept": {browser}}},
			"WebSocket": {http.MethodGet, http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}}},
			"gRPC":      {http.MethodPost, http.Header{"Content-Type": {"application/grpc"}}},
		} {
			r := mesh.request(tc.method, host, "/", nil)
			r.Header = tc.header
			r.Header.Set("Cookie", cookies)
			check(client, mesh.do(r))
		}

		withCookies := map[string]string{"Cookie": cookies}
		check("nginx", mesh.forwardAuth(byURL(http.MethodGet, host, "/"), nil, withCookies))
		check("Traefik", mesh.forwardAuth(byParts(http.MethodGet, host, "/"), nil, withCookies))
		if res := mesh.forwardAuth(byParts(http.MethodGet, "logs.example.com", "/"), nil, withCookies); res.StatusCode/100 != 2 {
			t.Errorf("public route after an outage of %s: status %d, want 2xx", outage, res.StatusCode)
		}

		mesh, cookies = start(true)
		if got := envoyStatus(mesh.envoyAuthCheck(http.MethodGet, host, "/", false, "cookie: "+cookies)); got != want {
			t.Errorf("Envoy after %s: status %d, want %d", outage, got, want)
		}
	}
}
