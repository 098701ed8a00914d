package idpsuite_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// TestRealProviders runs the lifecycle scenario against Debian's packages. Their settings in testdata must
// match the manual.
func TestRealProviders(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("IAPMESH_APPS is not set: run this test with make e2e-apps")
	}

	for name, start := range map[string]func(*testing.T, *nodetest.Mesh) provider{
		"LemonLDAP":     startLemonLDAP,
		"SimpleSAMLphp": startSimpleSAMLphp,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.StartWithConsole(t, region)
			runLifecycle(t, mesh, start(t, mesh))
		})
	}
}

// daemon is a third-party server with a loopback address and a temporary directory.
type daemon struct {
	t       *testing.T
	dir     string
	address string
	env     []string
}

// requirePackage logs the version of a package, or fails the test if it is missing.
func requirePackage(t *testing.T, debianPackage string) {
	t.Helper()
	version, err := exec.Command("dpkg-query", "-W", "-f", "${Version}", debianPackage).Output()
	if err != nil || len(version) == 0 {
		t.Fatalf("%s is not installed: run tools/prerequisites.sh e2e-apps", debianPackage)
	}
	t.Logf("%s %s", debianPackage, version)
}

func newDaemon(t *testing.T, debianPackage string) *daemon {
	t.Helper()
	requirePackage(t, debianPackage)

	// Outgoing connections use source ports on 127.0.0.1, so this port on 127.0.0.2 stays free until the
	// server starts.
	listener := must.Get(net.Listen("tcp", "127.0.0.2:0"))
	defer listener.Close()
	return &daemon{t: t, dir: t.TempDir(), address: listener.Addr().String()}
}

// configure copies the files of testdata/NAME into the daemon's directory, and replaces each @KEY@ with
// its value. @DIR@ is the directory itself.
func (d *daemon) configure(name string, values map[string]string) {
	pairs := []string{"@DIR@", d.dir}
	for key, value := range values {
		pairs = append(pairs, "@"+key+"@", value)
	}

	for _, path := range must.Get(filepath.Glob(filepath.Join("testdata", name, "*"))) {
		content := strings.NewReplacer(pairs...).Replace(string(must.Get(os.ReadFile(path))))
		d.write(filepath.Base(path), []byte(content))
	}
}

func (d *daemon) path(name string) string { return filepath.Join(d.dir, name) }

func (d *daemon) write(name string, content []byte) {
	must.Do(d.t, os.WriteFile(d.path(name), content, 0o600))
}

// run runs a tool in the daemon's directory and returns its output.
func (d *daemon) run(tool string, args ...string) string {
	d.t.Helper()
	cmd := exec.Command(tool, args...)
	cmd.Dir = d.dir

	output, err := cmd.CombinedOutput()
	if err != nil {
		d.t.Fatalf("%s: %v\n%s", cmd, err, output)
	}
	return string(output)
}

// generateKey writes a signing key to idp.key and its certificate to idp.crt.
func (d *daemon) generateKey() {
	d.run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-days", "365", "-subj", "/CN=idp",
		"-keyout", "idp.key", "-out", "idp.crt")
}

// start runs the command until the test ends, and waits until it listens. A failed test prints its output.
func (d *daemon) start(cmd *exec.Cmd, env ...string) {
	d.t.Helper()
	var output strings.Builder
	cmd.Stdout, cmd.Stderr = &output, &output
	cmd.Env = slices.Concat(os.Environ(), d.env, env)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must.Do(d.t, cmd.Start())

	exited := make(chan struct{})
	go func() {
		cmd.Wait()
		close(exited)
	}()
	d.t.Cleanup(func() {
		cmd.Process.Kill()
		<-exited
		if d.t.Failed() {
			d.t.Logf("output of %s:\n%s", cmd.Path, &output)
		}
	})

	waittest.Eventually(d.t, cmd.Path+" listens", func() bool {
		select {
		case <-exited:
			d.t.Fatalf("%s exited before it began to listen: %s", cmd.Path, cmd.ProcessState)
		default:
		}
		conn, err := net.Dial("tcp", d.address)
		return err == nil && conn.Close() == nil
	})
}

// portal is the part that the real providers share: a web site with a login form, backed by OpenLDAP.
type portal struct {
	*openLDAP
	t        *testing.T
	url      string
	mesh     *nodetest.Mesh
	attempts map[string]int // how often each user has entered a password
}

// newPortal puts HTTPS in front of a daemon that has not started yet. It also makes the daemon follow the
// mesh's clock through libfaketime, so sessions and tokens keep their default lifetimes on both sides.
func newPortal(t *testing.T, mesh *nodetest.Mesh, d *daemon) *portal {
	requirePackage(t, "libfaketime")
	d.write("clock", []byte("+0"))
	d.env = []string{"LD_PRELOAD=/usr/$LIB/faketime/libfaketime.so.1", "FAKETIME_NO_CACHE=1",
		"FAKETIME_DONT_FAKE_MONOTONIC=1", "FAKETIME_TIMESTAMP_FILE=" + d.path("clock")}

	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: d.address})
	proxy.ModifyResponse = func(resp *http.Response) error {
		// LemonLDAP::NG always sets a cookie domain with a leading dot, which is invalid for an IP address.
		for i, cookie := range resp.Header["Set-Cookie"] {
			resp.Header["Set-Cookie"][i] = strings.Replace(cookie, "; domain=.127.0.0.1", "", 1)
		}
		return nil
	}

	var mu sync.Mutex // guards the clock file
	site := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()

		offset := fmt.Appendf(nil, "%+.0f", time.Until(mesh.Now()).Seconds())
		if err := os.WriteFile(d.path("clock"), offset, 0o600); err != nil {
			t.Error(err)
		}
		proxy.ServeHTTP(w, r)
	}))

	return &portal{openLDAP: startOpenLDAP(t), t: t, mesh: mesh, url: site.URL, attempts: map[string]int{}}
}

func (p *portal) logins(name string) int { return p.attempts[name] }

// forms returns the page's forms, or none if the page belongs to another site.
func (p *portal) forms(page *http.Response) []dev.Form {
	if "https://"+page.Request.URL.Host != p.url {
		return nil
	}
	return must.Get(dev.Forms(page))
}

func (p *portal) get(b *dev.Browser, path string) *http.Response {
	p.t.Helper()
	page, err := b.Get(p.t.Context(), p.url+path)
	must.Do(p.t, err)
	return page
}

func (p *portal) submit(b *dev.Browser, page *http.Response, form dev.Form) *http.Response {
	p.t.Helper()
	next, err := b.Submit(p.t.Context(), page, form, nil)
	must.Do(p.t, err)
	return next
}

// enterPassword fills in a login form whose username input has the given name. It returns false if the form
// is the response to a rejected password.
func (p *portal) enterPassword(page *http.Response, form dev.Form, input, name string) bool {
	if page.Request.Method == http.MethodPost {
		sent := string(must.Get(io.ReadAll(must.Get(page.Request.GetBody()))))
		if must.Get(url.ParseQuery(sent)).Has("password") {
			return false
		}
	}

	p.attempts[name]++
	form.Fields[input], form.Fields["password"] = name, ldapPassword
	return true
}
