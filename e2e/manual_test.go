package e2e_test

import (
	"bytes"
	"cmp"
	"image"
	"image/color"
	"image/draw"
	"image/png"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// browserFor starts a mesh and a browser, and returns the browser and the value of an environment variable.
// It skips the test unless the given make target has set that variable.
func browserFor(t *testing.T, variable, target string) (*checkedBrowser, string) {
	t.Helper()
	value := os.Getenv(variable)
	if value == "" {
		t.Skipf("make %s runs this test", target)
	}
	path, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}
	return &checkedBrowser{browser: openBrowser(t, harness.StartMesh(t), path)}, value
}

// TestManualSite searches the site that `make docs` has built.
func TestManualSite(t *testing.T) {
	b, dir := browserFor(t, "IAPMESH_SITE", "e2e-docs")
	site := httptest.NewServer(http.FileServer(http.Dir(dir)))
	defer site.Close()

	b.does("resize", chromedp.EmulateViewport(1400, 900))
	for _, page := range []string{"/contributing/architecture/", "/quickstart/", "/cli/", "/"} {
		b.visits(site.URL + page)
		if others := b.script(`performance.getEntriesByType("resource").map(r => r.name)
			.filter(name => !name.startsWith(location.origin + "/")).join(" ")`); others != "" {
			t.Errorf("%s loads resources from other origins, want none: %s", page, others)
		}
	}

	b.shot("start")
	b.does("search", chromedp.Click(".md-search__input"), chromedp.SendKeys(".md-search__input", "retention"))
	b.reads("matching documents")
	b.does("open a result", chromedp.Click(`.md-search-result__link[href*="/audit-storage/"]`))
	b.reads("audit log")
	b.shot("found")

	for query, page := range map[string]string{
		"--end-approved": "/access-on-request/", "export recording --screen": "/recordings/", "backup": "/runbooks/restore/",
	} {
		b.visits(site.URL)
		b.does("search", chromedp.Click(".md-search__input"), chromedp.SendKeys(".md-search__input", query))
		b.does("find "+query, chromedp.WaitVisible(`.md-search-result__link[href*="`+page+`"]`))
	}

	for task, page := range map[string]string{
		"protect an application": "/routes/", "require MFA for one path": "/step-up/", "offboard a user": "/offboarding/",
		"leaked key": "/runbooks/leaked-key/", "add a region": "/add-region/",
	} {
		b.visits(site.URL)
		b.does("search", chromedp.Click(".md-search__input"), chromedp.SendKeys(".md-search__input", task))
		b.does("find first: "+task,
			chromedp.WaitVisible(`.md-search-result__item:first-child > a:first-child[href*="`+page+`"]`))
	}

	b.visits(site.URL + "/cli/")
	b.reads("iapmesh revoke key", "--cascade")

	b.visits(site.URL + "/api-reference/")
	b.reads("IssueKey registers", "successor_public_key", "MeshService is internal")
}

// TestManualScreenshots regenerates the screenshots in the manual.
func TestManualScreenshots(t *testing.T) {
	b, dir := browserFor(t, "IAPMESH_PICTURES", "docs-pictures")
	m, west := b.mesh, b.mesh.In("eu-west")
	b.does("resize", chromedp.EmulateViewport(1200, 700))
	generateTraffic(m)
	enoughTraffic := time.After(pictureTrafficTime)

	harness.WriteFile(t, filepath.Join(m.Dir, "more.yaml"), `
{kind: Route, name: build, title: Build server, hosts: [build.localhost], health: passive,
 upstreams: [{url: "tcp://127.0.0.1:22"}], identity_providers: [dev], allow: [{authenticated: true}]}
---
{kind: Route, name: orders, title: Orders database, hosts: [orders.localhost], health: passive,
 upstreams: [{url: "tcp://127.0.0.1:5432"}], identity_providers: [dev], allow: [{authenticated: true}]}`)
	for _, file := range []string{"more.yaml", "mcp.yaml", "request.yaml"} {
		m.Run("apply", "-f", file, "--wait")
	}

	b.signsInAs("ana", west.URL(m.Hosts.SignIn, "/"))
	b.reads("Your applications", "Orders database")
	b.picture(filepath.Join(dir, "portal.png"))

	b.picturesARecording(filepath.Join(dir, "recording.png"))

	<-enoughTraffic
	b.visits(west.Console + "/")
	b.reads("No action needed.", "Busiest routes", "Live.")
	b.picture(filepath.Join(dir, "overview.png"))

	b.visits(west.Console + "/access/route/billing/grant")
	b.does("enter a group", chromedp.SendKeys("#group", "dev/engineering"))
	b.clicks("Preview the change")
	b.reads("Who gains access")
	b.picture(filepath.Join(dir, "preview.png"))

	m.In("us-east").Kill()
	b.visits(west.Console + "/")
	b.reads("2 of 3 regions are serving users", "Live.")
	b.picture(filepath.Join(dir, "console.png"))

	b.picturesNodesAndAKey(dir)
}

// picturesNodesAndAKey takes the screenshots of the node list and of a key. It expects us-east to be down,
// and rotates the key that all nodes joined with.
func (b *checkedBrowser) picturesNodesAndAKey(dir string) {
	console := b.mesh.In("eu-west").Console
	b.does("resize", chromedp.EmulateViewport(1200, 360))
	b.visits(console + "/nodes")
	b.reads("2 of 3 nodes are responding", "Live.")
	b.picture(filepath.Join(dir, "nodes.png"))

	b.mesh.Run("rotate", "key", "bootstrap", "--grace", "1h", "--key-out", "bootstrap-2.key")
	harness.Eventually(b.t, pageWithin, "the nodes move to the new key", func() error {
		b.visits(console + "/keys/bootstrap")
		return harness.Contains(b.script("document.body.innerText"), "3 of 3 nodes are bound")
	})
	b.reads("allowed", "Live.")
	b.picture(filepath.Join(dir, "key.png"))
}

// picture saves a screenshot, reduced to its 256 most frequent colors to keep the file small.
func (b *browser) picture(file string) {
	b.t.Helper()
	shot, err := chromedp.Run(b.ctx, chromedp.FullScreenshot(100))
	if err != nil {
		b.t.Fatal(err)
	}
	full, err := png.Decode(bytes.NewReader(shot))
	if err != nil {
		b.t.Fatal(err)
	}

	pixels := map[color.Color]int{}
	for y := range full.Bounds().Dy() {
		for x := range full.Bounds().Dx() {
			pixels[full.At(x, y)]++
		}
	}
	colours := slices.SortedFunc(maps.Keys(pixels), func(a, b color.Color) int {
		return cmp.Compare(pixels[b], pixels[a])
	})
	small := image.NewPaletted(full.Bounds(), colours[:min(len(colours), 256)])
	draw.Draw(small, small.Rect, full, image.Point{}, draw.Src)

	var out bytes.Buffer
	if err := (&png.Encoder{CompressionLevel: png.BestCompression}).Encode(&out, small); err != nil {
		b.t.Fatal(err)
	}
	harness.WriteFile(b.t, file, out.String())
}
