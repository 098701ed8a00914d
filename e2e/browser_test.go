package e2e_test

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const pageWithin = time.Minute

// The test drives a real browser. The user signs in, is served in other regions without signing in again,
// is denied access to a restricted application, and signs out. Run with -artifacts to keep the screenshots.
func TestBrowserSignsInAcrossRegionsAndSignsOut(t *testing.T) {
	t.Parallel()
	path, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}

	m := harness.StartMesh(t)
	b := openBrowser(t, m, path)
	west, east, south := m.In("eu-west"), m.In("us-east"), m.In("ap-south")
	ana := m.User("ana")

	// Opening an application redirects the user to the identity provider's sign-in form.
	b.visits(west.URL(m.Hosts.Echo, "/"))
	b.isAt(m.Provider.Issuer)
	b.does("fill in the form",
		chromedp.SendKeys(`input[name="username"]`, ana.Username),
		chromedp.SendKeys(`input[name="password"]`, ana.Password),
	)
	b.shot("1-sign-in-form")
	b.does("send the form", chromedp.Click(`button[type="submit"]`))
	b.arrives(west.URL(m.Hosts.Echo, "/"))
	b.reads("Hello, "+ana.Name, ana.Username, "verified")
	b.shot("2-echo-in-eu-west")

	// The other regions accept the same session.
	for _, r := range []harness.Region{east, south} {
		b.visits(r.URL(m.Hosts.Echo, "/"))
		b.isAt(r.URL(m.Hosts.Echo, "/"))
		b.reads("Hello, "+ana.Name, r.Name)
	}
	b.shot("3-echo-in-ap-south")

	// WebSockets, server-sent events and background POST requests work from within a page.
	b.visits(west.URL(m.Hosts.Echo, "/page"))
	if got := b.script(`(async () => {
		const socket = new WebSocket("wss://" + location.host + "/ws"), events = new EventSource("/sse?interval=10ms")
		socket.onopen = () => socket.send("a message")
		const message = await new Promise((got, failed) => { socket.onmessage = m => got(m.data); socket.onerror = failed })
		const event = await new Promise((got, failed) => { events.addEventListener("tick", got); events.onerror = failed })
		socket.close()
		events.close()
		const form = await fetch("/form", {method: "POST", body: "text"})
		return [message, event.type, (await form.json()).body_bytes].join()
	})()`); got != "a message,tick,4" {
		t.Errorf("results of the WebSocket, event stream and POST = %s, want a message,tick,4", got)
	}

	b.signsInACommandLine(west)

	// Only the finance group may open billing. The denial page names the user and gives a request ID to ask
	// about.
	b.visits(west.URL(m.Hosts.Billing, "/"))
	b.isAt(west.URL(m.Hosts.Billing, "/"))
	b.reads(ana.Username, "Use another account")
	b.shot("4-denied-at-billing")

	// After the user signs out, a copy of her session is refused in every region.
	copied := b.session(west.URL(m.Hosts.Echo, "/"))
	copied.IsServed(south)

	b.visits(west.URL(m.Hosts.Echo, "/.iapmesh/sign_out"))
	b.reads(ana.Username)
	b.shot("5-sign-out")
	b.does("confirm", chromedp.Click(`form button`))
	b.arrives(west.URL(m.Hosts.SignIn, "/.iapmesh/sign_out/complete"))
	b.reads("Sign out of the console at") // Ana is an owner, so the page waits for her to continue.
	b.does("continue", chromedp.Click(`a.button`))
	b.reads("in every region", "You are signed out of dev, too")
	b.shot("6-signed-out")

	b.visits(west.URL(m.Hosts.Echo, "/"))
	b.isAt(m.Provider.Issuer)                               // the next user must sign in at the provider
	for _, r := range []harness.Region{west, east, south} { // The sign-out is committed, but reaches each region a moment later.
		harness.Eventually(t, harness.DoneWithin, "the session is refused in "+r.Name, func() error {
			a, err := copied.Tries(r, m.Hosts.Echo, "/hello")
			if err == nil && a.Status != http.StatusUnauthorized {
				err = fmt.Errorf("status %d", a.Status)
			}
			return err
		})
	}

	b.signsInElsewhere(west)
	b.opensAFrame(west)
}

// TestBrowserSignInPreservesQueryAndFragment opens a link with a long query and a fragment, and fills in the provider's form.
func TestBrowserSignInPreservesQueryAndFragment(t *testing.T) {
	t.Parallel()
	path, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}

	m := harness.StartMesh(t)
	b := openBrowser(t, m, path)
	in, ana := m.In("eu-west"), m.User("ana")
	const fragment = "#/view/1?a=%20&b=(c:'d')"
	for _, tc := range []struct {
		uri, fragment string
		scripts       bool
	}{
		{"/?orgId=1", fragment, true},
		{"/?orgId=1", "", true},
		{longAddress("/?q="), fragment + strings.Repeat("x", 10_000), true},
		{longAddress("/?q="), "", false},
	} {
		link := in.URL(m.Hosts.Echo, tc.uri) + tc.fragment
		b.visits("about:blank")
		b.forgetsCookies(tc.scripts)
		b.visits(link)
		b.arrives(m.Provider.Issuer + "/login")
		if at := b.location(); strings.Contains(at, "#") {
			t.Errorf("the provider's URL %.300s contains the fragment, want it hidden from the provider", at)
		}

		b.does("sign in",
			chromedp.SendKeys(`input[name="username"]`, ana.Username),
			chromedp.SendKeys(`input[name="password"]`, ana.Password),
			chromedp.Click(`button[type="submit"]`),
		)
		b.reads(`"app": "echo"`, ana.Username)
		if at := b.script("location.href"); at != link {
			t.Errorf("arrived at %.80s (%d bytes), want %.80s (%d bytes)", at, len(at), link, len(link))
		}
	}
}

// longAddress pads begin to the longest URL that survives a sign-in. The padding is random, so it barely
// compresses.
func longAddress(begin string) string {
	for len(begin) < 7900 {
		begin += rand.Text() + "=%2F&"
	}
	return begin + strings.Repeat("x", 8000-len(begin))
}

// forgetsCookies clears the browser's cookies and sets whether pages may run scripts from now on.
func (b *browser) forgetsCookies(scripts bool) {
	b.t.Helper()
	_, err := chromedp.Call(b.ctx, network.ClearBrowserCookies, cdp.Empty{})
	if err == nil {
		_, err = chromedp.Call(b.ctx, emulation.SetScriptExecutionDisabled,
			emulation.SetScriptExecutionDisabledParams{Value: !scripts})
	}
	if err != nil {
		b.t.Fatal(err)
	}
}

// signsInACommandLine runs `iapmesh login --no-browser` as if on another computer, and pastes the code that
// the browser shows into it.
func (b *browser) signsInACommandLine(in harness.Region) {
	b.t.Helper()
	terminal := harness.NewCommandLine(b.t, b.mesh.Dir, b.t.TempDir())
	ctx, cancel := context.WithTimeout(b.ctx, 2*pageWithin)
	defer cancel()
	host := strings.TrimPrefix(in.URL(b.mesh.Hosts.Echo, ""), "https://")
	cmd := exec.CommandContext(ctx, harness.Binary(b.t), "login", host, "--no-browser")
	cmd.Env = append(terminal.Env, "SSL_CERT_FILE="+b.mesh.CAFile)

	keys, err := cmd.StdinPipe()
	if err != nil {
		b.t.Fatal(err)
	}
	screen, err := cmd.StderrPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		b.t.Fatal(err)
	}

	lines := bufio.NewScanner(screen)
	for lines.Scan() && !strings.Contains(lines.Text(), "https://") {
	}
	b.visits(strings.TrimSpace(lines.Text()))
	b.reads("Sign in to the CLI?", "ana")
	b.shot("command-line-1-confirm")
	b.does("confirm", chromedp.Click(`form button`))
	b.reads("Paste this code")
	b.reads("Do not share it with anyone")

	harness.Eventually(b.t, pageWithin, "the button copies the code", func() error {
		said, err := chromedp.Run(ctx, chromedp.Evaluate[string](
			`(b => (b.click(), b.textContent))(document.querySelector("main button"))`,
			func(p *runtime.EvaluateParams) { p.UserGesture = new(true) }))
		if err == nil && said != "Copied" {
			err = errors.New(said)
		}
		return err
	})
	b.shot("command-line-2-code")

	code, err := chromedp.Run(ctx, chromedp.Text("code#copy"))
	if err == nil {
		_, err = io.WriteString(keys, code+"\n")
	}
	for lines.Scan() { // drain the output until the command exits
	}
	if err = errors.Join(err, cmd.Wait()); err != nil {
		b.t.Errorf("iapmesh login failed: %v; last output line: %s", err, lines.Text())
	}
}

// signsInElsewhere opens an application in a different domain from the sign-in host. The application has an
// API on a separate host, and one sign-in must cover both.
func (b *browser) signsInElsewhere(in harness.Region) {
	b.t.Helper()
	const shop, api = "echo.shop.localhost", "api.shop.localhost"
	file := filepath.Join(b.mesh.Dir, "mesh.yaml")
	text, err := os.ReadFile(file)
	if err != nil {
		b.t.Fatal(err)
	}

	signIn, echo := "sign_in_host: "+b.mesh.Hosts.SignIn, "hosts: ["+b.mesh.Hosts.Echo+"]"
	changed := strings.NewReplacer(
		signIn, "sign_in_return_hosts: [auth.shop.localhost]\nsign_in_together: [["+shop+", "+api+"]]\n"+signIn,
		echo, "hosts: ["+b.mesh.Hosts.Echo+", "+shop+", "+api+"]",
		"assertion: {", "assertion: {audience: "+b.mesh.Hosts.Echo+", ",
	).Replace(string(text))
	if err := os.WriteFile(file, []byte(changed), 0o600); err != nil {
		b.t.Fatal(err)
	}
	b.mesh.Run("apply", "-f", file, "--wait")

	ana := b.mesh.User("ana")
	b.visits(in.URL(shop, "/"))
	b.isAt(b.mesh.Provider.Issuer)
	b.does("sign in",
		chromedp.SendKeys(`input[name="username"]`, ana.Username),
		chromedp.SendKeys(`input[name="password"]`, ana.Password),
		chromedp.Click(`button[type="submit"]`),
	)
	b.arrives(in.URL(shop, "/"))
	b.reads("Hello, "+ana.Name, ana.Username, "verified")

	copied := b.session(in.URL(api, "/"))
	harness.Eventually(b.t, harness.DoneWithin, "the API host accepts the session without another sign-in", func() error {
		a, err := copied.Tries(in, api, "/hello") // fails until the certificate covers the host
		if err == nil && a.Status != http.StatusOK {
			err = fmt.Errorf("status %d", a.Status)
		}
		return err
	})
}

// opensAFrame opens a page on another site that embeds an application in an iframe. The user signs in
// outside the frame.
func (b *browser) opensAFrame(in harness.Region) {
	b.t.Helper()
	file := filepath.Join(b.mesh.Dir, "mesh.yaml")
	text, err := os.ReadFile(file)
	if err != nil {
		b.t.Fatal(err)
	}

	const portal = "127.0.0.1" // a separate site, because all names under localhost count as one
	echo := in.URL(b.mesh.Hosts.Echo, "/")
	changed := strings.Replace(string(text), "assertion: {", "frame_origins: ['"+in.URL(portal, "")+
		"']\nresponse_headers: {Content-Security-Policy: ''}\nassertion: {", 1) + `
---
kind: Route
name: portal
hosts: [` + portal + `]
answer: {status: 200, content_type: text/html, text: '<iframe src="` + echo + `"></iframe>'}
allow: [{anyone: true}]
`
	if err := os.WriteFile(file, []byte(changed), 0o600); err != nil {
		b.t.Fatal(err)
	}
	b.mesh.Run("apply", "-f", file, "--wait")

	b.visits(in.URL(portal, "/"))
	b.frame().reads("Sign in first", "Sign in using a new tab")
	b.shot("frame-1-sign-in")

	b.visits(echo + ".iapmesh/sign_in")
	b.arrives(echo)
	b.visits(in.URL(portal, "/"))
	b.frame().reads("Hello, " + b.mesh.User("ana").Name)
	b.shot("frame-2-signed-in")
}

// frame returns a browser that acts on the iframe of the current page.
func (b *browser) frame() *browser {
	b.t.Helper()
	frame := *b
	harness.Eventually(b.t, pageWithin, "the page has a frame", func() error {
		targets, err := chromedp.Targets(b.ctx)
		for _, t := range targets {
			if t.Type == "iframe" {
				ctx, cancel := chromedp.NewContext(b.ctx, chromedp.WithTargetID(t.TargetID))
				b.t.Cleanup(cancel)
				frame.ctx = ctx
				return nil
			}
		}
		return errors.Join(err, errors.New("there is none"))
	})
	return &frame
}

// session copies the browser's session cookies for a page into an HTTP test client.
func (b *browser) session(page string) *harness.Person {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, pageWithin)
	defer cancel()
	found, err := chromedp.Call(ctx, network.GetCookies, network.GetCookiesParams{URLs: []string{page}})
	if err != nil {
		b.t.Fatalf("get the cookies of %s: %v", page, err)
	}

	at, err := url.Parse(page)
	if err != nil {
		b.t.Fatal(err)
	}

	p := b.mesh.Person("ana")
	for _, c := range found.Cookies {
		if strings.HasPrefix(c.Name, "__Host-iapmesh_session") {
			if !c.HTTPOnly || !c.Secure || c.SameSite != network.CookieSameSiteLax {
				b.t.Errorf("cookie %s: HttpOnly = %v, Secure = %v, SameSite = %s; want true, true, Lax",
					c.Name, c.HTTPOnly, c.Secure, c.SameSite)
			}
			p.API.Jar.SetCookies(at,
				[]*http.Cookie{{Name: c.Name, Value: c.Value, Path: "/", Secure: true, HttpOnly: true}})
		}
	}
	return p
}

// browser drives a real headless Chromium.
type browser struct {
	t    *testing.T
	mesh *harness.DevMesh
	ctx  context.Context
	dir  string // where screenshots are saved
}

func openBrowser(
	t *testing.T, m *harness.DevMesh, path string, more ...chromedp.ExecAllocatorOption,
) *browser {
	t.Helper()
	allocator, cancel := chromedp.NewExecAllocator(context.Background(), append(more,
		chromedp.ExecPath(path), chromedp.NoSandbox, chromedp.NoFirstRun, chromedp.DisableGPU, chromedp.Headless,
		chromedp.UserDataDir(t.TempDir()), chromedp.WindowSize(1000, 760),
		chromedp.Flag("disable-background-networking", true), chromedp.Flag("disable-dev-shm-usage", true),
		chromedp.Flag("site-per-process", true), // as in desktop browsers, a cross-site frame becomes a separate DevTools target
		// Certificates are still verified. The test CA is trusted by its public key, so that the machine's trust
		// stores stay untouched.
		chromedp.Flag("ignore-certificate-errors-spki-list", spki(t, m.CAFile)),
	)...)
	t.Cleanup(cancel)

	ctx, cancel := chromedp.NewContext(allocator)
	t.Cleanup(cancel)
	b := &browser{t: t, mesh: m, ctx: ctx, dir: t.ArtifactDir()}
	if err := chromedp.Do(ctx); err != nil { // This starts the browser. It has no timeout, which would limit the browser's lifetime.
		t.Fatalf("start %s: %v", path, err)
	}
	return b
}

// opensTab opens a new tab that shares the browser's cookies.
func (b *browser) opensTab() *browser {
	b.t.Helper()
	ctx, cancel := chromedp.NewContext(b.ctx)
	b.t.Cleanup(cancel)
	tab := *b
	tab.ctx = ctx
	if err := chromedp.Do(ctx); err != nil {
		b.t.Fatalf("open a tab: %v", err)
	}
	return &tab
}

// script runs JavaScript in the page and returns its string result, awaiting it if it is a promise.
func (b *browser) script(text string) string {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, pageWithin)
	defer cancel()
	got, err := chromedp.Run(ctx, chromedp.Evaluate[string](text, chromedp.EvalAwaitPromise))
	if err != nil {
		b.t.Fatalf("script: %v (at %s)\n%s", err, b.location(), text)
	}
	return got
}

// spki returns the base64 SHA-256 hash of a certificate's public key, which is how Chromium's flags
// identify it.
func spki(t *testing.T, file string) string {
	t.Helper()
	data, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}

	block, _ := pem.Decode(data)
	if block == nil {
		t.Fatalf("%s holds no certificate", file)
	}
	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		t.Fatal(err)
	}

	sum := sha256.Sum256(cert.RawSubjectPublicKeyInfo)
	return base64.StdEncoding.EncodeToString(sum[:])
}

// does runs browser actions in order, and fails the test with the given description if one fails.
func (b *browser) does(what string, steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, pageWithin)
	defer cancel()
	for _, step := range steps {
		if err := chromedp.Do(ctx, step); err != nil {
			b.t.Fatalf("%s: %v (at %s)", what, err, b.location())
		}
	}
}

func (b *browser) visits(page string) {
	b.t.Helper()
	b.does("visit "+page, chromedp.Navigate(page), chromedp.WaitReady("body"))
}

func (b *browser) location() string {
	ctx, cancel := context.WithTimeout(b.ctx, pageWithin)
	defer cancel()
	at, err := chromedp.Run(ctx, chromedp.Location())
	if err != nil {
		return err.Error()
	}
	return at
}

// isAt checks that the browser's current URL starts with prefix.
func (b *browser) isAt(prefix string) {
	b.t.Helper()
	if at := b.location(); !strings.HasPrefix(at, prefix) {
		b.shot("unexpected")
		b.t.Fatalf("the browser is at %s, want %s", at, prefix)
	}
}

// arrives waits until redirects have led to the given page, ignoring the query string.
func (b *browser) arrives(page string) {
	b.t.Helper()
	harness.Eventually(b.t, pageWithin, "the browser is at "+page, func() error {
		if at, _, _ := strings.Cut(b.location(), "?"); at != page {
			return fmt.Errorf("it is at %s", at)
		}
		return nil
	})
	b.does("wait for the page", chromedp.WaitReady("body"))
}

// reads waits until the page, which may still be loading, contains all the given texts.
func (b *browser) reads(words ...string) {
	b.t.Helper()
	defer func() {
		if b.t.Failed() {
			b.shot("unexpected")
		}
	}()

	harness.Eventually(b.t, pageWithin, "the page contains the expected text", func() error {
		ctx, cancel := context.WithTimeout(b.ctx, pageWithin)
		defer cancel()
		text, err := chromedp.Run(ctx, chromedp.Text("body"))
		if err != nil {
			return fmt.Errorf("read the page at %s: %w", b.location(), err)
		}
		for _, w := range words {
			if !strings.Contains(text, w) {
				return fmt.Errorf("the page at %s does not say %q:\n%s", b.location(), w, text)
			}
		}
		return nil
	})
}

// shot saves a screenshot of the page.
func (b *browser) shot(name string) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, pageWithin)
	defer cancel()
	png, err := chromedp.Run(ctx, chromedp.CaptureScreenshot())
	if err != nil {
		b.t.Errorf("take screenshot %s: %v", name, err)
		return
	}
	if err := os.WriteFile(filepath.Join(b.dir, name+".png"), png, 0o644); err != nil {
		b.t.Error(err)
	}
}
