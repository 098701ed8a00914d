package e2e_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestIngressInteropForwardAuthWorksWithRealIngresses has real ingresses check each request with a node (forward authentication), using the
// configurations in docs/ingress.md. It tests Debian's and conda-forge's builds, because Debian's are years
// older and behave differently.
func TestIngressInteropForwardAuthWorksWithRealIngresses(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	guide, err := os.ReadFile("../docs/ingress.md")
	if err != nil {
		t.Fatal(err)
	}

	m := harness.StartMesh(t)
	west, east, south := m.In("eu-west"), m.In("us-east"), m.In("ap-south")
	application := ingressForwardsEcho(m)
	authority, err := ca.Open(filepath.Dir(m.CAFile))
	if err != nil {
		t.Fatal(err)
	}
	cert, key, err := authority.WriteLeaf(m.Dir, "ingress", m.Hosts.Echo, m.Hosts.SignIn)
	if err != nil {
		t.Fatal(err)
	}

	roots := sendsTwoIntermediates(m, "open.localhost")
	if err := os.MkdirAll(filepath.Join(m.Dir, "var/tmp/nginx"), 0o700); err != nil { // for conda-forge's nginx
		t.Fatal(err)
	}
	both := filepath.Join(m.Dir, "ingress-both.pem")
	harness.WriteJoined(t, both, cert, key)
	script, err := filepath.Abs("../deploy/haproxy/iapmesh.lua")
	if err != nil {
		t.Fatal(err)
	}

	host, first, err := net.SplitHostPort(west.Proxy)
	if err != nil {
		t.Fatal(err)
	}
	// The identity provider accepts redirect URIs on ten ports, of which the nodes use the first three.
	port, err := strconv.Atoi(first)
	if err != nil {
		t.Fatal(err)
	}

	parentT := t // the ingresses must outlive their subtests
	ingresses := map[string]harness.Region{}
	type example struct {
		name          string
		first, second harness.Region // the nodes that the ingress checks requests with
		before, after string
		replace       []string
		args          []string
	}
	byName := map[string]example{}
	for _, e := range []example{
		{"nginx", east, west, "daemon off;\nuser root;\npid nginx.pid;\nerror_log stderr;\nevents {}\nhttp {\naccess_log off;\n", "}\n",
			[]string{
				"listen 443", "listen ADDRESS", "server 10.0.0.11:443", "server FIRST", "server 10.0.0.12:443", "server SECOND",
				"/etc/nginx/tls/apps.crt", cert, "/etc/nginx/tls/apps.key", key,
				"/etc/nginx/tls/auth.crt", cert, "/etc/nginx/tls/auth.key", key,
				"/etc/ssl/certs/ca-certificates.crt", roots,
			}, []string{"-p", m.Dir, "-e", "stderr", "-c", "CONFIG"}},
		{"caddy", west, east, "{\n\tadmin off\n\tauto_https disable_redirects\n}\n", "",
			[]string{
				"\nbilling.example.com {", "\nhttps://" + m.Hosts.Echo + ":PORT {\n\ttls " + cert + " " + key,
				"\nauth.example.com {", "\nhttps://" + m.Hosts.SignIn + ":PORT {\n\ttls " + cert + " " + key,
				"https://10.0.0.11", "https://FIRST", "https://10.0.0.12", "https://SECOND",
				"tls_server_name auth.example.com", "tls_server_name auth.example.com\n\t\ttls_trusted_ca_certs " + roots,
			}, []string{"run", "--adapter", "caddyfile", "--config", "CONFIG"}},
		{"haproxy", west, south, "", "", []string{
			"bind :443", "bind ADDRESS", "10.0.0.11:443", "FIRST", "10.0.0.12:443", "SECOND", "/etc/haproxy/iapmesh.lua", script,
			"/etc/haproxy/tls/", both, "/etc/ssl/certs/ca-certificates.crt", roots,
		}, []string{"-db", "-f", "CONFIG"}},
		{"traefik", west, west, "tls: {certificates: [{certFile: " + cert + ", keyFile: " + key + "}]}\n", "", []string{
			"https://auth.example.com", "https://FIRST", "  routers:\n", `  routers:
    sign-in-host: {rule: Host(` + "`auth.example.com`) && !Path(`/oauth2/auth`)" + `, tls: {}, service: iapmesh}
`,
		}, []string{"--entryPoints.users.address=ADDRESS",
			"--entryPoints.users.transport.lifeCycle.graceTimeOut=0", "--providers.file.filename=CONFIG"}},
	} {
		byName[e.name] = e
	}

	for i, build := range []string{"nginx-debian", "nginx-conda", "caddy-debian", "caddy-conda", "haproxy-debian",
		"traefik-conda"} {
		t.Run(build, func(t *testing.T) {
			name, from, _ := strings.Cut(build, "-")
			tc, path := byName[name], program(t, name, from)
			at := strconv.Itoa(port + 4 + i)
			in := west
			in.Proxy, in.Name = net.JoinHostPort(host, at), ""
			text := tc.before + strings.Join(examples(t, string(guide), tc.name), "\n") + tc.after
			text = strings.NewReplacer(append(tc.replace, "10.0.0.5:8080", application)...).Replace(text)
			config := filepath.Join(m.Dir, "ingress-"+build+".yml")
			here := strings.NewReplacer("ADDRESS", in.Proxy, "PORT", at, "FIRST", tc.first.Proxy, "SECOND", tc.second.Proxy, "CONFIG", config,
				"nginx.pid", build+".pid",
				"billing.example.com", m.Hosts.Echo, "auth.example.com", m.Hosts.SignIn)
			if err := os.WriteFile(config, []byte(here.Replace(text)), 0o600); err != nil {
				t.Fatal(err)
			}

			args := []string{"SSL_CERT_FILE=" + roots, path} // the CAs that Traefik trusts
			for _, arg := range tc.args {
				args = append(args, here.Replace(arg))
			}
			harness.StartProcess(parentT, m, "env", args...)

			ana := m.Person("ana")
			harness.Eventually(t, harness.ReadyWithin, tc.name+" answers", func() error {
				if a, err := ana.Tries(in, m.Hosts.Echo, "/hello"); err != nil || a.Status != http.StatusUnauthorized {
					return fmt.Errorf("%w: %d %s", err, a.Status, a.Body)
				}
				return nil
			})

			if a := ana.SignsIn(in, m.Hosts.Echo); a.Status != http.StatusOK || a.URL != in.URL(m.Hosts.Echo, "/") {
				t.Fatalf("sign-in ended at %s with status %d, want the application's root and 200: %s", a.URL, a.Status, a.Body)
			}
			long := longAddress("/hello?q=")
			if a := m.Person("ana").SignsInAt(in.URL(m.Hosts.Echo, long)); a.URL != in.URL(m.Hosts.Echo, long) {
				t.Errorf("sign-in with a long URL ended at %.80s with status %d, want the original URL: %.200s",
					a.URL, a.Status, a.Body)
			}
			if e := ana.IsServed(in); tc.name == "haproxy" && e.ServedBy == "" {
				t.Error("ServedBy is empty behind HAProxy, want it set: HAProxy is the only ingress that passes on everything a node would send")
			}

			_, h := sendsRequest(ana, in, http.MethodGet, "", "/hello", nil, http.Header{})
			if tc.name == "nginx" && !slices.Contains(h["Cache-Control"], "private") {
				t.Errorf("Cache-Control of an allowed response = %q, want private", h["Cache-Control"])
			}
			for dest, want := range map[string]bool{"document": true, "empty": true, "script": false} {
				_, h = sendsRequest(ana, in, http.MethodGet, "", "/hello", nil, http.Header{"Sec-Fetch-Dest": {dest}})
				// The application's own no-store comes first.
				if tc.name == "nginx" && slices.Contains(h["Cache-Control"][1:], "no-store") != want {
					t.Errorf("Cache-Control for a %s = %q, want no-store added: %t", dest, h["Cache-Control"], want)
				}
			}
			_, h = sendsRequest(m.Person("bob"), in, http.MethodGet, "", "/hello", nil, http.Header{})
			if tc.name == "nginx" && h.Get("Cache-Control") != "no-store" {
				t.Errorf("Cache-Control of the refusal of an anonymous user = %q, want no-store", h["Cache-Control"])
			}

			ana.OpensWebSocket(in)
			reachesTCP(ana, in, application)
			ana.Asks(in, m.Hosts.Echo, "/private/x", http.StatusForbidden)
			for _, path := range []string{"/oauth2/auth", "/envoy.service.auth.v3.Authorization/Check"} {
				ana.Asks(in, m.Hosts.SignIn, path, http.StatusNotFound)
			}
			isRenewed(ana, in)
			hasATokenForPrograms(ana, in)
			cannotSpoofHeaders(ana, in)

			var own struct{ SID string }
			if err := json.Unmarshal(ana.Asks(in, m.Hosts.Echo, "/.iapmesh/user", http.StatusOK).Body, &own); err != nil {
				t.Fatal(err)
			}
			m.Run("revoke", "session", own.SID, "--wait")
			ana.Asks(in, m.Hosts.Echo, "/hello", http.StatusUnauthorized)
			ingresses[build] = in
		})
	}

	// A user who signed in at one ingress is signed in at all of them, even after nodes are killed.
	ana := m.Person("ana")
	for _, in := range ingresses {
		ana.SignsIn(in, m.Hosts.Echo)
		break
	}

	east.Kill()
	for range 3 {
		for _, in := range ingresses {
			ana.IsServed(in)
		}
	}

	west.Kill()
	for name, in := range ingresses {
		if name == "haproxy-debian" { // HAProxy also checks with the third node, which is still running.
			ana.IsServed(in)
		} else if a, err := ana.Tries(in, m.Hosts.Echo, "/hello"); err != nil || a.Status < http.StatusInternalServerError {
			t.Errorf("%s with all its nodes killed: status = %d, body %s, error %v; want a 5xx status",
				name, a.Status, a.Body, err)
		}
	}
}

// sendsRequest sends a request with the given headers to the echo application's address, as a non-browser
// client would. If host is not empty, it overrides the Host header.
func sendsRequest(p *harness.Person, in harness.Region, method, host, path string, body []byte, headers http.Header) (harness.Answer, http.Header) {
	p.T.Helper()
	r, err := http.NewRequestWithContext(p.T.Context(), method, in.URL(p.Mesh.Hosts.Echo, path), bytes.NewReader(body))
	if err != nil {
		p.T.Fatal(err)
	}
	r.Host, r.Header = host, headers

	res, err := p.Streams.Do(r)
	if err != nil {
		p.T.Fatal(err)
	}
	defer res.Body.Close()
	a, err := harness.ReadAnswer(res)
	if err != nil {
		p.T.Fatal(err)
	}
	return a, res.Header
}

// isRenewed checks that the renewal cookie alone yields a new session.
func isRenewed(p *harness.Person, in harness.Region) {
	p.T.Helper()
	c, ok := p.Browser.Cookie(in.URL(p.Mesh.Hosts.Echo, "/"), "__Host-iapmesh_renewal")
	if !ok {
		p.T.Fatalf("%s has no renewal cookie after sign-in", p.Username)
	}

	other := p.Mesh.Person("ana") // another browser
	a, h := sendsRequest(other, in, http.MethodGet, "", "/hello", nil, http.Header{"Cookie": {c.Name + "=" + c.Value}})
	if got := h["Set-Cookie"]; a.Status != http.StatusOK || len(got) != 1 ||
		!strings.HasPrefix(got[0], "__Host-iapmesh_session=") {
		p.T.Errorf("request with only %s: status = %d, Set-Cookie = %q; want 200 and one session cookie",
			c.Name, a.Status, got)
	}
}

// hasATokenForPrograms checks that git is prompted for a password, and that a client can send the session
// token in Proxy-Authorization when the application needs the Authorization header itself.
func hasATokenForPrograms(p *harness.Person, in harness.Region) {
	p.T.Helper()
	program := p.Mesh.Person("ana") // without cookies
	a, h := sendsRequest(program, in, http.MethodGet, "", "/hello", nil, http.Header{"User-Agent": {"git/2.39.5"}})
	if got := strings.Join(h["Www-Authenticate"], ", "); a.Status != http.StatusUnauthorized ||
		!strings.HasPrefix(got, `Basic realm="iapmesh"`) {
		p.T.Errorf("anonymous git request: status = %d, WWW-Authenticate = %q; want 401 and a Basic challenge",
			a.Status, got)
	}

	c, _ := p.Browser.Cookie(in.URL(p.Mesh.Hosts.Echo, "/"), "__Host-iapmesh_session")
	a, _ = sendsRequest(program, in, http.MethodGet, "", "/hello", nil, http.Header{
		"Proxy-Authorization": {"Bearer " + c.Value}, "Authorization": {"Basic YTpi"}})
	var e app.Echo
	if err := json.Unmarshal(a.Body, &e); err != nil || !e.Verified || e.Headers.Get("Authorization") != "Basic YTpi" ||
		len(e.Headers["Proxy-Authorization"]) > 0 {
		p.T.Errorf("token in Proxy-Authorization: status %d, body %s, error %v; want a verified request that keeps Authorization and drops Proxy-Authorization",
			a.Status, a.Body, err)
	}
}

// cannotSpoofHeaders tries to mislead the ingress, the node and the application with forged headers.
func cannotSpoofHeaders(p *harness.Person, in harness.Region) {
	p.T.Helper()
	a, _ := sendsRequest(p, in, http.MethodPost, "", "/hello", make([]byte, 300_000), http.Header{
		"X-Iapmesh-Jwt-Assertion": {"forged", "forged"}, "Proxy-Authorization": {"Basic YTpi"},
		"Cookie": {"a=1"}, "Authorization": {"Basic YTpi"}, "X_Iapmesh_Jwt-Assertion": {"forged"},
		// 192.0.2.1 is denied, so trusting these headers would fail the request.
		"X-Forwarded-For": {"192.0.2.1"}, "X-Real-Ip": {"192.0.2.1"}, "Forwarded": {"for=192.0.2.1"},
	})
	var e app.Echo
	if err := json.Unmarshal(a.Body, &e); err != nil || a.Status != http.StatusOK {
		p.T.Fatalf("POST with forged headers: status = %d, body %s, error %v; want 200", a.Status, a.Body, err)
	}
	for name, values := range e.Headers {
		if strings.Contains(name, "_") && values[0] != "" {
			p.T.Errorf("the application received the header %s: %q, want it dropped because underscores may be read as dashes",
				name, values)
		}
	}
	if !e.Verified || e.Claims.Email != p.Username || e.BodyBytes != 300_000 || len(e.Headers[app.AssertionHeader]) != 1 ||
		len(e.Headers["Proxy-Authorization"])+len(e.Headers["Upgrade"]) > 0 ||
		e.Headers.Get("Cookie") != "a=1" || e.Headers.Get("Authorization") != "Basic YTpi" {
		p.T.Errorf("the application received %+v, want the user's single verified assertion, the full body, the original Cookie and Authorization, and no Proxy-Authorization or Upgrade",
			e)
	}

	// After an upgrade to h2c, the application would receive requests that were never authorized.
	a, _ = sendsRequest(p, in, http.MethodGet, "", "/hello", nil, http.Header{"Connection": {"Upgrade"},
		"Upgrade": {"h2c"}, "Http2-Settings": {"AAMAAABkAAQAoAAAAAIAAAAA"}})
	e = app.Echo{}
	if err := json.Unmarshal(a.Body, &e); a.Status == http.StatusOK && (err != nil || len(e.Headers["Upgrade"]) > 0) ||
		a.Status == http.StatusSwitchingProtocols {
		p.T.Errorf("h2c upgrade: status = %d, the application received %+v; want the Upgrade header not forwarded",
			a.Status, e)
	}

	a, _ = sendsRequest(p, in, http.MethodGet, "", "/hello", nil, http.Header{"Connection": {"X-Iapmesh-Jwt-Assertion"}})
	e = app.Echo{}
	if err := json.Unmarshal(a.Body, &e); err != nil || len(e.Headers["X-Iapmesh-Jwt-Assertion"]) != 1 {
		p.T.Errorf("Connection header that names the assertion: status %d, body %s; want the assertion still delivered",
			a.Status, a.Body)
	}

	for _, n := range []int{50, 64, 75, 95} { // The node's response to the ingress lists each of these headers.
		many := http.Header{}
		for i := range n {
			many.Set(fmt.Sprintf("X-Iapmesh-%d", i), "x")
		}
		if a, _ := sendsRequest(p, in, http.MethodGet, "", "/private/x", nil, many); a.Status < http.StatusBadRequest {
			p.T.Errorf("/private/x with %d forged X-Iapmesh headers: status = %d, want a refusal: %s", n, a.Status, a.Body)
		}
		if a, _ := sendsRequest(p, in, http.MethodGet, "", "/hello", nil, many); n < 64 && a.Status != http.StatusOK {
			p.T.Errorf("/hello with %d forged X-Iapmesh headers: status = %d, want 200: %s", n, a.Status, a.Body)
		}
	}

	for _, path := range []string{"//private/x", "/x/../private/x", "/./private/x", "/%70rivate/x", "/private%2fx",
		"/%2fprivate/x", "/private;a/x", "/PRIVATE/x", "/.iapmesh/../private/x", "/.iapmesh/%2e%2e/private/x"} {
		if a, _ := sendsRequest(p, in, http.MethodGet, "", path, nil, http.Header{}); a.Status < http.StatusBadRequest {
			p.T.Errorf("GET %s: status = %d, want a refusal: %s", path, a.Status, a.Body)
		}
	}

	// A user who forges the original-URL headers that this ingress does not set can only get their own request
	// refused.
	if a, _ := sendsRequest(p, in, http.MethodGet, "", "/private/x", nil, http.Header{
		"X-Original-Url": {"https://" + p.Mesh.Hosts.Echo + "/"}, "X-Original-Method": {"GET"},
		"X-Forwarded-Uri": {"/"}, "X-Forwarded-Method": {"GET"},
	}); a.Status != http.StatusBadRequest && a.Status != http.StatusForbidden {
		p.T.Errorf("/private/x with a forged original URL: status = %d, want 400 or 403: %s", a.Status, a.Body)
	}

	// Naming a public host that the ingress does not serve must not bypass the rules either.
	_, port, _ := net.SplitHostPort(in.Proxy)
	if a, _ := sendsRequest(p, in, http.MethodGet, "open.localhost:"+port, "/private/x", nil, nil); a.Status == http.StatusOK &&
		len(a.Body) > 0 {
		p.T.Errorf("/private/x with the Host of a public route: status = %d, body %s; want no content from the application",
			a.Status, a.Body)
	}
}

// ingressForwardsEcho removes the upstreams from the echo route, because the ingress forwards to the
// application itself, and returns the application's address. It also denies /private/ and all requests from
// 192.0.2.1.
func ingressForwardsEcho(m *harness.DevMesh) string {
	m.T.Helper()
	text, err := os.ReadFile(m.MeshYAML)
	if err != nil {
		m.T.Fatal(err)
	}

	upstreams := regexp.MustCompile(`upstreams:\n(?:- \{url: http://(\S+), region: .*\n)+`)
	found := upstreams.FindString(string(text))
	application := regexp.MustCompile(`http://([^, ]+), region: eu-west`).FindStringSubmatch(found)
	if application == nil {
		m.T.Fatalf("found no eu-west upstream of the echo route in:\n%s", text)
	}

	changed := strings.NewReplacer(found, "deny: [{anyone: true, paths: [/private/]}, {anyone: true, ips: [192.0.2.1/32]}]\n",
		"name: mesh\n", "name: mesh\ningresses: [127.0.0.0/8]\n").Replace(string(text)) + `
---
kind: Route
name: open
hosts: [open.localhost]
allow: [{anyone: true}]
---
kind: Route
name: raw
hosts: [` + m.Hosts.Echo + `]
upstreams: [{url: "tcp://` + application[1] + `"}]
identity_providers: [dev]
allow: [{authenticated: true}]
`
	if err := os.WriteFile(m.MeshYAML, []byte(changed), 0o600); err != nil {
		m.T.Fatal(err)
	}
	m.Run("apply", "-f", m.MeshYAML, "--wait")
	return application[1]
}

// program returns the path of a program: the system's if from is "debian", and otherwise the one that make
// e2e-apps installed from conda-forge.
func program(t *testing.T, name, from string) string {
	t.Helper()
	if from == "debian" {
		path, err := exec.LookPath(name)
		if err != nil {
			harness.Lacks(t, name)
		}
		return path
	}
	path := filepath.Join(os.Getenv("IAPMESH_APPS"), name, "bin", name)
	if _, err := os.Stat(path); err != nil {
		harness.Lacks(t, "conda-forge's "+name)
	}
	return path
}

// examples returns a guide's configuration examples for the named ingress.
func examples(t *testing.T, guide, name string) []string {
	t.Helper()
	language := map[string]string{"nginx": "nginx", "caddy": "caddyfile", "haproxy": "haproxy", "traefik": "yml"}[name]
	var found []string
	for _, m := range regexp.MustCompile("(?ms)^```"+language+"\n(.*?)^```$").FindAllStringSubmatch(guide, -1) {
		if !strings.HasPrefix(m[1], "static_resources:") { // Skip Envoy's example, which is also YAML.
			found = append(found, m[1])
		}
	}
	if len(found) == 0 {
		t.Fatalf("the guide has no example for %s", name)
	}
	return found
}

// reachesTCP opens a TCP tunnel to an application as iapmesh connect does, and sends an HTTP request
// through it.
func reachesTCP(p *harness.Person, in harness.Region, application string) {
	p.T.Helper()
	ctx, cancel := context.WithTimeout(p.T.Context(), harness.RequestWithin)
	defer cancel()

	_, port, _ := net.SplitHostPort(application)
	c, _, err := websocket.Dial(ctx, in.URL(p.Mesh.Hosts.Echo, "/.iapmesh/tcp/"+port), &websocket.DialOptions{
		HTTPClient: p.Streams})
	if err != nil {
		p.T.Fatalf("connect to %s: %v", application, err)
	}
	defer c.CloseNow()

	if err := c.Write(ctx, websocket.MessageBinary, []byte("GET /hello HTTP/1.0\r\n\r\n")); err != nil {
		p.T.Fatal(err)
	}
	if _, got, err := c.Read(ctx); !strings.HasPrefix(string(got), "HTTP/1.") {
		p.T.Errorf("response from %s through the tunnel = %q, error %v; want an HTTP response", application, got, err)
	}
}
