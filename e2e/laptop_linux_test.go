package e2e_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/coder/websocket"
	"github.com/coder/websocket/wsjson"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// laptop is a computer with a full browser, because the headless shell that other tests use cannot present
// client certificates. Its trust store, certificate and settings are in temporary directories.
type laptop struct {
	t    *testing.T
	mesh *harness.DevMesh
	user dev.User
	// evaluate runs JavaScript in the page and returns its string result.
	evaluate func(ctx context.Context, script string) (string, error)
}

// enrolment is what an MDM would install on a laptop.
type enrolment struct {
	deviceURL string
	issuer    string // the common name of the CA
	file      string // PKCS #12 file with the password "laptop"; empty if the laptop has no certificate
}

// runsIn runs a program that must succeed.
func runsIn(t *testing.T, dir, name string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program(t, name, "debian"), args...)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
}

// install creates the NSS database in which both browsers look for CAs and client certificates.
func (e enrolment) install(t *testing.T, m *harness.DevMesh, dir string) {
	t.Helper()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	runsIn(t, dir, "certutil", "-d", "sql:.", "-N", "--empty-password")
	runsIn(t, dir, "certutil", "-d", "sql:.", "-A", "-t", "C,,", "-n", "iapmesh-dev-ca", "-i", m.CAFile)
	if e.file != "" {
		runsIn(t, dir, "pk12util", "-d", "sql:.", "-W", "laptop", "-i", e.file)
	}
}

// browserHome returns a home directory and environment for a browser. It does not use t.TempDir, whose
// cleanup fails if the browser's processes still write there just after the browser exits.
func browserHome(t *testing.T) (home string, env []string) {
	t.Helper()
	home, err := os.MkdirTemp(os.Getenv(harness.SharedDirVariable), "")
	if err != nil {
		t.Fatal(err)
	}
	return home, []string{"PATH=" + os.Getenv("PATH"), "HOME=" + home, "DBUS_SESSION_BUS_ADDRESS=disabled:",
		"DBUS_SYSTEM_BUS_ADDRESS=disabled:"}
}

// startChromium starts Chromium with the certificate selection policy that an MDM would set. If any other
// host requested a certificate, Chromium would wait for the user to choose one, and the test would fail.
func startChromium(t *testing.T, m *harness.DevMesh, e enrolment) *laptop {
	t.Helper()
	path := program(t, "chromium", "debian")
	if os.Geteuid() != 0 {
		harness.Lacks(t, "root, to give Chromium policies of its own")
	}

	home, env := browserHome(t)
	e.install(t, m, filepath.Join(home, ".pki/nssdb"))
	etc := filepath.Join(home, "etc")
	if err := os.MkdirAll(filepath.Join(etc, "policies/managed"), 0o700); err != nil {
		t.Fatal(err)
	}
	choice := fmt.Sprintf(`{"pattern": %q, "filter": {"ISSUER": {"CN": %q}}}`, e.deviceURL, e.issuer)
	harness.WriteFile(t, filepath.Join(etc, "policies/managed/iapmesh.json"),
		fmt.Sprintf(`{"AutoSelectCertificateForUrls": [%q]}`, choice))
	// Chromium reads policies only from /etc. A private mount namespace keeps them from affecting other
	// browsers.
	wrapper := filepath.Join(home, "chromium")
	script := fmt.Sprintf("#!/bin/sh\nmount --bind %q /etc/chromium && exec %q \"$@\"\n", etc, path)
	harness.WriteFile(t, wrapper, script)

	allocator, cancel := chromedp.NewExecAllocator(context.Background(),
		chromedp.ExecPath("/bin/sh"), chromedp.NoSandbox, chromedp.NoFirstRun, chromedp.DisableGPU,
		chromedp.Headless, chromedp.UserDataDir(filepath.Join(home, "profile")),
		chromedp.Flag("disable-background-networking", true), chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-dev-shm-usage", true), chromedp.Flag("password-store", "basic"),
		chromedp.Flag("no-proxy-server", true),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE *.localhost, EXCLUDE 127.0.0.1"),
		chromedp.ModifyCmdFunc(func(cmd *exec.Cmd) {
			cmd.Args, cmd.Env = append([]string{"sh", wrapper}, cmd.Args[1:]...), env
			cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
		}),
		chromedp.WSURLReadTimeout(harness.ReadyWithin),
	)
	t.Cleanup(cancel)

	tab, cancel := chromedp.NewContext(allocator)
	t.Cleanup(cancel)
	if err := chromedp.Do(tab); err != nil {
		t.Fatalf("start %s: %v", path, err)
	}

	evaluate := func(ctx context.Context, script string) (string, error) {
		inTab, cancel := context.WithCancel(tab)
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		return chromedp.Run(inTab, chromedp.Evaluate[string](script))
	}
	return &laptop{t: t, mesh: m, user: m.User("ana"), evaluate: evaluate}
}

// firefoxPreferences make Firefox select the client certificate automatically. They send all non-local
// traffic to a proxy port on which nothing listens, and turn off the features that contact external hosts.
const firefoxPreferences = `user_pref("security.default_personal_cert", "Select Automatically");
user_pref("devtools.jsonview.enabled", false);
user_pref("network.proxy.type", 1);
user_pref("network.proxy.http", "127.0.0.1");
user_pref("network.proxy.http_port", %[1]s);
user_pref("network.proxy.ssl", "127.0.0.1");
user_pref("network.proxy.ssl_port", %[1]s);
user_pref("network.proxy.allow_bypass", false);
user_pref("network.proxy.failover_direct", false);
user_pref("network.trr.mode", 5);
user_pref("network.dns.disablePrefetch", true);
user_pref("network.dns.native_https_query", false);
user_pref("network.captive-portal-service.enabled", false);
user_pref("network.connectivity-service.enabled", false);
user_pref("doh-rollout.disable-heuristics", true);
user_pref("app.update.disabledForTesting", true);
user_pref("app.normandy.enabled", false);
user_pref("extensions.update.enabled", false);
user_pref("datareporting.policy.dataSubmissionEnabled", false);
user_pref("toolkit.telemetry.enabled", false);
user_pref("dom.push.connection.enabled", false);
`

func startFirefox(t *testing.T, m *harness.DevMesh, e enrolment) *laptop {
	t.Helper()
	home, env := browserHome(t)
	profile, port := filepath.Join(home, "profile"), harness.FreePort(t)
	e.install(t, m, profile)
	harness.WriteFile(t, filepath.Join(profile, "user.js"), fmt.Sprintf(firefoxPreferences, harness.FreePort(t)))
	args := append(append([]string{"-i"}, env...), program(t, "firefox-esr", "debian"), "--headless",
		"--no-remote", "--profile", profile, "--remote-debugging-port", port, "about:blank")
	harness.StartProcess(t, m, "env", args...)

	var remote bidi
	harness.Eventually(t, harness.ReadyWithin, "Firefox listens", func() (err error) {
		remote.conn, _, err = websocket.Dial(t.Context(), "ws://127.0.0.1:"+port+"/session", nil)
		return err
	})
	t.Cleanup(func() { _ = remote.conn.CloseNow() })
	remote.conn.SetReadLimit(1 << 20)

	ctx, cancel := context.WithTimeout(t.Context(), harness.ReadyWithin)
	defer cancel()
	if _, err := remote.call(ctx, "session.new", `{"capabilities": {}}`); err != nil {
		t.Fatal(err)
	}
	tab, err := remote.call(ctx, "browsingContext.create", `{"type": "tab"}`)
	if err != nil {
		t.Fatal(err)
	}

	evaluate := func(ctx context.Context, script string) (string, error) {
		expression, err := json.Marshal(script)
		if err != nil {
			return "", err
		}
		r, err := remote.call(ctx, "script.evaluate", fmt.Sprintf(
			`{"expression": %s, "target": {"context": %q}, "awaitPromise": false}`, expression, tab.Context))
		if err == nil && r.ExceptionDetails.Text != "" {
			err = errors.New(r.ExceptionDetails.Text)
		}
		return r.Result.Value, err
	}
	return &laptop{t: t, mesh: m, user: m.User("ana"), evaluate: evaluate}
}

// bidi is a minimal WebDriver BiDi client (https://w3c.github.io/webdriver-bidi/) for Firefox. It
// subscribes to no events, so each message is the response to the last command.
type bidi struct {
	conn *websocket.Conn
	last int
}

// bidiResult combines the fields that the test reads from the results of all commands.
type bidiResult struct {
	Context          string
	Result           struct{ Value string }
	ExceptionDetails struct{ Text string }
}

func (b *bidi) call(ctx context.Context, method, params string) (bidiResult, error) {
	b.last++
	var response struct {
		Error, Message string
		Result         bidiResult
	}

	command := fmt.Appendf(nil, `{"id": %d, "method": %q, "params": %s}`, b.last, method, params)
	err := b.conn.Write(ctx, websocket.MessageText, command)
	if err == nil {
		err = wsjson.Read(ctx, b.conn, &response)
	}
	if err == nil && response.Error != "" {
		err = fmt.Errorf("%s: %s: %s", method, response.Error, response.Message)
	}
	return response.Result, err
}

// sees waits until a script returns a text that contains all the given words, and returns that text.
func (l *laptop) sees(script string, words ...string) (text string) {
	l.t.Helper()
	harness.Eventually(l.t, pageWithin, fmt.Sprintf("the browser shows %q", words), func() (err error) {
		ctx, cancel := context.WithTimeout(l.t.Context(), pageWithin)
		defer cancel()
		text, err = l.evaluate(ctx, `window.left || document.readyState != "complete" ? "" : `+script)
		for _, w := range words {
			if err == nil && !strings.Contains(text, w) {
				err = fmt.Errorf("it shows %.700q", text)
			}
		}
		return err
	})
	return text
}

// reads waits for a page whose URL or text contains the given words.
func (l *laptop) reads(words ...string) {
	l.t.Helper()
	l.sees(`location.href + "\n" + document.body.innerText`, words...)
}

// leaves runs a statement that navigates to another page, and marks the current page so that later checks
// ignore it.
func (l *laptop) leaves(statement string) {
	l.t.Helper()
	l.sees(`(window.left = true, setTimeout(() => {`+statement+`}), "left")`, "left")
}

func (l *laptop) visits(address string) {
	l.t.Helper()
	l.leaves("location.href = " + strconv.Quote(address))
}

// presses waits until the page contains the given words, and then clicks the named button.
func (l *laptop) presses(button string, words ...string) {
	l.t.Helper()
	l.reads(append(words, button)...)
	l.leaves(`[...document.querySelectorAll("a, button")].find(b => b.textContent == ` + strconv.Quote(button) +
		`).click()`)
}

// signsIn submits the identity provider's sign-in form.
func (l *laptop) signsIn() {
	l.t.Helper()
	l.reads(l.mesh.Provider.Issuer + "/login")
	l.leaves(fmt.Sprintf(`const form = document.forms[0]; form.username.value = %q; form.password.value = %q
		form.requestSubmit()`, l.user.Username, l.user.Password))
}

// isServedAt waits until the echo application's page is shown at exactly this URL.
func (l *laptop) isServedAt(address string) {
	l.t.Helper()
	l.reads(address+"\n", `"app": "echo"`, l.user.Username)
}
