package e2e_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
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

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const (
	verifyIdentityButton = "Verify your identity"
	// A step-up must return to the full URL, including its query and fragment.
	queryAndFragment = "?tab=a%20b#/view/1?c=(d)"
)

// TestChromiumAuthenticatesWithDeviceCertificate follows the device instructions that `iapmesh dev` prints. It is the short form of
// TestDeviceInteropBrowsersPresentDeviceCertificate. Administrators then sign in to the same mesh, first without and then with a managed
// device.
func TestChromiumAuthenticatesWithDeviceCertificate(t *testing.T) {
	t.Parallel()
	program(t, "chromium", "debian")
	m := harness.StartMesh(t)
	west := m.In("eu-west")
	m.Run("apply", "-f", "devices.yaml", "--wait")
	deviceURL := "https://" + m.Hosts.SignIn + ":" + portAfter(t, west.Proxy, 20)

	l := startChromium(t, m, enrolment{deviceURL, "iapmesh development MDM", filepath.Join(m.Dir, "laptop.p12")})
	l.stepsUp(west.URL(m.Hosts.Echo, ""))
	terminal := l.signsInACommandLine(west.URL(m.Hosts.Echo, ""), "laptops/dev-laptop")
	terminal.asks(m.In("us-east").URL(m.Hosts.Echo, "/strong/device"), http.StatusOK)

	harness.Eventually(t, harness.DoneWithin, "doctor reports no findings and confirms device_url", func() error {
		out, err := m.Try("doctor", "-o", "wide")
		if err != nil || !strings.Contains(out, "OK: device_url "+deviceURL) {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})

	b := openCheckedBrowserAt(t, m)
	b.signsInAnAdministrator()
	b.requiresAnAdministratorsDevice()
}

// The hosts of TestDeviceInteropBrowsersPresentDeviceCertificate. Only a wildcard in the nodes' certificate covers deviceHost.
const (
	deviceHost  = "device.corp.localhost"
	laptopsHost = "laptops.corp.localhost" // allows only managed devices
	mixedHost   = "mixed.corp.localhost"   // has the same rules as the development mesh's sample
	nginxHost   = "nginx.corp.localhost"   // like mixedHost, but behind nginx
)

// TestDeviceInteropBrowsersPresentDeviceCertificate has real browsers present a device certificate that OpenSSL issued. HAProxy passes TCP
// through on a single port, and nginx is the ingress for one application.
func TestDeviceInteropBrowsersPresentDeviceCertificate(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	c := startDeviceMesh(t)
	t.Run("only the device host asks for a certificate", c.asksForCertificates)
	t.Run("nginx gives the status of a refusal", c.refusesByNginx)

	for _, b := range []struct {
		name  string
		start func(*testing.T, *harness.DevMesh, enrolment) *laptop
	}{{"chromium", startChromium}, {"firefox", startFirefox}} {
		managed, other := enrolment{c.deviceURL, "MDM", c.laptop}, enrolment{c.deviceURL, "MDM", ""}
		t.Run(b.name+"/managed", func(t *testing.T) {
			l, origin := b.start(t, c.DevMesh, managed), c.balancer.URL(laptopsHost, "")
			l.visits(origin + "/hello" + queryAndFragment)
			l.signsIn()
			l.isServedAt(origin + "/hello" + queryAndFragment)

			before := c.misdirected()
			l.visits(c.deviceURL) // reuses the connection to the application, which is still open
			l.reads("This is a managed device", "laptops/C02XK1")
			harness.Eventually(t, harness.DoneWithin, "the node has counted a 421", func() error {
				if c.misdirected() == before {
					return errors.New("the browser has reused no connection")
				}
				return nil
			})

			here := l.signsInACommandLine(origin, "laptops/C02XK1")
			here.asks(origin+"/hello", http.StatusOK)
			if out, err := here.connects(c.application); err != nil || !strings.HasPrefix(out, "HTTP/1.") {
				t.Errorf("iapmesh connect on the managed device: output %q, error %v; want an HTTP response", out, err)
			}

			elsewhere := l.pastesTheCode(origin)
			elsewhere.asks(origin+"/hello", http.StatusForbidden)
			out, err := elsewhere.connects(c.application)
			if err == nil || !strings.Contains(out, "--step-up device=laptops") {
				t.Errorf("iapmesh connect on another computer: output %q, error %v; want a failure that suggests --step-up device=laptops",
					out, err)
			}
		})
		t.Run(b.name+"/unmanaged", func(t *testing.T) {
			l := b.start(t, c.DevMesh, other)
			l.visits(c.balancer.URL(laptopsHost, "/hello"))
			l.signsIn()
			l.presses(verifyIdentityButton, "a managed device")
			l.presses("Try again", "This is not a managed device")
			l.reads("This is not a managed device")
			l.visits(c.balancer.URL(mixedHost, "/strong/open"))
			l.isServedAt(c.balancer.URL(mixedHost, "/strong/open"))
		})
		t.Run(b.name+"/step-up", func(t *testing.T) {
			b.start(t, c.DevMesh, managed).stepsUp(c.balancer.URL(mixedHost, ""))
		})
		t.Run(b.name+"/step-up behind nginx", func(t *testing.T) {
			b.start(t, c.DevMesh, managed).stepsUp(c.nginx.URL(nginxHost, ""))
		})
	}
}

// stepsUp signs in, and then completes the step-up that each path of the sample requires.
func (l *laptop) stepsUp(origin string) {
	l.t.Helper()
	device := origin + "/strong/device" + queryAndFragment
	l.visits(device)
	l.signsIn()
	l.presses(verifyIdentityButton, "requires a managed device")
	l.isServedAt(device)

	for _, step := range []struct{ path, needs string }{
		{"/strong/mfa", "requires recent MFA"}, {"/strong/passkey", "such as a passkey"},
	} {
		l.visits(origin + step.path + queryAndFragment)
		l.presses(verifyIdentityButton, step.needs)
		l.signsIn()
		l.isServedAt(origin + step.path + queryAndFragment)
	}

	l.visits(device) // The later sign-ins verified the device too, so no further step-up is needed.
	l.isServedAt(device)
}

// userTerminal runs the commands of a user who has signed in at a host.
type userTerminal struct {
	harness.CommandLine
	mesh *harness.DevMesh
	host string // with its port
}

// logsIn runs `iapmesh login`. inBrowser receives the URL that the command prints, and returns the code to
// enter, if any.
func (l *laptop) logsIn(origin string, flags []string, inBrowser func(address string) string) *userTerminal {
	l.t.Helper()
	u := newUserTerminal(l.t, l.mesh, origin)
	u.runsWithBrowser(append([]string{"login", u.host}, flags...), inBrowser)
	return u
}

func newUserTerminal(t *testing.T, m *harness.DevMesh, origin string) *userTerminal {
	u := &userTerminal{CommandLine: harness.NewCommandLine(t, m.Dir, t.TempDir()), mesh: m,
		host: strings.TrimPrefix(origin, "https://")}
	u.Env = append(u.Env, "SSL_CERT_FILE="+m.CAFile, "PATH=") // with an empty PATH, the CLI cannot open a browser
	return u
}

// runsWithBrowser runs a command that prints a URL, passes the URL to inBrowser, and types the code that
// inBrowser returns, if any.
func (u *userTerminal) runsWithBrowser(args []string, inBrowser func(address string) string) {
	u.T.Helper()
	ctx, cancel := context.WithTimeout(u.T.Context(), 3*pageWithin)
	defer cancel()
	cmd := exec.CommandContext(ctx, harness.Binary(u.T), args...)
	cmd.Env = u.Env

	keys, err := cmd.StdinPipe()
	if err != nil {
		u.T.Fatal(err)
	}
	screen, err := cmd.StderrPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		u.T.Fatal(err)
	}

	lines := bufio.NewScanner(screen)
	for lines.Scan() && !strings.Contains(lines.Text(), "https://") {
	}
	if code := inBrowser(strings.TrimSpace(lines.Text())); code != "" {
		_, err = io.WriteString(keys, code+"\n")
	}

	rest, _ := io.ReadAll(screen) // Wait reports any failure
	if err := errors.Join(err, cmd.Wait()); err != nil {
		u.T.Fatalf("iapmesh %s: %v: %s", strings.Join(args, " "), err, rest)
	}
}

// signsInACommandLine signs the CLI in on the laptop itself: the browser posts the form to the CLI's local
// port.
func (l *laptop) signsInACommandLine(origin, device string) *userTerminal {
	l.t.Helper()
	flags := []string{"--no-browser=false", "--step-up", "device=laptops"}
	return l.logsIn(origin, flags, func(address string) string {
		l.visits(address)
		l.presses("Sign in to the CLI", "on the managed device "+device)
		l.reads("http://127.0.0.1:")
		return ""
	})
}

// pastesTheCode signs the CLI in on another computer, by pasting the code that the browser shows.
func (l *laptop) pastesTheCode(origin string) *userTerminal {
	l.t.Helper()
	return l.logsIn(origin, []string{"--no-browser"}, func(address string) string {
		l.visits(address)
		l.presses("Sign in to the CLI")
		l.reads("Paste this code")
		return l.sees(`document.querySelector("code#copy").textContent`, "@")
	})
}

// asks sends a request with the CLI's token and checks the status.
func (u *userTerminal) asks(address string, want int) {
	u.T.Helper()
	token := strings.TrimSpace(u.RunByDefault("token", u.host))
	a, _ := u.mesh.Person("ana").Gets(address, http.Header{"Authorization": {"Bearer " + token}})
	if a.Status != want {
		u.T.Errorf("GET %s with the CLI's token: status = %d, want %d: %s", address, a.Status, want, a.Body)
	}
}

// connects sends an HTTP request to an application through `iapmesh connect`, and returns the command's
// combined output.
func (u *userTerminal) connects(application string) (string, error) {
	host, _, _ := net.SplitHostPort(u.host)
	_, port, _ := net.SplitHostPort(application)
	ctx, cancel := context.WithTimeout(u.T.Context(), harness.RequestWithin)
	defer cancel()
	cmd := exec.CommandContext(ctx, harness.Binary(u.T), "connect", net.JoinHostPort(host, port))
	cmd.Env, cmd.Stdin = u.Env, strings.NewReader("GET /hello HTTP/1.0\r\n\r\n")
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// portAfter returns the port of an address plus an offset, the way dev/mesh/ports.go assigns
// ports.
func portAfter(t *testing.T, address string, offset int) string {
	t.Helper()
	_, text, _ := net.SplitHostPort(address)
	port, err := strconv.Atoi(text)
	if err != nil {
		t.Fatal(err)
	}
	return strconv.Itoa(port + offset)
}

// deviceMesh is a mesh with a CA for devices, a load balancer and an ingress.
type deviceMesh struct {
	*harness.DevMesh
	balancer, nginx harness.Region
	deviceURL       string
	laptop          string // path of the laptop's PKCS #12 file
	application     string // address of the upstream application
}

const deviceResources = `
---
kind: DeviceAuthority
name: laptops
ca: AUTHORITY
---
kind: Route
name: wildcard
hosts: ["*.corp.localhost"]
answer: {status: 404, text: no such application}
allow: [{anyone: true}]
---
kind: Route
name: laptops
hosts: [` + laptopsHost + `]
identity_providers: [dev]
upstreams: [{url: "http://APPLICATION"}]
assertion: {audience: echo.localhost}
allow: [{authenticated: true, devices: [laptops]}]
---
kind: Route
name: raw
hosts: [` + laptopsHost + `]
identity_providers: [dev]
upstreams: [{url: "tcp://APPLICATION"}]
allow: [{authenticated: true, devices: [laptops]}]
---
kind: Route
name: mixed
hosts: [` + mixedHost + `]
upstreams: [{url: "http://APPLICATION"}]` + strongRules + `
---
kind: Route
name: nginx
hosts: [` + nginxHost + `]` + strongRules + `
---
kind: Route
name: limited
hosts: [` + nginxHost + `]
path: /limited
identity_providers: [dev]
allow: [{authenticated: true}]
rate: 1/h
`

const strongRules = `
identity_providers: [dev]
assertion: {audience: echo.localhost}
allow:
- {authenticated: true, paths: [=/strong/open]}
- {authenticated: true, paths: [=/strong/device], devices: [laptops]}
- {authenticated: true, paths: [=/strong/mfa], mfa: 1h}
- {authenticated: true, paths: [=/strong/passkey], acr: [phr]}`

// passThrough is an HAProxy configuration that serves users and device checks on one port.
const passThrough = `defaults
    mode tcp
    timeout connect 2s
    timeout client 1h
    timeout server 1h

frontend users
    bind ADDRESS
    tcp-request inspect-delay 5s
    tcp-request content accept if { req.ssl_hello_type 1 }
    use_backend devices if { req.ssl_sni -i ` + deviceHost + ` }
    default_backend proxies

backend proxies
    server node1 PROXY

backend devices
    server node1 DEVICE
`

func startDeviceMesh(t *testing.T) *deviceMesh {
	t.Helper()
	m := harness.StartMesh(t)
	west, east := m.In("eu-west"), m.In("us-east")
	c := &deviceMesh{DevMesh: m, balancer: west, nginx: west, laptop: filepath.Join(m.Dir, "C02XK1.p12")}
	// The identity provider accepts redirect URIs on ten ports, of which the nodes use the first three.
	c.balancer.Proxy = "127.0.0.1:" + portAfter(t, west.Proxy, 4)
	c.nginx.Proxy = "127.0.0.1:" + portAfter(t, west.Proxy, 5)
	c.deviceURL = c.balancer.URL(deviceHost, "")

	for _, line := range []string{
		"req -x509 -newkey rsa:2048 -noenc -subj /O=Example/CN=MDM -keyout mdm.key -out mdm.crt",
		"req -x509 -newkey rsa:2048 -noenc -subj /CN=C02XK1 -keyout C02XK1.key -out C02XK1.crt -CA mdm.crt " +
			"-CAkey mdm.key -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth",
		"pkcs12 -export -in C02XK1.crt -inkey C02XK1.key -passout pass:laptop -out C02XK1.p12",
	} {
		runsIn(t, m.Dir, "openssl", strings.Fields(line)...)
	}

	text := textOf(t, m.MeshYAML)
	c.application = regexp.MustCompile(`http://([^, ]+), region: eu-west`).FindStringSubmatch(text)[1]
	text = regexp.MustCompile(`device_url: \S+`).ReplaceAllString(text,
		"ingresses: [127.0.0.0/8]\ndevice_url: "+c.deviceURL)
	harness.WriteFile(t, m.MeshYAML, text+strings.NewReplacer("APPLICATION", c.application,
		"AUTHORITY", strconv.Quote(textOf(t, filepath.Join(m.Dir, "mdm.crt")))).Replace(deviceResources))
	m.Run("apply", "-f", m.MeshYAML, "--wait")

	// One region asks for the certificate, and another one signs the user in.
	harness.WriteFile(t, filepath.Join(m.Dir, "haproxy.cfg"), strings.NewReplacer("ADDRESS", c.balancer.Proxy,
		"PROXY", west.Proxy, "DEVICE", "127.0.0.1:"+portAfter(t, east.Proxy, 20)).Replace(passThrough))
	harness.StartProcess(t, m, program(t, "haproxy", "debian"), "-db", "-f", "haproxy.cfg")
	for _, host := range []string{deviceHost, laptopsHost} {
		harness.Eventually(t, harness.DoneWithin, "the certificate covers "+host, func() error {
			_, err := c.wantsCertificate(t.Context(), host)
			return err
		})
	}

	cert, key := filepath.Join(m.Dir, "tls.pem"), filepath.Join(m.Dir, "tls-key.pem")
	servers := strings.NewReplacer("listen 443", "listen "+c.nginx.Proxy, "10.0.0.11:443", west.Proxy,
		"10.0.0.12:443", east.Proxy, "10.0.0.5:8080", c.application,
		"/etc/nginx/tls/apps.crt", cert, "/etc/nginx/tls/apps.key", key,
		"/etc/nginx/tls/auth.crt", cert, "/etc/nginx/tls/auth.key", key,
		"/etc/ssl/certs/ca-certificates.crt", m.CAFile,
		"billing.example.com", nginxHost, "auth.example.com", m.Hosts.SignIn,
	).Replace(strings.Join(examples(t, textOf(t, "../docs/ingress.md"), "nginx"), "\n"))
	harness.WriteFile(t, filepath.Join(m.Dir, "nginx.conf"),
		"daemon off;\nuser root;\npid nginx.pid;\nevents {}\nhttp {\naccess_log off;\n"+servers+"}\n")
	harness.StartProcess(t, m, program(t, "nginx", "debian"), "-p", m.Dir, "-e", "stderr", "-c", "nginx.conf")
	harness.ListensOn(t, c.nginx.Proxy)
	return c
}

func textOf(t *testing.T, file string) string {
	t.Helper()
	data, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// wantsCertificate reports whether a host behind the load balancer requests a client certificate.
func (c *deviceMesh) wantsCertificate(ctx context.Context, host string) (asked bool, err error) {
	dialer := tls.Dialer{Config: &tls.Config{ServerName: host, RootCAs: c.Roots,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			asked = true
			return &tls.Certificate{}, nil
		}}}
	conn, err := dialer.DialContext(ctx, "tcp", c.balancer.Proxy)
	if err != nil {
		return false, err
	}
	return asked, conn.Close()
}

func (c *deviceMesh) asksForCertificates(t *testing.T) {
	for _, host := range []string{deviceHost, laptopsHost, mixedHost, "other.corp.localhost", c.Hosts.SignIn} {
		if asked, err := c.wantsCertificate(t.Context(), host); err != nil || asked != (host == deviceHost) {
			t.Errorf("%s: requests a client certificate = %v, error %v; want a request only from the device host",
				host, asked, err)
		}
	}

	// A browser may reuse a connection for any host that the connection's certificate covers.
	reused := http.Header{"Host": {strings.TrimPrefix(c.deviceURL, "https://")}}
	for _, path := range []string{"/.iapmesh/device", "/"} {
		a, _ := c.Person("ana").Gets(c.balancer.URL(mixedHost, path), reused)
		if a.Status != http.StatusMisdirectedRequest {
			t.Errorf("device host's %s on a connection to another host: status = %d, want 421: %s", path, a.Status, a.Body)
		}
	}
}

// misdirected returns the metric that counts the 421s of the node behind the load balancer.
func (c *deviceMesh) misdirected() string {
	a, _ := c.Person("ana").Gets("http://"+c.balancer.Ops+"/metrics", http.Header{})
	return regexp.MustCompile(`.*reason="not_here".*`).FindString(string(a.Body))
}

func (c *deviceMesh) refusesByNginx(t *testing.T) {
	bob := c.Person("bob")
	if a := bob.SignsInAt(c.nginx.URL(nginxHost, "/limited")); a.Status != http.StatusOK {
		t.Fatalf("first request to the rate-limited route: status = %d, want 200: %s", a.Status, a.Body)
	}
	for range 2 { // Each node has its own rate limit, and nginx alternates between its two nodes.
		bob.Gets(c.nginx.URL(nginxHost, "/limited"), http.Header{})
	}

	page := http.Header{"Accept": {"text/html"}, "Sec-Fetch-Mode": {"navigate"}, "Sec-Fetch-Dest": {"document"}}
	for _, tc := range []struct {
		path    string
		headers http.Header
		status  int
		has     []string
	}{
		{"/limited", page, http.StatusTooManyRequests, []string{"Retry-After"}},
		{"/strong/mfa", page, http.StatusFound, []string{"Location"}},
		{"/strong/mfa", http.Header{"Accept": {"application/json"}}, http.StatusForbidden, nil},
		{"/for-nobody", page, http.StatusForbidden, nil},
	} {
		a, h := bob.Gets(c.nginx.URL(nginxHost, tc.path), tc.headers)
		lacks := func(name string) bool { return h.Get(name) == "" }
		has := slices.DeleteFunc([]string{"Location", "Retry-After"}, lacks)
		if got, want := fmt.Sprint(a.Status, has), fmt.Sprint(tc.status, tc.has); got != want {
			t.Errorf("%s with Accept %s: status and headers = %s, want %s", tc.path, tc.headers.Get("Accept"), got, want)
		}
	}
}
