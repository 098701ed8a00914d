package proxy_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

// sendRaw sends text to the proxy unmodified, and returns the response's status and body.
func (mesh *testMesh) sendRaw(text string) (int, string) {
	return sendRawTo(mesh.t, mesh.server.Listener.Addr().String(), text)
}

func sendRawTo(t testing.TB, address, text string) (int, string) {
	t.Helper()
	c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := io.WriteString(c, text); err != nil {
		t.Fatal(err)
	}

	res, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		t.Fatalf("reading the response to %q: %v", text, err)
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		t.Fatal(err)
	}
	return res.StatusCode, string(body)
}

// A client must not be able to claim an identity through a header, in any spelling that an application
// server normalizes to a header that it trusts.
func TestClientIdentityHeadersAreStripped(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookie := mesh.ana()

	names := []string{
		"X-Iapmesh-Jwt-Assertion", "X_Iapmesh_Jwt_Assertion", "X.Iapmesh.Jwt.Assertion", "x-iapmesh_jwt.assertion",
		"X-Iapmesh-Region", "X-Iapmesh-Anything",
		"Cf-Access-Jwt-Assertion", "CF_ACCESS_JWT_ASSERTION", "Cf-Access-Authenticated-User-Email",
		"X-Forwarded-User", "X_Forwarded_User", "X.Forwarded.User", "X-Forwarded_User", "X-Forwarded-Email",
		"X-Forwarded-Groups",
		"X-Forwarded-Preferred-Username", "X-Forwarded-Access-Token", "X-Forwarded-Uri", "X-Forwarded-Method",
		"X-Forwarded-Port", "X-Forwarded-Prefix",
		"X-Forwarded-For", "X_Forwarded_For", "X-Forwarded-Host", "X-Forwarded-Proto", "X_Forwarded_Proto",
		"X-Forwarded", "Forwarded",
		"X-Auth-Request-User", "X_Auth_Request_Email", "X-Auth-Request-Groups", "X-Auth-Request-Access-Token",
		"Remote-User", "Remote_User", "Remote.User", "REMOTE_USER", "Remote-Groups", "Remote-Email", "Remote-Name",
		"X-Remote-User",
		"X-Goog-Iap-Jwt-Assertion", "X_Goog_IAP_JWT_Assertion", "X-Goog-Authenticated-User-Email",
		"X-Goog-Authenticated-User-Id",
		"X-Pomerium-Jwt-Assertion", "X_Pomerium_Claim_Email", "X-Webauth-User", "X-Amzn-Oidc-Data",
		"X-Ms-Client-Principal", "X-Ms-Client-Principal-Name",
		"X-Acme-Subject", "X_Acme_Subject", "x.acme.subject", "X!Acme~Subject",
		"X-Real-Ip", "True-Client-Ip", "Proxy", "X-Original-Url", "X-Rewrite-Url", "X-Http-Method-Override",
		"X_HTTP_Method_Override",
		"X-Original-Method", "X_Original_Forwarded_For", "X-Envoy-External-Address", "X-Appengine-User-Email",
		"X-Ssl-Client-Dn", "SSL_CLIENT_VERIFY", "X-Client-Cert",
		"OIDC_CLAIM_email", "Oidc-Access-Token", "X-Consumer-Username", "X-Authenticated-Userid",
		"X-Credential-Identifier", "Iv-User", "SM_USER", "Sm_universalid",
		"Shib-Identity-Provider", "WL-Proxy-Client-IP", "WL_Proxy_SSL", "Http-Remote-User", "X-Userinfo",
		"X-Id-Token", "X-Apigateway-Api-Userinfo", "X-Endpoint-Api-Userinfo",
		"X-Auth-User", "X-Auth-Email", "X-Auth-Username", "X-Auth-Groups", "X-Sso-User", "Fastly-Client-Ip",
		"Fly-Client-Ip", "X-Azure-Clientip", "X-Originating-Ip",
		"Proxy-Client-Ip", "X-Proxyuser-Ip", "X-Scheme", "X-Url-Scheme", "Front-End-Https",
		"X-Ms-Token-Aad-Access-Token", "X_MS_TOKEN_GOOGLE_ID_TOKEN", "X-Arr-Clientcert", "X.Arr.ClientCert",
		"X-Amzn-Mtls-Clientcert-Subject", "Teleport-Jwt-Assertion",
		"TELEPORT_JWT_ASSERTION", "X-Authelia-Username", "Authentik-Username", "X-Authentik-Email",
		"X-Token-Subject", "X-Token-User-Roles", "X-Client-Dn",
		"X_Client_DN", "X-User", "X-User-Id", "X_User_Id", "X-User-Email", "X-Username", "X.Username", "X-Email",
		"X-Middleware-Subrequest",
		"X-Middleware-Subrequest-Id", "Client-Cert", "Cf-Client-Cert-Sha256", "Kubeflow-Userid", "L5d-Client-Id",
		"L5d-Dst-Override", "X-Proxy-Roles", "$WSRU",
		"Tailscale-App-Capabilities", "X-Amzn-Ava-User-Context", "X-Rh-Identity", "Eppn", "OAM_REMOTE_USER",
		"X-Sendfile-Type", "X-Ldap-Url", "SSLClientCertSubject",
		"Auth-User", "AUTH_MAIL", "Ngrok-Auth-User-Email", "X-Proxiedentitieschain", "X-Userid", "X-Astro-Path",
		"x_astro_locals", "X-Script-Name",
		"X-React-Router-Prerender-Data", "X-Request-Id", "Transfer_Encoding", "Content_Length", "Authorization_",
		"Host_",
	}
	// Test both signed in and anonymous: the client's headers must be removed even when the proxy sets none of
	// its own.
	for _, host := range []string{"billing.example.com", "open.example.com"} {
		for _, name := range names {
			t.Run(host+" "+name, func(t *testing.T) {
				r := mesh.request(http.MethodGet, host, "/", nil)
				r.Header = http.Header{name: {"evil"}, "Connection": {"keep-alive"}}
				if host == "billing.example.com" {
					r.AddCookie(cookie)
				}
				for header, values := range mesh.do(r).echo(t).Headers {
					if slices.Contains(values, "evil") && !strings.HasSuffix(name, "_") {
						t.Errorf("the client's header %s reached the application as %s, want it removed", name, header)
					}
				}
			})
		}
	}
}

// Headers that clients legitimately send must be forwarded, even if their names resemble identity headers.
func TestOrdinaryHeadersAreForwarded(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	r := mesh.request(http.MethodGet, "open.example.com", "/", nil)
	names := []string{
		"X-User-Agent", "X-User-Token", "X-Usernames", "X-Email-Id", "X-Client-Version", "X-Client-Data",
		"X-Client-Id", "X-Client-Name", "X-Requested-With", "X-Csrf-Token",
		"X-Auth-Token", "X-Access-Token", "X-Api-Key", "X-Token", "Authorization", "X-Amz-Date",
		"X-Amz-Security-Token", "X-Amzn-Trace-Id", "X-Ms-Version", "X-Ms-Client-Request-Id",
		"X-Ms-Blob-Type", "X-Goog-Api-Key", "X-Grafana-Org-Id", "X-Github-Event", "X-Hub-Signature-256",
		"X-Nextjs-Data", "X-Middleware-Prefetch", "X-Correlation-Id",
		"X-Tenant-Id", "X-Scope-Orgid", "X-Proxy-Cache", "X-Hostname", "X-Accel-Buffering", "Traceparent",
		"Idempotency-Key", "Origin", "Referer", "Dpop",
	}

	for _, name := range names {
		r.Header[name] = []string{"kept"}
	}

	saw := mesh.do(r).echo(t).Headers
	for _, name := range names {
		if !slices.Equal(saw[name], []string{"kept"}) {
			t.Errorf("header %s at the application = %q, want \"kept\"", name, saw[name])
		}
	}
}

func TestConnectionHeaderCannotRemoveProxyHeaders(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	r := mesh.request(http.MethodGet, "billing.example.com", "/", mesh.ana())
	r.Header["Connection"] = []string{"X-Iapmesh-Jwt-Assertion, X-Forwarded-For, X-Forwarded-User, " +
		"Remote-Name, Cookie, X-Request-Id", "X-Acme-Subject, X-Iapmesh-Region"}

	saw := mesh.do(r).echo(t)
	for _, name := range []string{"X-Iapmesh-Jwt-Assertion", "X-Forwarded-For", "X-Forwarded-User",
		"Remote-Name", "X-Request-Id", "X-Acme-Subject", "X-Iapmesh-Region"} {
		if saw.Headers.Get(name) == "" {
			t.Errorf("the application did not receive %s, want it kept although the client listed it in Connection", name)
		}
	}
	if saw.Headers.Get("Connection") != "" {
		t.Errorf("the application received Connection: %q, want the header removed", saw.Headers["Connection"])
	}
}

func TestForwardedForIsTrustedOnlyFromTrustedProxies(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		trusted    string
		chain      []string
		wantFor    string
		wantSource string
	}{
		"nobody is trusted":  {"", []string{"203.0.113.9"}, "127.0.0.1", "127.0.0.1"},
		"others are trusted": {"10.0.0.0/8", []string{"203.0.113.9"}, "127.0.0.1", "127.0.0.1"},
		"the peer is":        {"127.0.0.0/8", []string{"203.0.113.9"}, "203.0.113.9, 127.0.0.1", "203.0.113.9"},
		"the client's own claims are not": {"127.0.0.0/8", []string{"6.6.6.6, 203.0.113.9"},
			"6.6.6.6, 203.0.113.9, 127.0.0.1", "203.0.113.9"},
		"through two proxies": {"127.0.0.0/8, 10.0.0.0/8", []string{"6.6.6.6", "203.0.113.9, 10.1.1.1"},
			"6.6.6.6, 203.0.113.9, 10.1.1.1, 127.0.0.1", "203.0.113.9"},
		"mapped addresses are the same": {"127.0.0.0/8", []string{"::ffff:203.0.113.9"},
			"::ffff:203.0.113.9, 127.0.0.1", "203.0.113.9"},
		"what is no address says nothing": {"127.0.0.0/8", []string{"unknown"}, "unknown, 127.0.0.1", "127.0.0.1"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{trusted: tc.trusted})
			r := mesh.request(http.MethodGet, "billing.example.com", "/", mesh.ana())
			r.Header["X-Forwarded-For"] = tc.chain
			r.Header.Set("X-Forwarded-Host", "shop.example.com")
			r.Header.Set("X-Forwarded-Proto", "https")
			r.Header.Set("X-Request-Id", "theirs-1")

			res := mesh.do(r)
			h := res.echo(t).Headers
			forwarded := "for=" + strings.ReplaceAll(tc.wantFor, ", ", ", for=") + ";host=billing.example.com;proto=http"
			if h.Get("X-Forwarded-For") != tc.wantFor || h.Get("Forwarded") != strings.Replace(forwarded,
				"::ffff:203.0.113.9", `"[::ffff:203.0.113.9]"`, 1) {
				t.Errorf("X-Forwarded-For = %q and Forwarded = %q, want both to list %q",
					h["X-Forwarded-For"], h["Forwarded"], tc.wantFor)
			}
			// The host and scheme always come from the request that the node sees, because users sign in at that
			// address, and a load balancer may pass on values that a client forged.
			if h.Get("X-Forwarded-Host") != "billing.example.com" || h.Get("X-Forwarded-Proto") != "http" {
				t.Errorf("X-Forwarded-Host = %q and X-Forwarded-Proto = %q, want billing.example.com and http",
					h["X-Forwarded-Host"], h["X-Forwarded-Proto"])
			}
			if id := res.Header.Get("X-Request-Id"); id == "" || id == "theirs-1" { // the incoming ID may come from the client
				t.Errorf("X-Request-Id = %q, want a new ID generated by the proxy", id)
			}
			if got := mesh.awaitRecords("decision", 1)[0].SourceIP; got != tc.wantSource {
				t.Errorf("recorded source %s, want %s", got, tc.wantSource)
			}
		})
	}
}

func TestApplicationCookiesAndHeadersAreForwarded(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	r := mesh.request(http.MethodGet, "billing.example.com", "/", nil)
	r.Header.Set("Cookie", `a="1"; `+session.CookieName+"="+mesh.ana().Value+`; b=2;c=3; __host-IAPMESH_state=x`)
	r.Header.Set("Authorization", "Bearer of-the-application")
	r.Header["X_custom"] = []string{"kept"}

	saw := mesh.do(r).echo(t)
	if got := saw.Headers.Get("Cookie"); got != `a="1"; b=2;c=3` {
		t.Errorf("Cookie at the application = %q, want only the cookies a, b and c, unchanged", got)
	}
	if saw.Headers.Get("Authorization") != "Bearer of-the-application" ||
		!slices.Equal(saw.Headers["X_custom"], []string{"kept"}) {
		t.Errorf("headers at the application = %v, want Authorization and X_custom unchanged", saw.Headers)
	}
}

// An application must not be able to impersonate the mesh to users either.
func TestApplicationCannotSetMeshHeadersOrCookies(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		h := w.Header()
		h.Set("X-Iapmesh-Response", "denied")
		h.Set("X-Iapmesh-Region", "mars")
		h.Set("X-Iapmesh-Receipt", "invoice 7 paid")
		h.Set("X-Request-Id", "mine")
		h["Set-Cookie"] = []string{"theirs=1", "__Host-iapmesh_session=evil; Path=/; Secure",
			" __HOST-iapmesh_state=evil"}
	})})

	res := mesh.get("billing.example.com", "/", mesh.ana())
	h := res.Header
	if h.Get("X-Iapmesh-Response") != "" || !slices.Equal(h["X-Iapmesh-Region"], []string{"eu-west"}) ||
		!slices.Equal(h["Set-Cookie"], []string{"theirs=1"}) ||
		h.Get("X-Iapmesh-Receipt") != "" || slices.Contains(h["X-Request-Id"], "mine") {
		t.Errorf("response headers = %v, want none of the application's values for the mesh's headers and cookies", h)
	}
	if got := mesh.awaitRecords("outcome", 1)[0].UpstreamReceipt; got != "invoice 7 paid" {
		t.Errorf("recorded upstream receipt = %q, want \"invoice 7 paid\"", got)
	}
}

func TestAmbiguousPathsAreRejected(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.ReplaceAll(routesYAML, "hosts: [open.example.com]", "hosts: [open.example.com]\nallow_paths: [encoded_slash, double_slash, semicolon, backslash]") + `---
kind: Route
name: private
hosts: [open.example.com]
path: /private
upstreams: [{url: http://APP}]
allow: [{groups: [okta/finance]}]
allow_paths: [encoded_slash, double_slash, semicolon, backslash]
---
kind: Route
name: public
hosts: [open.example.com]
path: /p
upstreams: [{url: http://APP}]
allow: [{anyone: true, paths: [/p/public/]}]
allow_paths: [encoded_slash, semicolon, backslash]
`})

	cookie := mesh.ana()
	const ok, bad, other = http.StatusOK, http.StatusBadRequest, http.StatusUnauthorized
	for _, tc := range []struct {
		target         string
		strict, opened int // the expected status at a route without allow_paths, and at a route that allows every form
	}{
		{"/", ok, ok}, {"/a", ok, ok}, {"/a/", ok, ok}, {"/a/b?x=/../y", ok, ok}, {"/a?b?c", ok, ok},
		{"/a?", ok, ok}, {"/?//%2f;%00\\", ok, ok},
		{"/%41", ok, ok}, {"/caf%C3%A9", ok, ok}, {"/a%20b", ok, ok}, {"/a%3Fb", ok, ok}, {"/a%23b", ok, ok},
		{"/100%25", ok, ok}, {"/a|b", ok, ok},
		{"/a^b", ok, ok}, {"/a[1]", ok, ok}, {"/{a}", ok, ok}, {"/a+b,c:d@e!$&'()*=~", ok, ok},
		{"/.well-known/x", ok, ok}, {"/...", ok, ok}, {"/a..b", ok, ok}, {"/.hidden", ok, ok},
		{"/.", bad, bad}, {"/..", bad, bad}, {"/a/../b", bad, bad}, {"/a/..", bad, bad}, {"/a/./b", bad, bad},
		{"/../a", bad, bad},
		{"/a/%2e%2e/b", bad, bad}, {"/a/.%2e/b", bad, bad}, {"/%2E/b", bad, bad}, {"/a%2eb", ok, ok},
		{"/%2ehidden%2E", ok, ok},
		{"/a/%2e%2E", bad, bad}, {"/a/%2e;x/b", bad, bad}, {"/a/%2e%2e%20/b", bad, bad},
		{"/a/..;/b", bad, bad}, {"/a/..;x=1/b", bad, bad}, {"/a/..%3b/b", bad, bad}, {"/a/;/b", bad, bad},
		{"/;", bad, bad}, {"/a%2f..%2fb", bad, bad}, {"/a/..%20/b", bad, bad}, {"/a/%20./b", bad, bad},
		{"/a%2f%2e%2e%2fb", bad, bad},
		{"/a%5cb", bad, ok}, {"/a%5C..%5Cb", bad, bad}, {"/a\\b", bad, bad}, {"/a%00b", bad, bad},
		{"/a%0ab", bad, bad}, {"/a%7fb", bad, bad},
		{"/a%252fb", bad, bad}, {"/a%252e%252e/b", bad, bad}, {"/%2561dmin", bad, bad}, {"/a%25%32%66", bad, bad},
		{"/a%c0%aeb", bad, bad}, {"/a%e0%80%aeb", bad, bad}, {"/caf%E9", bad, bad}, {"/a#b", bad, bad},
		{"/a?b#c", bad, bad},
		{"/api/v4/projects/a%2Fb/files/README%2Emd", bad, ok}, // as GitLab clients send it
		{"/a%2fb", bad, ok}, {"/a%2Fb", bad, ok}, {"/a//b", bad, ok}, {"//a", bad, ok}, {"/a;v=1/b", bad, ok},
		{"/a%3bv=1", bad, ok}, {"//a;b%2fc", bad, ok}, {"/a%2f/b", bad, ok},
		// An allowed form must not reach another route: both interpretations of the path must match the same
		// route.
		{"/private/x", ok, other}, {"/private;v=1/x", bad, bad}, {"/private%2fx", bad, bad},
		{"//private/x", bad, other}, {"/private%5Cx", bad, bad},
		// Nor may it widen a policy: the policy must allow both interpretations of the path.
		{"/p/public/x", ok, ok}, {"/p/public%2fx", bad, other}, {"/p/public;v=1/x", bad, other}, {"/p/public%5cx", bad, other},
		{"/p/public/x;v=1", bad, ok}, {"/p/public/..%2fx", bad, bad},
	} {
		for host, want := range map[string]int{"billing.example.com": tc.strict, "open.example.com": tc.opened} {
			t.Run(host+tc.target, func(t *testing.T) {
				text := fmt.Sprintf("GET %s HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n", tc.target, host)
				if host == "billing.example.com" {
					text += "Cookie: " + cookie.String() + "\r\n"
				}

				status, body := mesh.sendRaw(text + "\r\n")
				if status != want {
					t.Fatalf("status %d, want %d: %s", status, want, body)
				}
				if status == ok && !strings.Contains(body, `"request_uri": `+quoted(tc.target)) {
					t.Errorf("the application received a different request URI, want it forwarded unchanged: %s", body)
				}
				if tc.strict == bad && tc.opened != bad && want == bad && !strings.Contains(body, "to allow_paths of the route") {
					t.Errorf("the error page does not suggest allow_paths, want it to name that setting: %s", body)
				}
			})
		}
	}
}

// quoted returns s as it appears in the echo application's JSON.
func quoted(s string) string {
	return `"` + strings.NewReplacer(`\`, `\\`, "&", `\u0026`, "<", `\u003c`).Replace(s) + `"`
}

func TestRequestLineAndHostHeaderAreValidated(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	for name, tc := range map[string]struct {
		text string
		want int
	}{
		"as usual":             {"GET / HTTP/1.1\r\nHost: open.example.com\r\n", 200},
		"case":                 {"GET / HTTP/1.1\r\nHost: OPEN.example.COM\r\n", 200},
		"port":                 {"GET / HTTP/1.1\r\nHost: open.example.com:8443\r\n", 200},
		"final dot":            {"GET / HTTP/1.1\r\nHost: open.example.com.\r\n", 200},
		"final dot and port":   {"GET / HTTP/1.1\r\nHost: open.example.com.:443\r\n", 200},
		"wildcard":             {"GET / HTTP/1.1\r\nHost: x.apps.example.com\r\n", 401},
		"wildcard, two labels": {"GET / HTTP/1.1\r\nHost: y.x.apps.example.com\r\n", 404},
		"unknown":              {"GET / HTTP/1.1\r\nHost: evil.example.com\r\n", 404},
		"unknown, own path":    {"GET /.well-known/iapmesh HTTP/1.1\r\nHost: evil.example.com\r\n", 404},
		"none":                 {"GET / HTTP/1.1\r\n", 400},
		"empty":                {"GET / HTTP/1.1\r\nHost:\r\n", 400},
		"two": {"GET / HTTP/1.1\r\nHost: open.example.com\r\nHost: billing.example.com\r\n",
			400},
		"not a port":              {"GET / HTTP/1.1\r\nHost: open.example.com:80x\r\n", 400},
		"user":                    {"GET / HTTP/1.1\r\nHost: a@open.example.com\r\n", 400},
		"slash":                   {"GET / HTTP/1.1\r\nHost: open.example.com/x\r\n", 400},
		"absolute form":           {"GET https://open.example.com/ HTTP/1.1\r\nHost: open.example.com\r\n", 200},
		"absolute, no path":       {"GET https://open.example.com?a HTTP/1.1\r\nHost: open.example.com\r\n", 200},
		"absolute, another Host":  {"GET https://billing.example.com/ HTTP/1.1\r\nHost: open.example.com\r\n", 401},
		"absolute, dot segment":   {"GET https://open.example.com/a/../b HTTP/1.1\r\nHost: open.example.com\r\n", 400},
		"absolute, user":          {"GET https://a@open.example.com/ HTTP/1.1\r\nHost: open.example.com\r\n", 400},
		"absolute, not HTTPS":     {"GET http://open.example.com/ HTTP/1.1\r\nHost: open.example.com\r\n", 400},
		"no slash":                {"GET a HTTP/1.1\r\nHost: open.example.com\r\n", 400},
		"asterisk":                {"OPTIONS * HTTP/1.1\r\nHost: open.example.com\r\n", 200},
		"asterisk, GET":           {"GET * HTTP/1.1\r\nHost: open.example.com\r\n", 405},
		"connect":                 {"CONNECT open.example.com:443 HTTP/1.1\r\nHost: open.example.com:443\r\n", 405},
		"connect, path":           {"CONNECT / HTTP/1.1\r\nHost: open.example.com\r\n", 405},
		"trace":                   {"TRACE / HTTP/1.1\r\nHost: open.example.com\r\n", 405},
		"track":                   {"TRACK / HTTP/1.1\r\nHost: open.example.com\r\n", 405},
		"other methods":           {"PURGE / HTTP/1.1\r\nHost: open.example.com\r\n", 200},
		"method with a dash":      {"VERSION-CONTROL / HTTP/1.1\r\nHost: open.example.com\r\n", 200},
		"method with underscores": {"RPC_IN_DATA / HTTP/1.1\r\nHost: open.example.com\r\n", 200},
		"method in lower case":    {"get / HTTP/1.1\r\nHost: open.example.com\r\n", 405},
		"method in mixed case":    {"Delete / HTTP/1.1\r\nHost: open.example.com\r\n", 405},
		"method with a mark":      {"DELETE. / HTTP/1.1\r\nHost: open.example.com\r\n", 405},
	} {
		t.Run(name, func(t *testing.T) {
			if status, body := mesh.sendRaw(tc.text + "Connection: close\r\n\r\n"); status != tc.want {
				t.Errorf("status %d, want %d: %s", status, tc.want, body)
			}
		})
	}
}

// FuzzPath checks that every accepted path reaches the application byte for byte, and that net/url finds no
// dot segments, backslashes, NULs or double encoding in it.
func FuzzPath(f *testing.F) {
	for _, seed := range []string{"/", "/a/b", "/a%2fb", "//a", "/a;b/c", "/%2e%2e/", "/a%252f", "/a|b",
		"/{x}?y", "/caf%C3%A9", "/..;/a", "/a?#", "/%c0%ae", "//\""} {
		f.Add(seed)
	}
	mesh := newTestMesh(f, options{plain: true, routes: strings.ReplaceAll(routesYAML, "hosts: [open.example.com]",
		"hosts: [open.example.com]\nallow_paths: [encoded_slash, double_slash, semicolon]"),
		app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.RequestURI) })})
	address := mesh.server.Listener.Addr().String()

	f.Fuzz(func(t *testing.T, target string) {
		if strings.ContainsAny(target, " \r\n\t") || strings.HasPrefix(target, "/.iapmesh") ||
			strings.HasPrefix(target, "/.well-known/iapmesh") || len(target) > 8000 {
			t.Skip("the input would end the request line, is too long, or is one of the mesh's own paths")
		}

		status, body := sendRawTo(t, address, "GET "+target+
			" HTTP/1.1\r\nHost: open.example.com\r\nConnection: close\r\n\r\n")
		if status != http.StatusOK {
			return
		}
		if body != target {
			t.Fatalf("the target %q reached the application as %q, want it unchanged", target, body)
		}

		u, err := url.ParseRequestURI(target)
		if err != nil {
			t.Fatalf("the target %q was accepted, but net/url cannot parse it: %v", target, err)
		}
		for segment := range strings.SplitSeq(u.Path, "/") {
			name, _, _ := strings.Cut(segment, ";")
			if name == "." || name == ".." || strings.ContainsAny(name, "\\\x00") {
				t.Fatalf("the target %q was accepted with the unsafe segment %q, want it rejected", target, segment)
			}
		}
		if again, err := url.PathUnescape(u.Path); err == nil && again != u.Path {
			t.Fatalf("the target %q was accepted but changes to %q when decoded twice, want it rejected", target, again)
		}
	})
}

// FuzzHeader checks that no header reaches the application if an application server could normalize its
// name to a reserved identity header.
func FuzzHeader(f *testing.F) {
	for _, seed := range []string{"X-Forwarded-User", "X_Forwarded_User", "x.iapmesh.jwt.assertion",
		"REMOTE_USER", "X!Acme~Subject", "Cf|Access|Jwt|Assertion", "X-Custom", "Transfer_Encoding"} {
		f.Add(seed)
	}
	mesh := newTestMesh(f, options{plain: true, app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for name, values := range r.Header {
			if slices.Contains(values, "evil") {
				fmt.Fprintln(w, name)
			}
		}
	})})
	address := mesh.server.Listener.Addr().String()

	f.Fuzz(func(t *testing.T, name string) {
		if strings.ContainsAny(name, ": \r\n\t") || name == "" || slices.Contains([]string{"Host", "Content-Length",
			"Transfer-Encoding", "Connection"}, http.CanonicalHeaderKey(name)) {
			t.Skip("the header name would change the structure of the request")
		}

		_, body := sendRawTo(t, address, "GET / HTTP/1.1\r\nHost: open.example.com\r\nConnection: close\r\n"+name+
			": evil\r\n\r\n")
		for arrived := range strings.Lines(body) {
			folded := strings.Map(func(r rune) rune {
				switch {
				case r >= 'a' && r <= 'z', r >= '0' && r <= '9':
					return r
				case r >= 'A' && r <= 'Z':
					return r + 'a' - 'A'
				}
				return '-'
			}, strings.TrimSpace(arrived))
			for _, ours := range []string{"x-iapmesh-", "x-forwarded-", "remote-", "cf-access-", "x-acme-subject",
				"x-auth-request-", "x-goog-", "x-pomerium-"} {
				if strings.HasPrefix(folded, ours) && (ours != "x-goog-" || strings.HasPrefix(folded, "x-goog-iap-")) &&
					(ours != "x-acme-subject" || folded == ours) {
					t.Fatalf("the header %q reached the application as the reserved name %q, want it removed", name, arrived)
				}
			}
		}
	})
}
