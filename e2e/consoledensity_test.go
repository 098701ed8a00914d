package e2e_test

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestConsoleListsShowTwelveRowsWithoutScrolling checks how much of the main lists is visible at 1280×800 without scrolling.
func TestConsoleListsShowTwelveRowsWithoutScrolling(t *testing.T) {
	t.Parallel()
	const wantRows, allRows = 12, 20
	b := openCheckedBrowser(t)
	m, west := b.mesh, b.mesh.In("eu-west")

	var routes []string
	for i := range allRows {
		routes = append(routes, fmt.Sprintf(`{kind: Route, name: app-%02d, hosts: [app-%02[1]d.localhost],
 identity_providers: [dev], health: passive, upstreams: [{url: "https://%s"}],
 allow: [{groups: [dev/engineering]}]}`, i, west.Proxy))
	}
	file := filepath.Join(t.TempDir(), "routes.yaml")
	harness.WriteFile(t, file, strings.Join(routes, "\n---\n"))
	m.Run("apply", "-f", file, "--wait")

	b.signsInAs("ana", west.Console+"/access")
	b.reads("app-00")
	ana := m.Person("ana")
	ana.SignsIn(west, m.Hosts.Echo)
	for i := range allRows {
		ana.Asks(west, m.Hosts.Echo, "/reports/"+strconv.Itoa(i), http.StatusOK)
	}

	b.does("resize", chromedp.EmulateViewport(1280, 800))
	for section, last := range map[string]string{"Applications": "app-19", "Audit": "/reports/19"} {
		b.reloadsUntilListed(section, last)
		b.shot(section)

		visible, err := strconv.Atoi(b.script(`String([...document.querySelectorAll("tbody tr")]
			.filter(row => row.getBoundingClientRect().bottom + scrollY <= innerHeight).length)`))
		if err != nil || visible < wantRows {
			t.Errorf("%s shows %d rows (%v), want at least %d", section, visible, err, wantRows)
		}
		if b.script(`String([q, ...document.querySelectorAll(".actions :is(a, button)")]
			.every(e => e.getBoundingClientRect().left >= answer.getBoundingClientRect().right))`) != "true" {
			t.Errorf("%s: the search field or an action is not to the right of the heading, want all of them beside it",
				section)
		}
	}
}
