package e2e_test

import (
	"syscall"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestConsoleOverviewStaysTruthful keeps the overview open while nodes freeze and die, including its own.
func TestConsoleOverviewStaysTruthful(t *testing.T) {
	t.Parallel()
	b := openCheckedBrowser(t)
	m, west := b.mesh, b.mesh.In("eu-west")
	ana := m.Person("ana")
	ana.SignsIn(west, m.Hosts.Echo)
	ana.SignsIn(west, m.Hosts.Billing)
	if _, err := ana.Tries(west, m.Hosts.SignIn, "/.iapmesh/none"); err != nil {
		t.Fatal(err)
	}

	b.signsInAs("ana", west.Console+"/")
	b.listsRefusalsWithoutRoute()
	b.previewsSignOutWithoutContradiction()
	b.visits(west.Console + "/")
	b.reads("No action needed.", "Live.")
	b.noticesFrozenNode(west)
	b.wrapsLongRegionStatus()
	b.keepsFocusOnItsOwnButton()

	// The part that has the focus is updated. Each attempt focuses the grid, because an election removes it.
	m.In("ap-south").Kill()
	b.becomes("the focused grid shows the dead region",
		`(grid => (grid?.focus(), grid?.innerText.includes("no data")))(document.querySelector(".grid"))`)
	b.becomes("the dead region's links are not called unused",
		`(row => row && row.innerText.includes("ap-south") && !row.innerText.includes("not used"))(document.querySelector(".grid tbody tr"))`)
	b.becomes("only the dead region is red",
		`[...document.querySelectorAll(".regions h2")].filter(h => h.querySelector(".bad")).map(h => h.innerText.split(/\s/)[0]) == "ap-south"`)
	b.wholeShot("focused-grid")

	west.Kill()
	b.reads("This page is out of date.", "Overview: current state unknown")
}

// becomes waits until a JavaScript condition is true.
func (b *checkedBrowser) becomes(what, condition string) {
	b.t.Helper()
	harness.Eventually(b.t, pageWithin, what, func() error {
		return harness.Contains(b.script(`String(Boolean(`+condition+`))`), "true")
	})
}

func (b *checkedBrowser) listsRefusalsWithoutRoute() {
	b.reads("2 requests were refused", "no route")
	b.clicks("no route")
	b.checks("no-route", "1 entry without a route")
	b.clicks("Filter")
	b.reads("1 entry without a route")
}

// previewsSignOutWithoutContradiction previews the revocation of a proxy that has no sessions of its own.
func (b *checkedBrowser) previewsSignOutWithoutContradiction() {
	b.clicks("Nodes")
	b.clicks("ap-south-1")
	b.clicks("Quarantine, remove or revoke it…")
	b.reads("must sign in again")
	b.becomes("no choice says both", `[...document.querySelectorAll("ul.dots")].every(list =>
		!list.innerText.includes("must sign in again") || !list.innerText.includes("No active sessions end"))`)
}

func (b *checkedBrowser) wrapsLongRegionStatus() {
	b.does("resize", chromedp.EmulateViewport(360, 740))
	b.script(`pause(); document.querySelector(".regions h2 .s").textContent =
		"unreachable from ap-northeast-tokyo, eu-west-frankfurt, us-east"; ""`)
	b.becomes("a long status fits on a phone", `document.documentElement.scrollWidth <= innerWidth`)
	b.wholeShot("long-status")

	b.script(`listen(); ""`)
	b.does("resize", chromedp.EmulateViewport(1280, 900))
}

// keepsFocusOnItsOwnButton feeds the page updates in which the rows of a list move and disappear.
func (b *checkedBrowser) keepsFocusOnItsOwnButton() {
	got := b.script(`(() => {
		const show = (...names) => update({data: '<ul id="problems" data-part>' + names.map(name =>
			'<li><form action="/end"><input type="hidden" name="value" value="' + name + '"><button>End</button></form></li>').join("") + "</ul>"})
		const focused = () => document.activeElement.form?.elements.value.value ?? "none"
		show("bob")
		document.querySelector("#problems button").focus()
		show("ana", "bob", "eve")
		const moved = [focused(), ...[...document.querySelectorAll("#problems input")].map(e => e.value)]
		show("ana", "eve")
		return moved + " " + focused()
	})()`)
	if want := "bob,ana,bob,eve none"; got != want {
		b.t.Errorf("focus and rows after the updates = %q, want %q", got, want)
	}
}

// noticesFrozenNode stops the console's node without closing its connections, and later resumes it.
func (b *checkedBrowser) noticesFrozenNode(own harness.Region) {
	signal := func(s syscall.Signal) {
		if err := syscall.Kill(own.PID, s); err != nil {
			b.t.Fatal(err)
		}
	}
	signal(syscall.SIGSTOP)
	defer signal(syscall.SIGCONT) // also after a failure

	// Each attempt advances the page's clock, because a last update may still be on its way.
	b.becomes("the page is out of date", `((now => Date.now = () => now() + 15_000)(Date.now), !lost.hidden)`)
	b.checks("frozen", "This page is out of date.", "Overview: current state unknown",
		b.mesh.In("us-east").Console[len("https://"):], b.mesh.In("ap-south").Console[len("https://"):])
	b.becomes("nothing looks healthy", `!document.body.innerText.match(/No action needed|Live\./) &&
		[...document.querySelectorAll(".ok")].every(e => getComputedStyle(e, "::before").backgroundColor == "rgba(0, 0, 0, 0)")`)
	b.becomes("the notice stays in view", `(scrollTo(0, 9999), (box => box.top >= 0 && box.top < 100)(lost.getBoundingClientRect()))`)

	signal(syscall.SIGCONT)
	b.reads("All 3 regions are serving users.", "Live.")
	b.becomes("the notice is gone", `lost.hidden`)
}
