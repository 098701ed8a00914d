package e2e_test

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	cdppage "github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"
)

const notesHost = "notes.localhost"

// cachingWorker is a service worker that answers every navigation with the application's cached page.
const cachingWorker = `
addEventListener("install", event => {
  skipWaiting()
  event.waitUntil(caches.open("shell").then(cache => cache.add("/")))
})
addEventListener("fetch", event => {
  if (event.request.mode === "navigate") event.respondWith(caches.match("/"))
})
`

const notesPage = `<!doctype html><link rel="manifest" href="/manifest.webmanifest"><body>Notes: <script>
fetch("/api").then(r => "API " + r.status, () => "offline").then(text => document.body.append(text))
</script>`

// TestInstallableAppsLoadManifestOnlyIfItIsPublic runs the recipe for installable web applications in docs/applications.md.
func TestInstallableAppsLoadManifestOnlyIfItIsPublic(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	route, code := applicationsExample(t, "name: notes\n"), applicationsExample(t, "function iapmeshSignIn")
	wrapper := strings.Replace(applicationsExample(t, "name: notes-worker\n"), "// Paste the code above here.",
		strings.ReplaceAll(code, "\n", "\n    "), 1)

	var edited atomic.Bool
	a := startWebApp(t, notesApplication(func() string {
		if edited.Load() {
			return code + cachingWorker
		}
		return cachingWorker
	}))
	home := a.url(notesHost, "/")

	t.Log("without the recipe, the manifest is refused, and the worker locks the user out")
	private, _, _ := strings.Cut(route, "  - {anyone: true")
	a.applies(private)
	a.visits(home)
	a.signsInAtProvider()
	a.reads("Notes: API 200")
	if manifest := a.manifest(); manifest != "" {
		t.Errorf("the browser fetched the manifest although no rule makes it public, want it refused: %s", manifest)
	}
	a.installsWorker()
	a.forgetsCookies(true)
	a.visits(home + ".iapmesh/sign_in")
	a.reads("Notes: API 401")

	t.Log("hard reloads let the user sign in")
	a.visits(home)
	a.reloadsHard()
	a.signsInAtProvider()
	a.reads("Notes: API ")
	// While Chromium starts a stopped worker, it may also send the request to the network, which completes the
	// sign-in (ServiceWorkerAutoPreload).
	if strings.Contains(a.script("document.body.innerText"), "API 401") {
		a.reloadsHard()
	}
	a.reads("Notes: API 200")

	t.Log("the manifest and the icons are public, and nothing else is")
	a.applies(route)
	a.visits(home)
	if manifest := a.manifest(); !strings.Contains(manifest, `"name": "Notes"`) {
		t.Errorf("manifest = %q, want the Notes manifest", manifest)
	}
	statuses := a.script(`Promise.all(["/icons/app.svg", "/", "/api", "/sw.js", "/manifest.webmanifest/x"].map(
		path => fetch(path, {credentials: "omit"}).then(r => r.status))).then(String)`)
	if statuses != "200,401,401,401,401" {
		t.Errorf("statuses without cookies = %s, want 200,401,401,401,401 (only the icon is public)", statuses)
	}

	t.Log("the mesh wraps the application's service worker with the sign-in code")
	a.applies(route, wrapper)
	a.updatesWorker()
	a.signsInAgain()

	t.Log("the application's service worker contains the sign-in code itself")
	edited.Store(true)
	a.applies(route)
	a.updatesWorker()
	a.signsInAgain()

	t.Log("the application opens offline")
	a.mesh.Stop()
	a.visits(home)
	a.reads("Notes: offline")
}

// manifest returns the web app manifest that the browser has fetched for its page, or "".
func (a *webApp) manifest() string {
	a.t.Helper()
	got, err := chromedp.Call(a.ctx, cdppage.GetAppManifest, cdppage.GetAppManifestParams{})
	if err != nil {
		a.t.Fatal(err)
	}
	return got.Data
}

func (a *webApp) reloadsHard() {
	a.t.Helper()
	_, err := chromedp.Call(a.ctx, cdppage.Reload, cdppage.ReloadParams{IgnoreCache: new(true)})
	if err != nil {
		a.t.Fatal(err)
	}
}

// updatesWorker waits until the newest service worker is active.
func (a *webApp) updatesWorker() {
	a.t.Helper()
	a.script(`navigator.serviceWorker.ready.then(r => r.update()).then(r => new Promise(done => {
		const check = () => r.installing || r.waiting ? setTimeout(check, 20) : done("")
		check()
	}))`)
}

// signsInAgain ends the session, opens a link, and expects to return to it after the sign-in.
func (a *webApp) signsInAgain() {
	a.t.Helper()
	link := a.url(notesHost, "/notes/7?view=a%26b#top")
	a.visits("about:blank")
	a.forgetsCookies(true)
	a.script(`location.href = "` + link + `"`) // visits would fail if the worker navigates away while the page loads

	a.signsInAtProvider()
	a.reads("Notes: API 200")
	got := a.script(`location.href + " " + Boolean(navigator.serviceWorker.controller)`)
	if want := link + " true"; got != want {
		a.t.Errorf("URL after sign-in, and whether the service worker controls the page = %s, want %s", got, want)
	}
}

func notesApplication(worker func() string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		contentType, body := "text/html", notesPage
		switch r.URL.Path {
		case "/sw.js":
			contentType, body = "text/javascript", worker()
		case "/manifest.webmanifest":
			contentType = "application/manifest+json"
			body = `{"name": "Notes", "start_url": "/", "display": "standalone",
				"icons": [{"src": "/icons/app.svg", "sizes": "any"}]}`
		case "/icons/app.svg":
			contentType, body = "image/svg+xml", `<svg xmlns="http://www.w3.org/2000/svg"/>`
		}
		w.Header().Set("Content-Type", contentType)
		fmt.Fprint(w, body)
	})
}
