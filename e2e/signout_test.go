package e2e_test

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	cdppage "github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const (
	payrollHost = "payroll.corp.localhost"
	wikiHost    = "wiki.corp.localhost"

	payrollRoute = `kind: Route
name: payroll
hosts: [` + payrollHost + `, ` + wikiHost + `]
upstreams: [{url: "http://10.0.0.8:8080"}]
identity_providers: [okta]
allow: [{emails: [ana@example.com]}, {emails: [bob@example.com], paths: [/shared/, /assets/]}]
`

	payrollPage = `<!doctype html><link rel="stylesheet" href="/assets/a.css"><link rel="icon" href="data:,">
<body>Payroll <img src="/assets/a.svg"><script src="/assets/a.js"></script>`
)

// payroll is a static file server. It sends Cache-Control and ETag only if the query asks for them.
type payroll struct {
	mu     sync.Mutex
	assets map[string]int // the number of requests for each asset
}

func (p *payroll) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if strings.HasPrefix(r.URL.Path, "/assets/") {
		p.mu.Lock()
		p.assets[path.Base(r.URL.Path)]++
		p.mu.Unlock()
	}
	if r.URL.Query().Has("cached") {
		w.Header().Set("Cache-Control", "max-age=3600")
		w.Header().Set("Etag", `"1"`)
	}

	content := map[string]string{
		".html":  payrollPage,
		".json":  `{"Payroll": 1}`,
		".pdf":   "%PDF-1.4 Payroll",
		".css":   `@font-face {font-family: a; src: url(a.woff2)} body {font-family: a}`,
		".woff2": "wOF2",
		".js":    `addEventListener("pageshow", event => { window.restored = event.persisted })`,
		".svg":   `<svg xmlns="http://www.w3.org/2000/svg"><text>Payroll</text></svg>`,
	}[path.Ext(r.URL.Path)]
	http.ServeContent(w, r, r.URL.Path, time.Now().AddDate(-1, 0, 0).Truncate(24*time.Hour),
		strings.NewReader(content))
}

// wantAssets waits until each asset has been requested exactly once.
func (p *payroll) wantAssets(t *testing.T, when string) {
	t.Helper()
	want := map[string]int{"a.css": 1, "a.js": 1, "a.svg": 1, "a.woff2": 1}
	harness.Eventually(t, pageWithin, "the assets are loaded "+when, func() error {
		p.mu.Lock()
		defer p.mu.Unlock()
		if !maps.Equal(p.assets, want) {
			return fmt.Errorf("requests = %v, want %v", p.assets, want)
		}
		return nil
	})
}

// The test needs the full Chromium, because the headless shell has no back-forward cache.
func TestSignOutHidesProtectedPagesFromNextUser(t *testing.T) {
	t.Parallel()
	chromium, err := exec.LookPath("chromium")
	if err != nil {
		harness.Lacks(t, "chromium")
	}
	files := &payroll{assets: map[string]int{}}
	server := httptest.NewServer(files)
	t.Cleanup(server.Close)

	m := harness.StartMesh(t)
	config, err := os.ReadFile(m.MeshYAML)
	if err != nil {
		t.Fatal(err)
	}
	a := &webApp{upstream: server.URL, config: string(config), browser: openBrowser(t, m, chromium,
		chromedp.Flag("disable-component-update", true), chromedp.Flag("no-proxy-server", true),
		chromedp.Flag("password-store", "basic"), chromedp.WSURLReadTimeout(harness.ReadyWithin),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE *.localhost, EXCLUDE 127.0.0.1"))}
	a.applies(payrollRoute)
	home, login := a.url(payrollHost, "/a.html"), m.Provider.Issuer+"/login"

	t.Log("assets stay cached, and the back-forward cache works")
	a.visits(home)
	a.signsInAs("ana")
	a.shows(home, "Payroll")
	files.wantAssets(t, "for the first page")
	a.follows(a.url(payrollHost, "/b.html?cached"), "Payroll")
	a.goesBack()
	a.shows(home, "Payroll")
	a.holds("the page came from the back-forward cache", "window.restored")
	files.wantAssets(t, "only once")

	t.Log("the application loads documents, and stores offline data")
	const documents = `["/a.pdf", "/a.pdf?cached", "/a.json", "/a.json?cached", "/b.html?cached"]`
	const statuses = `Promise.all(` + documents + `.map(path => fetch(path, {cache: "force-cache"})
		.then(r => r.text().then(() => r.status)))).then(String)`
	if got := a.script(statuses); got != "200,200,200,200,200" {
		t.Fatalf("statuses of the documents = %s, want 200", got)
	}
	a.script(`caches.open("offline").then(cache => cache.addAll(["/a.json", "/a.html"]))
		.then(() => localStorage.draft = "kept")`)
	open := a.opensTab()
	open.visits(home)

	t.Log("after a sign-out on another host, neither Back nor a new tab shows anything")
	tab := &webApp{browser: a.opensTab()}
	tab.visits(a.url(payrollHost, "/c.html"))
	tab.follows(a.url(wikiHost, "/a.html"), "Payroll")
	tab.follows(a.url(wikiHost, "/b.html"), "Payroll")
	signOutTab := &webApp{browser: a.opensTab()}
	signOutTab.signsOut(wikiHost)

	tab.script(`history.go(-2), ""`)
	tab.shows(login, "")
	if got := open.script(statuses); got != "401,401,401,401,401" {
		t.Errorf("statuses of the documents after the sign-out = %s, want 401", got)
	}
	seen := []string{"/a.html", "/b.html?cached", "/a.pdf?cached", "/a.json?cached", "/assets/a.svg"}
	for _, path := range seen {
		signOutTab.visits(a.url(payrollHost, path))
		signOutTab.shows(login, "")
	}

	t.Log("the next user gets neither the pages nor the assets, and the offline data stays")
	next := &webApp{browser: a.opensTab()}
	next.visits(a.url(payrollHost, "/b.html?cached"))
	next.signsInAs("bob")
	next.shows(a.url(payrollHost, "/b.html"), "Use another account")
	files.mu.Lock()
	clear(files.assets)
	files.mu.Unlock()

	shared := a.url(payrollHost, "/shared/a.html")
	next.follows(shared, "Payroll")
	files.wantAssets(t, "again for the next user")
	offline := next.script(`caches.match("/a.json").then(r => r.text()).then(text => text + localStorage.draft)`)
	if want := `{"Payroll": 1}kept`; offline != want {
		t.Errorf("offline data = %s, want %s", offline, want)
	}

	t.Log("Back does not undo a sign-out on the same host")
	next.signsOut(payrollHost)
	next.goesBackTo(shared)
	next.shows(login, "")

	t.Log("Back does not undo the console's sign-out")
	console := m.In("eu-west").Console
	next.visits(console)
	next.signsInAs("ana")
	next.shows(console, "Sign out")
	next.follows(strings.TrimSuffix(console, "/")+"/keys", "Sign out")
	last := a.opensTab()
	last.visits(console)
	last.shows(console, "Sign out")
	last.script(`document.querySelector("form.me button").click(), ""`)
	last.shows(console, "You are signed out of the console")
	for _, b := range []*browser{next.browser, last} {
		b.goesBack()
		b.shows(console, "Sign in to continue")
	}
	last.script(`document.querySelector("a.button").click(), ""`)
	last.signsInAs("ana")
	last.shows(console, "Sign out")
}

// The following methods poll with scripts, because chromedp's other actions do not notice that a page was
// restored from the back-forward cache.

// holds waits until a JavaScript expression is true in the current page.
func (b *browser) holds(what, expression string) {
	b.t.Helper()
	harness.Eventually(b.t, pageWithin, what, func() error {
		ctx, cancel := context.WithTimeout(b.ctx, pageWithin)
		defer cancel()
		got, err := chromedp.Run(ctx, chromedp.Evaluate[string](
			`(`+expression+`) ? "" : location.href + " " + document.body?.innerText`))
		if err == nil && got != "" {
			err = fmt.Errorf("the browser shows %s", got)
		}
		return err
	})
}

// shows waits until a page whose URL starts with prefix has loaded, and contains text.
func (b *browser) shows(prefix, text string) {
	b.t.Helper()
	b.holds(fmt.Sprintf("the browser shows %q at %s", text, prefix), fmt.Sprintf(
		`location.href.startsWith(%q) && document.readyState == "complete" && document.body.innerText.includes(%q)`,
		prefix, text))
}

// follows opens a page as a link does, and waits for its text.
func (b *browser) follows(page, text string) {
	b.t.Helper()
	b.script(fmt.Sprintf(`navigation.navigate(%q, {history: "push"}), ""`, page))
	b.shows(page, text)
}

func (b *browser) goesBack() {
	b.t.Helper()
	b.script(`history.back(), ""`)
}

// goesBackTo opens the history entry of a page.
func (b *browser) goesBackTo(page string) {
	b.t.Helper()
	history, err := chromedp.Call(b.ctx, cdppage.GetNavigationHistory, cdp.Empty{})
	if err != nil {
		b.t.Fatal(err)
	}

	i := slices.IndexFunc(history.Entries, func(e *cdppage.NavigationEntry) bool { return e.URL == page })
	if i < 0 {
		b.t.Fatalf("the history has no entry for %s", page)
	}
	b.script(fmt.Sprintf(`history.go(%d), ""`, i-int(history.CurrentIndex)))
}

// signsInAs waits for the development provider's form, and submits it.
func (b *browser) signsInAs(name string) {
	b.t.Helper()
	user := b.mesh.User(name)
	b.shows(b.mesh.Provider.Issuer+"/login", "")
	b.script(fmt.Sprintf(`document.querySelector('input[name="username"]').value = %q
		document.querySelector('input[name="password"]').value = %q
		document.querySelector('button[type="submit"]').click(), ""`, user.Username, user.Password))
}

// signsOut signs out on a host, and at the provider.
func (a *webApp) signsOut(host string) {
	a.t.Helper()
	a.follows(a.url(host, "/.iapmesh/sign_out"), "Sign out?")
	a.script(`document.querySelector("form button").click(), ""`)
	a.shows(a.url(a.mesh.Hosts.SignIn, "/.iapmesh/sign_out/complete"), "in every region")
	// An administrator's page waits for a click before it continues to the provider.
	a.holds("the provider has signed the user out", `
		document.body.innerText.includes("You are signed out of dev") ||
		document.body.innerText.includes("Sign out of the console at") &&
		!window.clicked && (window.clicked = true, document.querySelector("a.button").click())`)
}
