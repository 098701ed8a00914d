package proxy_test

import (
	"encoding/base64"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func basic(password string) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte("any:"+password))
}

// A token of the mesh in an Authorization or Proxy-Authorization header authenticates the user. Any other
// Authorization value is passed on to the application.
func TestMeshTokenInAuthorizationHeaderAuthenticates(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	mint := func(host string, age time.Duration) (string, string) {
		t.Helper()
		minter := session.NewMinter(mesh.keys, func() time.Time { return time.Now().Add(-age) })
		token, s, err := minter.Mint(mesh.views.Load(), session.Grant{Host: host,
			Identity: identity.Identity{Subject: "okta/00u1", Groups: []string{"okta/finance"}}})
		if err != nil {
			t.Fatal(err)
		}
		return token, s.ID
	}

	const host = "billing.example.com"
	good, _ := mint(host, 0)
	elsewhere, _ := mint("chat.example.com", 0)
	expired, _ := mint(host, 3*time.Hour)
	revoked, id := mint(host, 0)
	mesh.revoke(id)

	settings := settingsYAML
	mesh.apply(strings.Replace(settings, "issuer: https://", "issuer: https://other.", 1) + routesYAML)
	foreign, _ := mint(host, 0)
	mesh.apply(settings + routesYAML)

	head, rest, _ := strings.Cut(good, ".")
	forged := head + "." + rest[:len(rest)-4] + "AAAA"

	for _, tc := range []struct {
		name      string
		lines     []string // the values of the Authorization header
		cookie    string
		want      int
		forwarded string // the Authorization value that the application must receive
		proxy     string // the Proxy-Authorization value, which must never reach the application
	}{
		{"ours", []string{"Bearer " + good}, "", 200, "", ""},
		{"ours, in lower case", []string{"bearer  " + good}, "", 200, "", ""},
		{"ours, as password", []string{basic(good)}, "", 200, "", ""},
		{"of another host", []string{"Bearer " + elsewhere}, "", 401, "", ""},
		{"of another host, as password", []string{basic(elsewhere)}, "", 401, "", ""},
		{"expired", []string{"Bearer " + expired}, "", 401, "", ""},
		{"revoked", []string{"Bearer " + revoked}, "", 401, "", ""},
		{"revoked, as password", []string{basic(revoked)}, "", 401, "", ""},
		{"forged", []string{"Bearer " + forged}, "", 401, "", ""},
		{"and our cookie", []string{"Bearer " + good}, session.CookieName, 400, "", ""},
		{"as password, and our cookie", []string{basic(good)}, session.CookieName, 400, "", ""},
		{"and our renewal cookie", []string{"Bearer " + good}, session.RenewalCookie, 400, "", ""},
		{"and another header", []string{"Basic YTpi", "Bearer " + good}, "", 400, "", ""},
		{"the application's, and our cookie", []string{"Bearer abc.def.ghi"}, session.CookieName, 200,
			"Bearer abc.def.ghi", ""},
		{"the application's password, and our cookie", []string{"Basic YTpi"}, session.CookieName, 200, "Basic YTpi", ""},
		{"the application's, and nobody", []string{"Basic YTpi"}, "", 401, "", ""},
		{"another mesh's, and our cookie", []string{"Bearer " + foreign}, session.CookieName, 200, "Bearer " + foreign, ""},
		{"for a proxy", nil, "", 200, "", "Bearer " + good},
		{"for a proxy, and the application's", []string{"Bearer abc"}, "", 200, "Bearer abc", basic(good)},
		{"for a proxy, revoked", []string{"Bearer abc"}, "", 401, "", "Bearer " + revoked},
		{"for a proxy, and our cookie", nil, session.CookieName, 400, "", "Bearer " + good},
		{"ours, repeated", []string{"Bearer " + good, "Bearer " + good}, "", 200, "", ""},
		{"repeated, and another", []string{"Bearer " + good, "Bearer " + good, "Bearer " + revoked}, "", 400, "", ""},
		{"two of ours", []string{"Bearer " + good}, "", 400, "", "Bearer " + good},
		{"another proxy's, and ours", []string{"Bearer " + good}, "", 200, "", "Basic YTpi"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			r := mesh.request(http.MethodGet, host, "/", nil)
			if tc.lines != nil {
				r.Header["Authorization"] = tc.lines
			}
			if tc.proxy != "" {
				r.Header.Set("Proxy-Authorization", tc.proxy)
			}
			if tc.cookie != "" {
				r.AddCookie(&http.Cookie{Name: tc.cookie, Value: good})
			}

			res := mesh.do(r)
			if res.StatusCode != tc.want {
				t.Fatalf("status = %d, want %d: %s", res.StatusCode, tc.want, res.body)
			}
			if tc.want == http.StatusOK {
				e := res.echo(t)
				if got := e.Headers.Get("Authorization"); got != tc.forwarded || e.Headers.Get("Proxy-Authorization") != "" {
					t.Errorf("the application got Authorization %q and Proxy-Authorization %q, want %q and none",
						got, e.Headers["Proxy-Authorization"], tc.forwarded)
				}
			}
		})
	}
}

// A browser that has cached a Basic password sends it with requests from any site, so it needs the same
// cross-origin protection as a cookie.
func TestBasicAuthTokenIsRejectedCrossOrigin(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	token := mesh.ana().Value

	for _, tc := range []struct {
		name, authorization, origin string
		link                        bool
		want                        int
	}{
		{"a program", basic(token), "", false, 200},
		{"its own page", basic(token), "https://billing.example.com", false, 200},
		{"another page", basic(token), "https://evil.example", false, 403},
		{"a link on another page", basic(token), "", true, 200},
		{"another page that has a token", "Bearer " + token, "https://evil.example", false, 200},
	} {
		t.Run(tc.name, func(t *testing.T) {
			r := mesh.request(http.MethodPost, "billing.example.com", "/", nil)
			r.Header.Set("Authorization", tc.authorization)
			if tc.origin != "" {
				r.Header.Set("Origin", tc.origin)
			}
			if tc.link {
				r.Method = http.MethodGet
				r.Header.Set("Sec-Fetch-Site", "cross-site")
				r.Header.Set("Sec-Fetch-Mode", "navigate")
				r.Header.Set("Sec-Fetch-Dest", "document")
			}

			if res := mesh.do(r); res.StatusCode != tc.want || tc.want == 403 && res.code() != "cross_origin" {
				t.Errorf("response = %d %s, want status %d, with the code \"cross_origin\" if 403",
					res.StatusCode, res.code(), tc.want)
			}
		})
	}
}

// Programs send a password only after a Basic challenge. Browsers must not get that challenge, because they
// would show a password prompt.
func TestBasicChallengeIsSentOnlyToNonBrowsers(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{ingresses: "127.0.0.0/8"})
	expired, _, err := session.NewMinter(mesh.keys, func() time.Time { return time.Now().Add(-3 * time.Hour) }).
		Mint(mesh.views.Load(), session.Grant{Identity: identity.Identity{Subject: "okta/00u1"}})
	if err != nil {
		t.Fatal(err)
	}

	for name, tc := range map[string]struct {
		header map[string]string
		want   string // the expected WWW-Authenticate schemes, in order
	}{
		"git":                       {map[string]string{"User-Agent": "git/2.39.5", "Accept": "*/*"}, "Basic Cookie"},
		"docker":                    {map[string]string{"User-Agent": "docker/26.1.5 go/go1.22"}, "Basic Cookie"},
		"pip":                       {map[string]string{"Accept": "application/vnd.pypi.simple.v1+json, text/html; q=0.01"}, "Basic Cookie"},
		"an application's password": {map[string]string{"Authorization": "Basic YTpi"}, "Basic Cookie"},
		"an expired password":       {map[string]string{"Authorization": basic(expired)}, "Basic Cookie"},
		"an expired Bearer token":   {map[string]string{"Authorization": "Bearer " + expired}, "Bearer"},
		"a browser":                 {map[string]string{"User-Agent": "Mozilla/5.0 (X11; Linux x86_64)"}, "Cookie"},
		"a browser with a password": {map[string]string{"User-Agent": "Mozilla/5.0", "Authorization": basic(expired)}, "Cookie"},
		"a script of a page":        {map[string]string{"Sec-Fetch-Mode": "cors"}, "Cookie"},
		"a script of another page":  {map[string]string{"Origin": "https://billing.example.com"}, "Cookie"},
		"a form":                    {map[string]string{"Accept": browser}, "Cookie"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := mesh.request(http.MethodPost, "billing.example.com", "/", nil)
			r.Header.Set("User-Agent", "") // an empty value omits the header
			for name, value := range tc.header {
				r.Header.Set(name, value)
			}

			for from, res := range map[string]response{
				"node": mesh.do(r), "ingress": mesh.forwardAuth(byParts("POST", "billing.example.com", "/"), nil, tc.header),
			} {
				var schemes []string
				for _, line := range res.Header["Www-Authenticate"] {
					scheme, _, _ := strings.Cut(line, " ")
					schemes = append(schemes, scheme)
				}
				if got := strings.Join(schemes, " "); res.StatusCode != http.StatusUnauthorized || got != tc.want {
					t.Errorf("via the %s: got status %d with challenges %q, want 401 with %q", from, res.StatusCode, got, tc.want)
				}
				if told := strings.Contains(res.body, "iapmesh token billing.example.com"); told != (tc.want != "Cookie") {
					t.Errorf("via the %s: body = %s, want a hint about \"iapmesh token\" only for non-browser clients",
						from, res.body)
				}
				expired := strings.HasPrefix(name, "an expired")
				if told := strings.Contains(res.body, "iapmesh login billing.example.com"); told != expired {
					t.Errorf("via the %s: body = %s, want a hint about \"iapmesh login\" only for an expired token", from, res.body)
				}
			}
		})
	}
}

func TestGitClientGetsPlainTextRefusal(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	r := mesh.request(http.MethodGet, "billing.example.com", "/shop.git/info/refs?service=git-upload-pack", nil)
	r.Header.Set("User-Agent", "git/2.39.5")
	if res := mesh.do(r); !strings.HasPrefix(res.Header.Get("Content-Type"), "text/plain") ||
		!strings.HasPrefix(res.body, "Sign in first. ") {
		t.Errorf("response to git has Content-Type %s and body %s, want text/plain beginning with \"Sign in first.\"",
			res.Header.Get("Content-Type"), res.body)
	}
}

func TestProxyAuthorizationTokenWorksAcrossRegions(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	const host = "billing.example.com"
	token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(), session.Grant{Host: host,
		Identity: identity.Identity{Subject: "okta/00u1", Groups: []string{"okta/finance"}}})
	if err != nil {
		t.Fatal(err)
	}

	for name, h := range map[string]http.Header{
		"a token":             {"Proxy-Authorization": {"Bearer " + token}},
		"a repeated token":    {"Proxy-Authorization": {"Bearer " + token, "Bearer " + token}},
		"a password":          {"Proxy-Authorization": {basic(token)}},
		"named in Connection": {"Proxy-Authorization": {"Bearer " + token}, "Connection": {"Proxy-Authorization"}},
	} {
		t.Run(name, func(t *testing.T) {
			r := mesh.request(http.MethodGet, host, "/", nil)
			r.Header = h
			h.Set("Authorization", "Bearer of-the-application")
			echo := mesh.do(r).echo(t)
			if got := http.Header(echo.Headers); echo.ServedBy != "us-east" || got.Get("X-Forwarded-User") != "00u1" ||
				got.Get("Authorization") != "Bearer of-the-application" || got["Proxy-Authorization"] != nil {
				t.Errorf("the application got %+v, want a request from us-east for user 00u1, with its own Authorization and no Proxy-Authorization",
					echo)
			}
		})
	}
}
