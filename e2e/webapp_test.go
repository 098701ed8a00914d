package e2e_test

import (
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// webApp is a test application behind a mesh, and a browser that uses it.
type webApp struct {
	*browser
	upstream string // the application's URL
	config   string // the development mesh's original mesh.yaml
}

func startWebApp(t *testing.T, application http.Handler) *webApp {
	t.Helper()
	path, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}
	server := httptest.NewServer(application)
	t.Cleanup(server.Close)

	m := harness.StartMesh(t)
	config, err := os.ReadFile(m.MeshYAML)
	if err != nil {
		t.Fatal(err)
	}
	return &webApp{browser: openBrowser(t, m, path), upstream: server.URL, config: string(config)}
}

// applies replaces the application's routes with examples from the manual, adapted to this mesh's names.
func (a *webApp) applies(routes ...string) {
	a.t.Helper()
	text := strings.NewReplacer(
		".example.com]", ".localhost]", "[okta]", "[dev]",
		"groups: [okta/eng]", "emails: ["+a.mesh.User("ana").Username+"]",
		"http://10.0.0.8:8080", a.upstream, "http://10.0.0.9:8080", a.upstream,
	).Replace(strings.Join(routes, "---\n"))
	harness.WriteFile(a.t, a.mesh.MeshYAML, a.config+"---\n"+text)
	a.mesh.Run("apply", "-f", a.mesh.MeshYAML, "--wait")
}

func (a *webApp) url(host, path string) string { return a.mesh.In("eu-west").URL(host, path) }

// installsWorker registers /sw.js, and waits until it is active.
func (a *webApp) installsWorker() {
	a.t.Helper()
	a.script(`navigator.serviceWorker.register("/sw.js").then(() => navigator.serviceWorker.ready)
		.then(String)`)
}

// signsInAtProvider waits for the development provider's form, and fills it in.
func (b *browser) signsInAtProvider() {
	b.t.Helper()
	ana := b.mesh.User("ana")
	b.arrives(b.mesh.Provider.Issuer + "/login")
	b.does("sign in",
		chromedp.SendKeys(`input[name="username"]`, ana.Username),
		chromedp.SendKeys(`input[name="password"]`, ana.Password),
		chromedp.Click(`button[type="submit"]`),
	)
}

// applicationsExample returns the code block or code span of docs/applications.md that contains a text.
func applicationsExample(t *testing.T, containing string) string {
	t.Helper()
	guide, err := os.ReadFile("../docs/applications.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, code := range regexp.MustCompile("(?s)```\\w+\n(.*?)```|`([^`\n]+)`").FindAllSubmatch(guide, -1) {
		if text := string(code[1]) + string(code[2]); strings.Contains(text, containing) {
			return text
		}
	}
	t.Fatalf("docs/applications.md has no example with %q", containing)
	return ""
}
