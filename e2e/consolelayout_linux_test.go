package e2e_test

import (
	"path/filepath"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestConsoleRecordingAndRoutePagesFitLaptopScreen checks the pages for a long recording and for a route with many rules at
// 1280×800, by keyboard.
func TestConsoleRecordingAndRoutePagesFitLaptopScreen(t *testing.T) {
	t.Parallel()
	b := openCheckedBrowser(t)
	s := startSSHStoryIn(t, func(testing.TB) *harness.DevMesh { return b.mesh }, recordsContent)
	term := s.opensTerminal("env TERM=xterm ssh -t " + deploy + " PS1='$\\ ' bash --norc")
	term.shows("$ ")
	term.resizes(160, 45)

	// Each line feed is followed by "cursor up", which fills a page that is cheap to render.
	term.types(`printf '\n\e[A%.0s' {1..4000}; echo full $((1 + 1))`, "full 2")
	term.types(`printf '%0160d\n' {1..44}; echo "<b>needle $((6 * 7))"`, "needle 42")
	term.types("exit", "closed")

	console := b.mesh.In("eu-west").Console
	b.signsInAs("ana", console+"/recordings")
	b.reads("First day")
	harness.Eventually(t, harness.DoneWithin, "the recording has ended", func() error {
		b.visits(console + "/recordings")
		return harness.Contains(b.script(`document.querySelector("[data-l='Connected for']")?.innerText ?? ""`), ":")
	})

	b.pagesAndSearchesARecording()
	b.readsHostsAndRules()
}

func (b *checkedBrowser) pagesAndSearchesARecording() {
	b.does("resize", chromedp.EmulateViewport(1280, 800))
	b.clicks("Play")
	b.reads("as deploy", "Page 1 of 2", "Length ")
	b.clicks("Last")
	b.reads("Page 2 of 2")

	b.does("jump to the end", chromedp.SendKeys("#finish", kb.Enter))
	b.is("the last screen is shown", `seek.value == seek.max && player.innerText.includes("needle 42")`)
	b.is("all 45 rows and 160 columns are visible", `(box => box.querySelectorAll("#screen div").length == 45 &&
		box.scrollHeight <= box.clientHeight && box.scrollWidth <= box.clientWidth)(player.querySelector(".terminal"))`)
	b.is("the player and the transcript fit in the window",
		`[player, transcript].every(e => e.getBoundingClientRect().bottom + scrollY <= innerHeight)`)
	b.wholeShot("recording-laptop")

	b.clicks("Previous")
	b.reads("Page 1 of 2")
	b.does("search", chromedp.SendKeys("#q", "<b>NEEDLE 42"+kb.Enter))
	b.checks("recording-search", "1 matching line in the whole recording", "<b>needle 42", "page 2")
	b.clicks(b.script(`document.querySelector("tbody a").textContent`))
	b.is("the player opens at the match", `match.innerText.includes("needle 42") && player.innerText.includes("needle 42")`)
	b.is("the match is in view", `match.offsetTop >= transcript.scrollTop &&
		match.offsetTop < transcript.scrollTop + transcript.clientHeight`)
	b.checks("recording-match", "Page 2 of 2")
}

func (b *checkedBrowser) readsHostsAndRules() {
	file := filepath.Join(b.t.TempDir(), "mesh.yaml")
	harness.WriteFile(b.t, file, `{kind: Route, name: hr, hosts: [humanresources.localhost], identity_providers: [dev],
 upstreams: [{url: "https://`+b.mesh.In("eu-west").Proxy+`"}], deny: [{groups: [dev/contractors]}],
 allow: [{groups: [dev/engineering], paths: [/admin/], mfa: 60m}, {groups: [dev/finance], mfa: 15m}]}`)
	b.visits(b.mesh.In("eu-west").Console + "/access/change")
	b.does("choose the file", chromedp.SetUploadFiles("#file", []string{file}))
	b.clicks("Preview access changes")
	b.reads("mfa: 1h")
	if found := b.script(`document.body.innerText.match(/.*\dm0s.*/)?.[0] ?? ""`); found != "" {
		b.t.Errorf("the preview contains %q, want durations without a trailing 0s", found)
	}

	b.mesh.Run("apply", "-f", file, "--wait")
	b.clicks("Applications")
	b.checks("routes-rules", "With a second factor in the last 15 minutes", "Refused: In group dev/contractors")
	const lines = `String(Math.round(Math.max(...[...document.querySelectorAll(".host")].map(e =>
		e.offsetHeight / parseFloat(getComputedStyle(e).lineHeight)))))`
	if got := b.script(lines); got != "1" {
		b.t.Errorf("the longest host name takes %s lines, want 1", got)
	}

	b.clicks("hr")
	b.reads("With a second factor in the last 1 hour")
	b.wholeShot("route-rules")
}
