package deploy_test

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

// maxTimeToSignIn is the longest that it may take from the first command in docs/install.md until a user is
// signed in.
const maxTimeToSignIn = 3 * time.Minute

// Headings of docs/install.md.
const (
	firstNodeHeading = "Set up the first node"
	moreNodesHeading = "Add two more nodes"
)

var (
	guideFile     = regexp.MustCompile("(?ms)^```yaml\n# (\\S+)\n.*?^```$")
	guideCommands = regexp.MustCompile("(?ms)^```sh\n(.*?)^```$")
	guideAnswer   = regexp.MustCompile("(?m)^\\| ([A-Z][^|]*) \\| `([^`]+)` \\| `--")
)

// installGuideUser follows docs/install.md as a new user would. The test supplies the identity provider and
// the application.
type installGuideUser struct {
	t         *testing.T
	dir       string // where the commands run
	authority *ca.Authority
	user      dev.User
	// domain and port replace the guide's example.com and port 443. If they are empty, the guide's values
	// apply.
	domain, port string
	answers      []harness.Exchange // the answers to the prompts of `iapmesh setup`
}

func (n *installGuideUser) host(name string) string {
	return name + "." + cmp.Or(n.domain, "example.com")
}

func (n *installGuideUser) origin(name string) string {
	return strings.TrimSuffix("https://"+n.host(name)+":"+n.port, ":")
}

func (n *installGuideUser) consoleURL() string { return "https://" + n.host("console") + ":8443/" }

// prepareGuide writes the files that the guide requires into n.dir, and returns the guide's commands keyed
// by section title. It also starts the identity provider and the application on listeners from listen; the
// node reaches both at address.
func (n *installGuideUser) prepareGuide(listen func() (net.Listener, error), address string) (commands map[string]string) {
	n.t.Helper()
	guide, err := os.ReadFile("../docs/install.md")
	if err != nil {
		n.t.Fatal(err)
	}

	if n.authority, err = ca.Open(n.t.TempDir(), cmp.Or(n.domain, "example.com"), "10.0.0.0/8"); err != nil {
		n.t.Fatal(err)
	}

	ssoHost := "sso.example.com"
	if n.domain != "" { // the node cannot resolve names in a custom domain
		ssoHost = address
	}
	leaf, err := n.authority.Leaf(ssoHost)
	sso, err2 := listen()
	application, err3 := listen()
	if err := errors.Join(err, err2, err3); err != nil {
		n.t.Fatal(err)
	}

	_, port, _ := net.SplitHostPort(sso.Addr().String())
	issuer := "https://" + net.JoinHostPort(ssoHost, port)
	provider, err := idp.New(idp.Config{Issuer: issuer, ClientID: "iapmesh", ClientSecret: "the-secret",
		RedirectURIs: []string{n.origin("auth") + "/.iapmesh/callback", n.consoleURL() + ".iapmesh/callback"}})
	if err != nil {
		n.t.Fatal(err)
	}
	n.user = provider.Users()[0]

	n.startServer(sso, &tls.Config{Certificates: []tls.Certificate{leaf}}, provider.Handler())
	n.startServer(application, nil, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(app.AssertionHeader) != "" {
			_, _ = w.Write([]byte("the application"))
		}
	}))

	_, port, _ = net.SplitHostPort(application.Addr().String())
	here := strings.NewReplacer("https://sso.example.com", issuer, "10.0.0.5:8080", net.JoinHostPort(address, port),
		"app.example.com", n.host("app"), "auth.example.com", n.host("auth"),
		"console.example.com", n.host("console"))
	firstNode, _, _ := strings.Cut(string(guide), "\n## "+moreNodesHeading+"\n")
	for _, m := range guideAnswer.FindAllStringSubmatch(firstNode, -1) {
		n.answers = append(n.answers, harness.Exchange{Prompt: m[1], Answer: here.Replace(m[2])})
	}

	files := map[string]string{"client.txt": "the-secret\n"}
	for _, m := range guideFile.FindAllStringSubmatch(string(guide), -1) {
		_, text, _ := strings.Cut(strings.TrimSuffix(m[0], "```"), "\n")
		files[m[1]] = here.Replace(text)
	}

	for name, text := range files {
		err = errors.Join(err, os.WriteFile(filepath.Join(n.dir, name), []byte(text), 0o600))
	}

	cert, key, err2 := n.authority.WriteLeaf(n.dir, "apps", n.host("app"), n.host("auth"))
	if err := errors.Join(err, err2, os.Rename(cert, filepath.Join(n.dir, "apps.crt")),
		os.Rename(key, filepath.Join(n.dir, "apps.key"))); err != nil {
		n.t.Fatal(err)
	}

	commands = map[string]string{}
	for section := range strings.SplitSeq(string(guide), "\n## ") {
		if m := guideCommands.FindStringSubmatch(section); m != nil {
			title, _, _ := strings.Cut(section, "\n")
			commands[title] = m[1]
		}
	}
	return commands
}

func (n *installGuideUser) copyRelease() {
	n.t.Helper()
	if err := harness.Exec("cp", "-r", os.Getenv("IAPMESH_RELEASE"), filepath.Join(n.dir, "dist")); err != nil {
		n.t.Fatal(err)
	}
}

func (n *installGuideUser) startServer(l net.Listener, secure *tls.Config, h http.Handler) {
	s := httptest.NewUnstartedServer(h)
	_ = s.Listener.Close()
	s.Listener, s.TLS = l, secure
	if secure != nil {
		s.StartTLS()
	} else {
		s.Start()
	}
	n.t.Cleanup(s.Close)
}

// signInToApp signs in to the application, and checks that at most maxTimeToSignIn has passed since the
// guide's first command.
func (n *installGuideUser) signInToApp(config dev.Config, since time.Time) {
	n.t.Helper()
	config.CA, config.Timeout = n.authority.Pool(), harness.RequestWithin
	config.Hosts = map[string]string{}
	for _, name := range []string{"app", "auth", "sso"} {
		config.Hosts[n.host(name)] = "127.0.0.1"
	}
	browser := dev.NewBrowser(config)
	defer browser.Client.CloseIdleConnections()

	start := n.origin("app") + "/"
	harness.Eventually(n.t, time.Minute, "the node redirects the browser to the identity provider", func() error {
		page, err := browser.Get(n.t.Context(), start)
		if err != nil {
			return err
		}
		if a, err := harness.ReadAnswer(page); err != nil || a.Status != http.StatusOK {
			return errors.Join(err, fmt.Errorf("status %d", a.Status))
		}
		return nil
	})

	page, err := browser.SignIn(n.t.Context(), start, n.user.Username, n.user.Password)
	if err != nil {
		n.t.Fatal(err)
	}
	defer page.Body.Close()
	if a, err := harness.ReadAnswer(page); err != nil || a.URL != start || string(a.Body) != "the application" {
		n.t.Fatalf("sign-in ended at %s with status %d, body %q, error %v; want the application's page at %s",
			a.URL, a.Status, a.Body, err, start)
	}

	took := time.Since(since)
	n.t.Logf("time from the first command until the user was signed in: %s", took.Round(100*time.Millisecond))
	if took > maxTimeToSignIn {
		n.t.Errorf("time from the first command until the user was signed in = %v, want at most %s", took, maxTimeToSignIn)
	}
}

// signInToConsole signs in to the console as the first administrator, in a browser that trusts the
// console's certificate.
func (n *installGuideUser) signInToConsole(config dev.Config, certificate []byte) {
	n.t.Helper()
	config.CA, config.Timeout = n.authority.Pool(), harness.RequestWithin
	config.CA.AppendCertsFromPEM(certificate)
	config.Hosts = map[string]string{n.host("console"): "127.0.0.1", n.host("sso"): "127.0.0.1"}
	browser := dev.NewBrowser(config)
	defer browser.Client.CloseIdleConnections()

	harness.Eventually(n.t, time.Minute, "the administrator sees the console", func() error {
		page, err := browser.SignIn(n.t.Context(), n.consoleURL(), n.user.Username, n.user.Password)
		if err != nil {
			return err
		}
		defer page.Body.Close()

		a, err := harness.ReadAnswer(page)
		if err == nil && (a.URL != n.consoleURL() || a.Status != http.StatusOK ||
			!strings.Contains(string(a.Body), n.user.Username)) {
			return fmt.Errorf("arrived at %s: %d %s", a.URL, a.Status, a.Body)
		}
		return err
	})
}

// TestReleaseInstallsPackage follows the install guide on a minimal Debian system that has only systemd.
func TestReleaseInstallsPackage(t *testing.T) {
	harness.NeedsReleaseTools(t)
	m := bootDebian(t, os.Getenv("IAPMESH_DEBIAN"))
	host, err := hosts.Open("/proc/" + m.init + "/ns/net")
	if err != nil {
		t.Fatal(err)
	}

	n := &installGuideUser{t: t, dir: filepath.Join(m.root, "root")}
	commands := n.prepareGuide(func() (net.Listener, error) { return host.Listen(0) }, "127.0.0.1")
	n.copyRelease()
	m.write("etc/hosts", []byte("127.0.0.1 localhost sso.example.com app.example.com auth.example.com "+
		"console.example.com\n"))
	m.runShell("mkdir -p /etc/ssl/certs")
	m.write("etc/ssl/certs/ca-certificates.crt", n.authority.CertPEM())

	began := time.Now()
	if count := strings.Count(commands[firstNodeHeading], "\n"); count != 3 {
		t.Errorf("the guide's section on the first node has %d commands, want 3", count)
	}
	// With umask 077, the service can read only the files to which setup explicitly grants access.
	terminal := harness.OpenTerminal(t, exec.Command("nsenter", "-t", m.init, "-a", "sh", "-ec",
		"cd /root; export HOME=/root; umask 077\n"+commands[firstNodeHeading]))
	terminal.Answers(n.answers...)
	if shown := terminal.Ends(0); !strings.Contains(shown, "Start the node:  systemctl enable --now iapmesh") {
		t.Errorf("the output of setup does not show the systemctl command that starts the node:\n%s", shown)
	}

	n.signInToApp(dev.Config{Dial: host.Dial}, began)
	n.signInToConsole(dev.Config{Dial: host.Dial}, []byte(m.runShell("cat /etc/iapmesh/console.crt")))
	harness.Eventually(t, time.Minute, "the leader lists the user's session", func() error {
		if got := m.runShell("HOME=/root iapmesh get sessions"); !strings.Contains(got, n.user.Username) {
			return fmt.Errorf("sessions: %s", got)
		}
		return nil
	})

	m.runShell("export HOME=/root" + requireNoWarnings)

	want := "root:iapmesh 640 console.key\nroot:root 644 node.yaml.example"
	if got := m.runShell("cd /etc/iapmesh; stat -c '%U:%G %a %n' *.key node.yaml.example; " +
		"find /var/lib/iapmesh ! -user iapmesh -o -perm /077"); got != want {
		t.Errorf("file owners and modes after installation:\n%s\nwant:\n%s", got, want)
	}
}

// containersConf lets Podman run where resource limits and cgroups cannot be changed, as in CI. It also
// makes containers resolve the identity provider to this machine and trust the provider's certificate.
const containersConf = `
[containers]
base_hosts_file = "DIR/hosts"
default_ulimits = ["nofile=1024:4096", "nproc=1024:4096"]
volumes = ["DIR/ca.pem:/etc/ssl/certs/ca-certificates.crt:ro"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
volume_path = "DIR/volumes"
`

// TestReleaseInstallsContainer follows the container section of the install guide, using Podman.
func TestReleaseInstallsContainer(t *testing.T) {
	harness.NeedsReleaseTools(t, "podman", "runc")
	n := &installGuideUser{t: t, dir: t.TempDir()}
	const gateway = "10.88.0.1" // the gateway of Podman's default network
	commands := n.prepareGuide(func() (net.Listener, error) { return net.Listen("tcp4", ":0") }, gateway)
	n.copyRelease()

	for name, text := range map[string]string{
		"hosts": gateway + " sso.example.com\n", "ca.pem": string(n.authority.CertPEM()),
		"containers.conf": strings.ReplaceAll(containersConf, "DIR", n.dir),
		"storage.conf":    fmt.Sprintf("[storage]\ndriver = \"vfs\"\ngraphroot = \"%s/images\"\nrunroot = \"%[1]s/run\"\n", n.dir),
	} {
		if err := os.WriteFile(filepath.Join(n.dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}

	shell := func(script string) string {
		t.Helper()
		cmd := exec.Command("sh", "-ec", script)
		cmd.Dir = n.dir
		cmd.Env = append(os.Environ(), "CONTAINERS_CONF="+n.dir+"/containers.conf", "CONTAINERS_STORAGE_CONF="+n.dir+"/storage.conf")
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Errorf("shell script %q failed: %v; output: %s", script, err, out)
		}
		return string(out)
	}

	defer func() {
		if t.Failed() {
			t.Log(shell("podman logs --tail 20 iapmesh"))
		}
		shell("podman rm --force --volumes --time 0 iapmesh")
	}()

	began := time.Now()
	shell(commands["Container"])
	n.signInToApp(dev.Config{}, began)
}
