package proxy_test

import (
	"bufio"
	"fmt"
	"html"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
)

const repostYAML = `---
{kind: Route, name: wiki, hosts: [wiki.example.com], upstreams: [{url: "http://APP"}], TRUSTED
 identity_providers: [okta], allow: [{groups: [okta/finance]}, {anyone: true, paths: [=/public]}]}
---
{kind: Route, name: admin, hosts: [wiki.example.com], path: /admin, upstreams: [{url: "http://APP"}], USERS}
---
{kind: Route, name: moved, hosts: [wiki.example.com], path: /old, redirect: /admin/, TRUSTED USERS}
---
{kind: Route, name: any, hosts: [any.example.com], upstreams: [{url: "http://APP"}],
 cross_origin: allow, cors: {origins: ["https://sso.example.org"]}, USERS}
---
{kind: Route, name: strict, hosts: [strict.example.com], path: /app, upstreams: [{url: "http://APP"}],
 cross_origin: refuse, api: true, TRUSTED USERS}
---
{kind: Route, name: slow, hosts: [slow.example.com], upstreams: [{url: "http://APP"}], body_timeout: 1s,
 TRUSTED USERS}
`

func repostRoutes() string {
	return strings.NewReplacer(
		"TRUSTED", "trusted_origins: ['https://sso.example.org', 'https://*.example.com'],",
		"USERS", "identity_providers: [okta], allow: [{groups: [okta/finance]}]").Replace(repostYAML)
}

const (
	samlForm = "SAMLResponse=secret%2B&RelayState=%2F"
	// fromProvider holds the headers that Chromium sends when it posts a cross-site form.
	fromProvider = "Origin: https://sso.example.org\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\n" +
		"Sec-Fetch-Dest: document\nContent-Type: application/x-www-form-urlencoded\nAccept: text/html\n"
)

// postForm posts a form to address (host/path) like a page of the identity provider. Each line of headers
// overrides a default header, or removes it if the value is empty.
func (mesh *testMesh) postForm(address, headers, body string, cookie *http.Cookie) response {
	mesh.t.Helper()
	host, path, _ := strings.Cut(address, "/")
	r := mesh.request(http.MethodPost, host, "/"+path, cookie)
	r.Body, r.ContentLength = io.NopCloser(strings.NewReader(body)), int64(len(body))

	for line := range strings.Lines(fromProvider + headers) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), ":")
		r.Header.Del(name)
		if value != "" {
			r.Header.Set(name, strings.TrimSpace(value))
		}
	}
	return mesh.do(r)
}

func TestCrossSiteFormFromTrustedOriginGetsRepostPage(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: repostRoutes()})
	for _, address := range []string{"wiki.example.com/saml/acs", "strict.example.com/app/acs"} {
		res := mesh.postForm(address, "", samlForm, nil)
		form := `<form method="post">` + "\n" + `<input type="hidden" name="SAMLResponse" value="secret+">`
		if res.code() != "repost" || !strings.Contains(res.body, form) {
			t.Fatalf("%s: response code %q, body %s; want repost with the original form", address, res.code(), res.body)
		}
		h := res.Header
		if !strings.Contains(h.Get("Content-Security-Policy"), "frame-ancestors 'none'") ||
			h.Get("Cache-Control") != "no-store" || strings.Contains(h.Get("Www-Authenticate"), "Basic") {
			t.Errorf("%s: response headers = %v, want frame-ancestors 'none', Cache-Control no-store and no Basic challenge",
				address, h)
		}

		host, _, _ := strings.Cut(address, "/")
		own := "Sec-Fetch-Site: same-origin\nOrigin: https://" + host
		got := mesh.postForm(address, own, samlForm, mesh.ana()).echo(t)
		if got.BodyBytes != int64(len(samlForm)) {
			t.Errorf("%s: the application got %d bytes, want %d", address, got.BodyBytes, len(samlForm))
		}
	}

	mesh.refused.mu.Lock()
	defer mesh.refused.mu.Unlock()
	record := mesh.refused.records[0]
	if record.Route != "wiki" || !strings.Contains(record.Reason, "https://sso.example.org") ||
		strings.Contains(fmt.Sprint(record), "secret") {
		t.Errorf("audit record = %+v, want route wiki, the origin in the reason, and no form values", record)
	}
}

func TestOnlyFormsFromTrustedOriginsGetRepostPage(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: repostRoutes()})
	const acs, setting = "wiki.example.com/saml/acs", "trusted_origins"
	for name, tc := range map[string]struct{ address, headers, code, text string }{
		"through a service worker": {acs, "Sec-Fetch-Dest: empty", "repost", ""},
		"a public path":            {"wiki.example.com/public", "", "", `"app"`},
		"a public path, no origin": {"wiki.example.com/public", "Origin: null", "", `"app"`},

		"an untrusted site":   {acs, "Origin: https://evil.example", "cross_origin", setting},
		"another port":        {acs, "Origin: https://sso.example.org:8443", "cross_origin", setting},
		"plain HTTP":          {acs, "Origin: http://sso.example.org", "cross_origin", setting},
		"null":                {acs, "Origin: null\nReferer: https://sso.example.org/", "cross_origin", "Policy"},
		"only a Referer":      {acs, "Origin:\nReferer: https://sso.example.org/", "cross_origin", setting},
		"a sibling route":     {"wiki.example.com/admin/users", "", "cross_origin", setting},
		"a sibling's page":    {"wiki.example.com/admin.json", "", "cross_origin", "another route"},
		"a redirect":          {"wiki.example.com/old/users", "", "cross_origin", "redirect"},
		"only allow and cors": {"any.example.com/acs", "", "cross_origin", setting},
		"a frame":             {acs, "Sec-Fetch-Dest: iframe", "cross_origin", "frame_origins"},
		"a script":            {acs, "Sec-Fetch-Mode: no-cors\nSec-Fetch-Dest: empty", "unauthenticated", ""},
		"the same site":       {acs, "Sec-Fetch-Site: same-site", "unauthenticated", ""},
		"a cookie has come":   {acs, "Cookie: __Host-iapmesh_session=old", "unauthenticated", ""},
		"a program":           {acs, "Sec-Fetch-Site:\nSec-Fetch-Mode:\nSec-Fetch-Dest:", "unauthenticated", ""},
		"our own page":        {"wiki.example.com/.iapmesh/sign_out", "", "", "sign-in: "},
		"a path with dots":    {"wiki.example.com/saml/%2e%2e/admin", "", "bad_request", ""},
		"multipart":           {acs, "Content-Type: multipart/form-data; boundary=x", "not_reposted", setting},
		"plain text":          {acs, "Content-Type: text/plain", "not_reposted", "x-www-form-urlencoded"},
		"a charset": {acs, "Content-Type: application/x-www-form-urlencoded; charset=utf-8",
			"repost", ""},
	} {
		res := mesh.postForm(tc.address, tc.headers, samlForm, nil)
		if res.code() != tc.code || !strings.Contains(html.UnescapeString(res.body), tc.text) ||
			strings.Contains(res.body, "secret") != (tc.code == "repost") {
			t.Errorf("%s: status %d, code %q; want code %q with %q in the body, and the form values only in a repost",
				name, res.StatusCode, res.code(), tc.code, tc.text)
		}
	}
}

// The second post is same-origin. A wildcard in trusted_origins also matches the route's own host.
func TestRepostedFormWithoutSessionGetsSignInLink(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: repostRoutes()})
	for address, link := range map[string]string{
		"wiki.example.com/saml/acs":  `href="/.iapmesh/sign_in"`,
		"strict.example.com/app/acs": `href="/.iapmesh/sign_in?rd=%2Fapp"`, // this host has no route for /
	} {
		host, _, _ := strings.Cut(address, "/")
		res := mesh.postForm(address, "Sec-Fetch-Site: same-origin\nOrigin: https://"+host, samlForm, nil)
		if res.code() != "unauthenticated" || !strings.Contains(res.body, link) {
			t.Errorf("%s: response code %q, body %s; want unauthenticated with the link %s",
				address, res.code(), res.body, link)
		}
	}
}

func TestRepostedFormIsLimitedToOneMiB(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: repostRoutes(), http2: true})
	value := strings.Repeat("x", 1<<20-2)
	for range 10 { // more forms than one source address may have in flight at once
		if res := mesh.postForm("wiki.example.com/acs", "", "a="+value, nil); !strings.Contains(res.body, value) {
			t.Fatalf("form of 1 MiB: status %d, code %q; want a page that contains the form", res.StatusCode, res.code())
		}
	}

	res := mesh.postForm("wiki.example.com/acs", "", "ab="+value, nil)
	if res.StatusCode != http.StatusRequestEntityTooLarge || !strings.Contains(res.body, "1 MiB") {
		t.Errorf("form larger than 1 MiB: status %d, code %q; want 413 that names the limit", res.StatusCode, res.code())
	}
}

// beginForm sends only the headers of a 1 MiB form, with Expect: 100-continue. It returns the status with
// which the proxy accepts or refuses the body, and a reader for further responses.
func (mesh *testMesh) beginForm(host string) (status int, responses *bufio.Reader) {
	mesh.t.Helper()
	conn, err := net.Dial("tcp", mesh.server.Listener.Addr().String())
	if err != nil {
		mesh.t.Fatal(err)
	}
	mesh.t.Cleanup(func() { conn.Close() })
	fmt.Fprintf(conn, "POST /acs HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\nExpect: 100-continue\r\n%s\r\n",
		host, 1<<20, strings.ReplaceAll(fromProvider, "\n", "\r\n"))

	responses = bufio.NewReader(conn)
	res, err := http.ReadResponse(responses, nil)
	if err != nil {
		mesh.t.Fatal(err)
	}
	res.Body.Close()
	return res.StatusCode, responses
}

func TestPendingFormRepostsBeyondLimitGet503(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: repostRoutes()})
	for i := range 8 {
		want := http.StatusContinue
		if i == 7 {
			want = http.StatusServiceUnavailable
		}
		if status, _ := mesh.beginForm("wiki.example.com"); status != want {
			t.Fatalf("status of pending form %d = %d, want %d", i+1, status, want)
		}
	}

	mesh.get("wiki.example.com", "/", mesh.ana()).echo(t)
}

func TestFormRepostWithStalledBodyGets408(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: repostRoutes()})
	_, responses := mesh.beginForm("slow.example.com")

	res, err := http.ReadResponse(responses, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusRequestTimeout {
		t.Errorf("status of a form whose body never arrives = %s, want 408", res.Status)
	}
}

// An ingress does not pass the form to the proxy, and treats any 2xx response as permission to forward it.
func TestFormRepostIsRefusedBehindIngress(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: repostRoutes(), ingresses: "127.0.0.0/8", http2: true})
	lines := strings.Split(strings.TrimSpace(fromProvider), "\n")
	headers := map[string]string{}
	for _, line := range lines {
		name, value, _ := strings.Cut(line, ": ")
		headers[name] = value
	}

	for _, describe := range []func(method, host, uri string) map[string]string{byURL, byParts} {
		res := mesh.forwardAuth(describe(http.MethodPost, "wiki.example.com", "/acs"), nil, headers)
		if res.StatusCode != http.StatusForbidden || !strings.Contains(res.body, "behind an ingress") {
			t.Errorf("form behind an ingress: status %d, body %s; want 403 with \"behind an ingress\"",
				res.StatusCode, res.body)
		}
		res = mesh.forwardAuth(describe(http.MethodPost, "wiki.example.com", "/public"), nil, headers)
		if res.StatusCode != http.StatusOK {
			t.Errorf("status of a public path = %d, want 200", res.StatusCode)
		}
	}

	answer := mesh.envoyAuthCheck(http.MethodPost, "wiki.example.com", "/acs", true, lines...)
	body := answer.GetDeniedResponse().GetBody()
	if envoyStatus(answer) != http.StatusForbidden || !strings.Contains(body, "behind an ingress") {
		t.Errorf("form behind Envoy: status %d, body %s; want 403 with \"behind an ingress\"", envoyStatus(answer), body)
	}
}

func TestCrossSiteFormIsRepostedToUpstreamInAnotherRegion(t *testing.T) {
	t.Parallel()
	routes := strings.ReplaceAll(repostRoutes(), `"http://APP"`, `"http://APP", region: us-east`)
	mesh := newFarMesh(t, options{routes: routes}, "us")
	if res := mesh.postForm("wiki.example.com/acs", "", samlForm, nil); res.code() != "repost" {
		t.Fatalf("cross-site form: status %d, code %q; want repost", res.StatusCode, res.code())
	}

	own := "Sec-Fetch-Site: same-origin\nOrigin: https://wiki.example.com"
	got := mesh.postForm("wiki.example.com/acs", own, samlForm, mesh.ana()).echo(t)
	if got.ServedBy != "us-east" || got.BodyBytes != int64(len(samlForm)) {
		t.Errorf("the application got %+v, want the whole form served by us-east", got)
	}
}
