package proxy_test

import (
	"net/http"
	"strings"
	"testing"
	"time"
)

const frameYAML = `---
kind: Route
name: billing
hosts: [billing.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
frame_origins: [https://portal.example.org]
---
kind: Route
name: other
hosts: [other.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
`

const framed = "Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: iframe\nAccept: " + browser

func (mesh *testMesh) asBrowser(method, host, headers string, cookie *http.Cookie) response {
	r := mesh.request(method, host, "/x?y", cookie)
	for line := range strings.Lines(headers) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), ": ")
		r.Header.Set(name, value)
	}
	return mesh.do(r)
}

// For a route with frame_origins, browsers send the session cookie with requests from any site, so the
// proxy must check where each request comes from.
func TestOnlyFrameOriginsMayEmbedApplication(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: frameYAML})
	const portal, evil = "\nReferer: https://portal.example.org/", "\nReferer: https://evil.example/"
	for name, tc := range map[string]struct {
		method, headers string
		want            int
	}{
		"a frame in a named site":     {"GET", framed + portal, http.StatusOK},
		"a frame in another site":     {"GET", framed + evil, http.StatusForbidden},
		"a frame in an unknown site":  {"GET", framed, http.StatusForbidden},
		"an image in a named site":    {"GET", "Sec-Fetch-Site: cross-site\nSec-Fetch-Dest: image" + portal, http.StatusForbidden},
		"a form of a named site":      {"POST", framed + "\nOrigin: https://portal.example.org", http.StatusForbidden},
		"a script of another site":    {"POST", "Sec-Fetch-Site: cross-site\nOrigin: https://evil.example", http.StatusForbidden},
		"a script of the application": {"POST", "Sec-Fetch-Site: same-origin\nOrigin: https://billing.example.com", http.StatusOK},
		"a link of another site":      {"GET", strings.Replace(framed, "iframe", "document", 1) + evil, http.StatusOK},
		"a link within the frame":     {"GET", strings.Replace(framed, "cross-site", "same-origin", 1), http.StatusOK},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if res := mesh.asBrowser(tc.method, "billing.example.com", tc.headers, mesh.ana()); res.StatusCode != tc.want {
				t.Errorf("response = %d %s, want status %d", res.StatusCode, res.code(), tc.want)
			}
		})
	}
}

// Identity providers refuse to be shown in frames, so the sign-in must open in a new tab.
func TestSignInFromFrameOpensInNewTab(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: frameYAML})
	for host, want := range map[string]struct{ code, ancestors, text string }{
		"billing.example.com": {"sign_in_outside", "https://portal.example.org", `id="continue"`},
		"other.example.com":   {"not_in_frames", "*", "tab of its own"},
	} {
		res := mesh.asBrowser("GET", host, framed, nil)
		policy := res.Header.Get("Content-Security-Policy")
		if res.code() != want.code || !strings.HasSuffix(policy, "; frame-ancestors "+want.ancestors) ||
			res.Header.Get("X-Frame-Options") != "" || !strings.Contains(res.body, want.text) ||
			!strings.Contains(res.body, `href="/.iapmesh/sign_in?rd=%2Fx%3Fy" target="_blank"`) {
			t.Errorf("%s: got code %s with CSP %s, want %+v, no X-Frame-Options and a sign-in link to a new tab; page: %s",
				host, res.code(), policy, want, res.body)
		}
	}
}

func TestRenewedCookieIsSameSiteNoneWithFrameOrigins(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: frameYAML})
	cookies, _ := mesh.renewable(40*time.Minute, nil)

	r := mesh.request(http.MethodGet, "billing.example.com", "/", cookies[0])
	r.AddCookie(cookies[1])
	if set := mesh.do(r).Header.Get("Set-Cookie"); !strings.Contains(set, "; Secure; SameSite=None") {
		t.Errorf("Set-Cookie = %q, want Secure and SameSite=None", set)
	}
}

func TestAffinityCookieIsSameSiteNoneWithFrameOrigins(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.Replace(frameYAML, "frame_origins", "affinity: true\nframe_origins", 1)})
	if set := mesh.get("billing.example.com", "/", mesh.ana()).Cookies(); len(set) != 1 ||
		set[0].SameSite != http.SameSiteNoneMode {
		t.Errorf("cookies = %v, want one affinity cookie with SameSite=None", set)
	}
}
