package e2e_test

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// The addresses in docs/single-sign-on.md, and a machine that is not a proxy.
const (
	recipeAppIP      = "10.0.0.8"
	recipeProxyIP    = "10.0.0.2"
	recipeNeighborIP = "10.0.0.99"
)

// recipe runs one section of docs/single-sign-on.md: its routes, files and commands. The development mesh's
// user ana is in the manual's group admins, and bob is in staff.
type recipe struct {
	*browser
	section string   // the recipe's text, with the names of the development mesh
	host    string   // the application's public host
	workDir string   // holds the application's files
	env     []string // environment of the application's commands
}

// startRecipe starts a mesh and a browser, and applies the manual's username setting, firewall and routes.
// The test runs again in a network namespace without a route out, so that no application can reach its update
// or telemetry services. In the parent process, startRecipe returns nil.
func startRecipe(t *testing.T, application, host string) *recipe {
	t.Helper()
	apps := os.Getenv("IAPMESH_APPS")
	if apps == "" {
		t.Skip("make e2e-apps runs this test")
	}

	bin := filepath.Join(apps, strings.ToLower(application), "bin")
	if _, err := os.Stat(bin); err != nil {
		harness.Lacks(t, application+" from conda-forge")
	}
	chromium, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}

	if !harness.InOwnNetworkAndMounts(t, 15*time.Minute, nil) {
		return nil
	}

	manual := readText(t, "../docs/single-sign-on.md")
	_, section, found := strings.Cut(manual, "\n### "+application+"\n")
	if !found {
		t.Fatalf("docs/single-sign-on.md has no recipe for %s", application)
	}
	section = regexp.MustCompile(`\n###? `).Split(section, 2)[0]

	m := harness.StartMesh(t)
	config := readText(t, m.MeshYAML)
	r := &recipe{browser: openBrowser(t, m, chromium), host: host + ".localhost", workDir: t.TempDir()}
	r.env = slices.Concat(m.Env, []string{"PATH=" + bin + ":" + os.Getenv("PATH"), "SSL_CERT_FILE=" + m.CAFile})
	r.section = strings.NewReplacer(
		"https://auth.example.com", regexp.MustCompile(`(?m)^issuer: (\S+)`).FindStringSubmatch(config)[1],
		"https://"+host+".example.com", r.url(""), host+".example.com", r.host,
		"[okta]", "[dev]", "okta/admins", "dev/engineering", "okta/staff", "dev/finance",
		`"admins"`, `"engineering"`, `"staff"`, `"finance"`,
	).Replace(section)
	r.setUpNetwork(fencedBlock(t, manual, "text\n"))

	const provider = "kind: IdentityProvider\n"
	username := regexp.MustCompile(`(?m)^username: .*\n`).FindString(fencedBlock(t, manual, "yaml\n"+provider))
	config = strings.Replace(config, provider, provider+username, 1)
	harness.WriteFile(t, m.MeshYAML, config+"---\n"+r.block("yaml\n"))
	m.Run("apply", "-f", m.MeshYAML, "--wait")
	harness.Eventually(t, harness.DoneWithin, "the certificate covers "+r.host, func() error {
		_, err := m.Person("ana").Tries(m.In("eu-west"), r.host, "/")
		return err
	})
	return r
}

func readText(t *testing.T, file string) string {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// fencedBlock returns the first code block whose language and text begin with start, as in "python\n# a.py".
func fencedBlock(t *testing.T, markdown, start string) string {
	t.Helper()
	at := strings.Index(markdown, "```"+start)
	if at < 0 {
		t.Fatalf("the manual has no code block that starts with %q", start)
	}

	_, rest, _ := strings.Cut(markdown[at:], "\n")
	block, _, _ := strings.Cut(rest, "```")
	return block
}

func (r *recipe) block(start string) string {
	r.t.Helper()
	return fencedBlock(r.t, r.section, start)
}

func (r *recipe) url(path string) string { return r.mesh.In("eu-west").URL(r.host, path) }

// setUpNetwork gives the namespace the manual's addresses and firewall, and makes the public host resolve.
// Connections to the application come from a proxy's address, unless they choose another.
func (r *recipe) setUpNetwork(firewall string) {
	r.t.Helper()
	r.appendTo("nftables.conf", firewall)
	r.appendTo("hosts", "127.0.0.1 localhost "+r.host+"\n")
	for _, ip := range []string{recipeAppIP, recipeProxyIP, recipeNeighborIP} {
		r.run("ip address add " + ip + "/32 dev lo")
	}

	r.run("ip route replace table local local " + recipeAppIP + " dev lo src " + recipeProxyIP)
	r.run("nft -f nftables.conf; mount --bind hosts /etc/hosts")
}

// appendTo adds text to one of the application's files, which it creates if necessary.
func (r *recipe) appendTo(name, text string) {
	r.t.Helper()
	file := filepath.Join(r.workDir, name)
	existing, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		r.t.Fatal(err)
	}
	harness.WriteFile(r.t, file, string(existing)+text)
}

// addPython appends the recipe's Python block that starts with the comment "# name" to the file of that
// name.
func (r *recipe) addPython(name string) {
	r.t.Helper()
	r.appendTo(name, r.block("python\n# "+name))
}

// run runs a shell script in the application's directory and environment.
func (r *recipe) run(script string) {
	r.t.Helper()
	cmd := exec.CommandContext(r.t.Context(), "sh", "-ec", script)
	cmd.Dir = r.workDir
	cmd.Env = r.env
	if out, err := cmd.CombinedOutput(); err != nil {
		r.t.Fatalf("%s failed: %v\n%s", script, err, harness.Tail(string(out), 40))
	}
}

// start runs the recipe's commands, the last of which is the server. It checks that only a proxy can connect.
func (r *recipe) start() {
	r.t.Helper()
	commands := strings.Split(strings.TrimSpace(r.block("sh\n")), "\n")
	setup, server := commands[:len(commands)-1], commands[len(commands)-1]
	r.run(strings.Join(setup, "\n"))

	exports := slices.DeleteFunc(setup, func(line string) bool { return !strings.HasPrefix(line, "export ") })
	machine := *r.mesh
	machine.Dir = r.workDir
	machine.Env = r.env
	harness.StartProcess(r.t, &machine, "sh", "-ec", strings.Join(append(exports, "exec "+server), "\n"))

	upstream := r.upstream()
	harness.Eventually(r.t, harness.ReadyWithin, "the application responds", func() error {
		response, err := new(http.Transport).RoundTrip(
			must.Get(http.NewRequestWithContext(r.t.Context(), http.MethodGet, "http://"+upstream, nil)))
		if err != nil {
			return err
		}
		defer response.Body.Close()

		if response.StatusCode == http.StatusNotFound { // JupyterHub's own proxy starts before the hub
			return errors.New(response.Status)
		}
		return nil
	})

	for from, to := range map[string]string{
		recipeNeighborIP: upstream,
		recipeProxyIP:    net.JoinHostPort(recipeNeighborIP, port(upstream)), // another address of the machine
	} {
		if err := dialFrom(from, to); !errors.Is(err, syscall.ECONNREFUSED) {
			r.t.Errorf("connect from %s to %s: error = %v, want connection refused", from, to, err)
		}
	}
}

// upstream returns the application's address, as the route names it.
func (r *recipe) upstream() string {
	return regexp.MustCompile(`url: "http://(.+?)"`).FindStringSubmatch(r.block("yaml\n"))[1]
}

func dialFrom(ip, address string) error {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}, Timeout: harness.DoneWithin}
	conn, err := dialer.Dial("tcp", address)
	if err != nil {
		return err
	}
	return conn.Close()
}

// signIn opens a page of the application, and fills in the identity provider's form.
func (r *recipe) signIn(name, path string) {
	r.t.Helper()
	user := r.mesh.User(name)
	r.visits(r.url(path))
	r.arrives(r.mesh.Provider.Issuer + "/login")
	r.does("sign in as "+name,
		chromedp.SendKeys(`input[name="username"]`, user.Username),
		chromedp.SendKeys(`input[name="password"]`, user.Password),
		chromedp.Click(`button[type="submit"]`),
	)
}

// changeUser signs ana out of the mesh and signs bob in. The application is not notified, so it keeps ana's
// cookies.
func (r *recipe) changeUser(path string) {
	r.t.Helper()
	r.visits(r.url("/.iapmesh/sign_out"))
	r.does("confirm the sign-out", chromedp.Click(`form button`))
	r.reads("Sign out of the console at") // Ana is an owner, so the page waits for her to continue.
	r.does("continue", chromedp.Click(`a.button`))
	r.reads("You are signed out of dev, too")

	r.signIn("bob", path)
}

// expectSignOut checks that the browser reaches the mesh's sign-out page, and that the user stays signed
// out afterwards.
func (r *recipe) expectSignOut() {
	r.t.Helper()
	r.arrives(r.url("/.iapmesh/sign_out"))
	r.does("confirm the sign-out", chromedp.Click(`form button`))
	r.reads("Sign out of the console at") // Bob is a console viewer, so the page waits for him to continue.
	r.does("continue", chromedp.Click(`a.button`))
	r.reads("You are signed out of dev, too")

	r.visits(r.url("/"))
	r.arrives(r.mesh.Provider.Issuer + "/login")
}

// await waits until a JavaScript expression evaluates to want. Use it while a page is still loading or
// redirecting.
func (r *recipe) await(want, expression string) {
	r.t.Helper()
	harness.Eventually(r.t, 2*pageWithin, expression+" is "+want, func() error {
		got, err := chromedp.Run(r.ctx, chromedp.Evaluate[string]("String("+expression+")"))
		if err == nil && got != want {
			err = fmt.Errorf("got %q at %s", got, r.location())
		}
		return err
	})
}

// expect runs the body of an asynchronous JavaScript function once, and compares its result. The function
// can call post(path, fields) to submit a form.
func (r *recipe) expect(what, want, body string) {
	r.t.Helper()
	got := r.script(`(async () => {
		const post = (path, fields) => fetch(path, {method: "POST", body: new URLSearchParams(fields)})
		` + body + "\n})().then(String)")
	if got != want {
		r.t.Errorf("%s: got %q, want %q", what, got, want)
	}
}
