package e2e_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"html"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const trackerHost = "tracker.localhost"

// TestApplicationsOwnSAMLSignInWorksThroughProxy posts a large form with unusual fields from the application's own identity
// provider, which must succeed, and then posts the form from an untrusted site, which must be refused.
func TestApplicationsOwnSAMLSignInWorksThroughProxy(t *testing.T) {
	t.Parallel()
	f := startFormTest(t)
	const callback = "/saml/acs?tenant=a%26b&x"

	f.posts(f.provider, callback, url.Values{"size": {"300000"}})
	f.reads("POST "+callback, "identity: true", "site: same-origin", "origin: "+f.url(trackerHost, ""))
	f.readsFormOf(f.provider, url.Values{"size": {"300000"}})

	f.posts(f.stranger, callback, nil)
	f.reads("another website", f.stranger, "trusted_origins")
	if posts := f.received.Load(); posts != 1 {
		t.Errorf("the application got %d forms, want 1", posts)
	}
}

// TestCrossSiteFormsAreDeliveredOrRefusedInEdgeCases covers the less common ways in which a form arrives from another site.
func TestCrossSiteFormsAreDeliveredOrRefusedInEdgeCases(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	f := startFormTest(t)
	for _, step := range []struct {
		name string
		run  func(*formTest)
	}{
		{"Latin-1", (*formTest).postsLatin1},
		{"path with two slashes", (*formTest).postsToDoubleSlash},
		{"redirect to another site", (*formTest).leavesForAnotherSite},
		{"popup", (*formTest).postsInPopup},
		{"no JavaScript", (*formTest).postsWithoutScripts},
		{"refusals", (*formTest).isRefused},
		{"ended session", (*formTest).postsAfterSessionEnded},
		{"service worker", (*formTest).postsThroughServiceWorker},
		{"public callback", (*formTest).postsToPublicCallback},
	} {
		t.Log(step.name)
		step.run(f)
	}
}

func (f *formTest) postsLatin1() {
	options := url.Values{"charset": {"windows-1252"}}
	f.posts(f.provider, "/saml/acs", options)
	f.reads("identity: true")
	f.readsFormOf(f.provider, options)
}

func (f *formTest) postsToDoubleSlash() {
	f.posts(f.provider, "//evil.example/acs", nil)
	f.reads("POST //evil.example/acs", "identity: true")
}

func (f *formTest) leavesForAnotherSite() {
	f.posts(f.provider, "/saml/acs?next="+url.QueryEscape(f.stranger+"/echo"), nil)
	f.arrives(f.stranger + "/echo")
}

func (f *formTest) postsInPopup() {
	f.visits(f.url(trackerHost, "/"))
	address, _ := json.Marshal(f.formPage(f.provider, "/saml/acs", url.Values{"auto": {"yes"}}))
	message := `new Promise(got => { onmessage = m => got(m.data); open(` + string(address) + `) })`
	if got := f.script(message); got != "POST" {
		f.t.Errorf("the popup posted the message %q to its opener, want \"POST\"", got)
	}
}

func (f *formTest) postsWithoutScripts() {
	disable := func(value bool) {
		_, err := chromedp.Call(f.ctx, emulation.SetScriptExecutionDisabled,
			emulation.SetScriptExecutionDisabledParams{Value: value})
		if err != nil {
			f.t.Fatal(err)
		}
	}
	disable(true)
	defer disable(false)

	f.posts(f.provider, "/saml/acs", nil)
	f.reads("Continue to the application")
	f.shot("continue")
	f.does("continue", chromedp.Click("main button"))
	f.reads("POST /saml/acs", "identity: true")
}

func (f *formTest) isRefused() {
	before := f.received.Load()

	f.posts(f.provider, "/admin/users", nil)
	f.reads("another website", "add it to trusted_origins")
	f.shot("refused")
	f.does("reload", chromedp.Reload())
	f.reads("another website", "add it to trusted_origins")

	f.posts(f.provider, "/saml/acs", url.Values{"type": {"multipart/form-data"}})
	f.reads("cannot be passed on")
	f.posts(f.provider, "/saml/acs", url.Values{"size": {"1100000"}})
	f.reads("cannot be passed on", "1 MiB")

	// An untrusted site cannot borrow the provider's origin through a redirect, and cannot redirect the
	// provider's form either.
	f.posts(f.stranger, "/saml/acs", url.Values{"via": {f.provider}})
	f.reads("does not name that website")
	f.posts(f.provider, "/saml/acs", url.Values{"via": {f.stranger}})
	f.reads("does not name that website")

	if posts := f.received.Load() - before; posts != 0 {
		f.t.Errorf("the application received %d forms that should have been refused, want 0", posts)
	}
}

func (f *formTest) postsAfterSessionEnded() {
	f.forgetsCookies(true)
	f.posts(f.provider, "/saml/acs", nil)
	f.reads("You are not signed in", "reload this tab")

	tab := f.opensTab()
	tab.visits(f.script(`document.querySelector("a.button").href`))
	tab.signsInAtProvider()
	tab.reads("identity: true")

	f.does("reload", chromedp.Reload())
	f.reads("POST /saml/acs", "identity: true")
	f.readsFormOf(f.provider, nil)
}

func (f *formTest) postsThroughServiceWorker() {
	f.visits(f.url(trackerHost, "/"))
	f.installsWorker()

	f.posts(f.provider, "/saml/acs", nil)
	f.reads("POST /saml/acs", "identity: true")
	f.posts(f.stranger, "/saml/acs", nil)
	f.reads("another website")

	f.script(`navigator.serviceWorker.ready.then(worker => worker.unregister()).then(String)`)
}

func (f *formTest) postsToPublicCallback() {
	hidden := url.Values{"referrer": {"no-referrer"}}
	f.posts(f.provider, "/saml/acs", hidden)
	f.reads("Referrer-Policy", "docs/applications.md")

	rule := applicationsExample(f.t, "paths: [=/saml/acs]")
	f.applies(strings.Replace(applicationsExample(f.t, "name: tracker"), "allow: [", "allow: ["+rule+", ", 1))
	f.posts(f.provider, "/saml/acs", hidden)
	f.reads("POST /saml/acs", "identity: false", "origin: null")
	f.posts(f.provider, "/saml/acs?next=/home", hidden)
	f.reads("GET /home", "identity: true")
}

// formTest holds a browser that is signed in to an application, and two other sites that post forms to the
// application.
type formTest struct {
	*webApp
	provider, stranger string       // origins of the trusted identity provider and of an untrusted site
	received           atomic.Int64 // forms that reached the application
}

func startFormTest(t *testing.T) *formTest {
	t.Helper()
	f := &formTest{}
	for _, origin := range []*string{&f.provider, &f.stranger} {
		site := httptest.NewServer(http.HandlerFunc(serveFormSite))
		t.Cleanup(site.Close)
		*origin = site.URL
	}

	f.webApp = startWebApp(t, http.HandlerFunc(f.serveApplication))
	tracker := applicationsExample(t, "name: tracker")
	trusting := strings.Replace(tracker, "https://sso.example.org", f.provider, 1)
	f.applies(trusting+"allow_paths: [double_slash]\n",
		strings.Replace(tracker, "name: tracker", "name: tracker-admin\npath: /admin", 1))

	f.visits(f.url(trackerHost, "/"))
	f.signsInAtProvider()
	f.reads("GET /", "identity: true")
	return f
}

// serveApplication describes the request, or redirects to the URL in the "next" parameter.
func (f *formTest) serveApplication(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodPost {
		f.received.Add(1)
	}

	switch next := r.URL.Query().Get("next"); {
	case next != "":
		http.Redirect(w, r, next, http.StatusSeeOther)
	case r.URL.Path == "/sw.js":
		w.Header().Set("Content-Type", "text/javascript")
		fmt.Fprint(w, `onfetch = event => event.respondWith(fetch(event.request))`)
	default:
		describeRequest(w, r)
	}
}

func describeRequest(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body) // a partial read shows up as a different hash
	w.Header().Set("Content-Type", "text/html")
	fmt.Fprintf(w, `<p>%s %s<p>identity: %t<p>site: %s<p>origin: %s<p>form: <span id="form">%x</span>`+
		`<script>opener?.postMessage(%[1]q)</script>`,
		r.Method, html.EscapeString(r.RequestURI), r.Header.Get("X-Iapmesh-Jwt-Assertion") != "",
		r.Header.Get("Sec-Fetch-Site"), r.Header.Get("Origin"), sha256.Sum256(body))
}

// serveFormSite serves a third-party site. Its page has a form that posts to the URL in the "to" parameter.
func serveFormSite(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	switch r.URL.Path {
	case "/echo":
		describeRequest(w, r)
		return
	case "/redirect":
		http.Redirect(w, r, q.Get("to"), http.StatusTemporaryRedirect)
		return
	}

	action := q.Get("to")
	if q.Has("via") {
		action = q.Get("via") + "/redirect?to=" + url.QueryEscape(action)
	}
	var size int
	_, _ = fmt.Sscan(q.Get("size"), &size) // the default is 0

	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Referrer-Policy", q.Get("referrer"))
	fmt.Fprintf(w, `<form method="post" action="%s" enctype="%s" accept-charset="%s">`,
		html.EscapeString(action), q.Get("type"), q.Get("charset"))
	for _, field := range [][2]string{
		{"SAMLResponse", "PHNhbWw+/==" + strings.Repeat("A", size)}, {"RelayState", "/a?b=c&d=%20"},
		{"submit", "1"}, {"action", "https://evil.example"}, {"querySelector", ""}, {"b", "2"}, {"a", ""},
		{"b", " 1 "}, {"lines", "\none\r\n\ttwo\n"}, {`"><b>`, `'"></form><script>alert(1)</script>&amp;`},
		{"text", "Zoë € \u0081 \x01 😀"}, {"_charset_", ""},
	} {
		fmt.Fprintf(w, `<input type="hidden" name="%s" value="%s">`,
			html.EscapeString(field[0]), html.EscapeString(field[1]))
	}
	fmt.Fprint(w, `<button>Send</button></form>`)
	if q.Has("auto") {
		fmt.Fprint(w, `<script>document.forms[0].requestSubmit()</script>`)
	}
}

// formPage returns the URL of a page on site whose form posts to a path of the application.
func (f *formTest) formPage(site, path string, options url.Values) string {
	return site + "/?to=" + url.QueryEscape(f.url(trackerHost, path)) + "&" + options.Encode()
}

func (f *formTest) posts(site, path string, options url.Values) {
	f.t.Helper()
	f.sends(f.formPage(site, path, options))
}

// sends opens a page, sends its form, and waits until the browser has left the page.
func (f *formTest) sends(page string) {
	f.t.Helper()
	f.visits(page)
	f.does("send the form", chromedp.Click("button"))
	harness.Eventually(f.t, pageWithin, "the browser leaves the form", func() error {
		if at := f.location(); at == page || !strings.HasPrefix(at, "http") {
			return fmt.Errorf("it is at %s", at)
		}
		return nil
	})
}

// readsFormOf checks that the application received the same form bytes that the site receives when it posts
// the form to itself.
func (f *formTest) readsFormOf(site string, options url.Values) {
	f.t.Helper()
	const hash = `document.getElementById("form").textContent`
	got := f.script(hash)

	f.sends(site + "/?to=/echo&" + options.Encode())
	f.reads("POST /echo", "form: ")
	if want := f.script(hash); got != want {
		f.t.Errorf("the application got a form with the hash %s, want %s", got, want)
	}
}
