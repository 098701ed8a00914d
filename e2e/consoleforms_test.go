package e2e_test

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestConsoleFormsCanBeCompletedByKeyboard completes each of the console's forms by keyboard.
func TestConsoleFormsCanBeCompletedByKeyboard(t *testing.T) {
	t.Parallel()
	b := openCheckedBrowser(t)
	west := b.mesh.In("eu-west")
	fills := func(first string, values ...string) {
		t.Helper()
		b.does("fill in the form", chromedp.Focus(first), chromedp.KeyEvent(strings.Join(values, kb.Tab)))
		b.clicks("Preview the change")
	}
	applies := func(words ...string) {
		t.Helper()
		b.reads(append(words, "Review this change")...)
		b.does("say why", chromedp.SendKeys("#reason", "ticket"))
		b.clicks("Apply this change")
		b.reads("The change is in force on 3 of 3 nodes")
	}

	b.mesh.Run("apply", "-f", "devices.yaml", "--wait")
	b.signsInAs("ana", west.Console+"/access")
	b.clicks("Add application")
	b.clicks("SSH server")
	fills("#name", "s", "", "s.localhost", "ssh://127.0.0.1:1", "",
		"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw", "deploy", "", "dev/finance")
	b.reads("Route/s (create)")
	b.does("use the browser's Back button", chromedp.Evaluate[chromedp.Void]("history.back()"), chromedp.WaitVisible("#name"))
	b.clicks("Preview the change")
	b.reads("Route/s (create)")

	b.visits(west.Console + "/access/new?type=ssh")
	fills("#name", "s", "", "s.localhost", "ssh://127.0.0.1:1", "", "nonsense", "deploy", "", "dev/finance")
	b.becomes("the field's error has no YAML name", `(error => error && !/host_key/i.test(error.innerText))(document.querySelector("#host_key-error"))`)

	b.visits(west.Console + "/access/new?type=database")
	fills("#name", "d", "", "d.localhost", "mysql://127.0.0.1:1", "", "", "", "reader", "db", "", "dev/finance")
	b.does("open the YAML", chromedp.Focus("summary"), chromedp.KeyEvent(kb.Enter))
	b.checks("form-preview", "iapmesh set secret db", "Download the YAML")

	b.visits(west.Console + "/access/new")
	fills("#name", "wiki!", "", "wiki.localhost", "127.0.0.1:99999", "", "", "", "Cookie", "", "dev/finance",
		"the finance team", "Carol")
	b.checks("form-error", "Correct the marked fields", "between 1 and 65535", `"Cookie" cannot be set`)
	b.script(`document.querySelector("#upstream").value = "28100"; ""`)
	b.clicks("Preview the change")
	b.reads("needs a valid host name or IP address")
	b.becomes("the groups header is marked, but not the username header",
		`groups_header.ariaInvalid == "true" && username_header.ariaInvalid != "true"`)
	b.script(`document.querySelector("#upstream").value = "127.0.0.1:1"; document.querySelector("#groups_header").value = ""`)
	fills("#name", kb.End+kb.Backspace)
	b.clicks("Back to the form")
	b.clicks("Preview the change")
	applies("Route/wiki (create)")
	b.checks("form-setup", "Finish setting up wiki", "Certificate")

	setup := b.location()
	b.visits(west.URL("wiki.localhost", "/"))
	b.reads("is for the finance team.", "To get access, ask Carol.")
	b.wholeShot("form-denied")
	b.visits(setup)

	b.clicks("Open the route")
	b.clicks("Give access")
	fills("#group", "dev/engineering")
	applies("Who gains access")
	b.clicks("Remove access")
	b.checks("form-group", "dev/finance, dev/engineering")
	fills("#group", "dev/finance")
	applies("Who loses access")
	b.clicks("Require MFA")
	b.checks("form-require", "Managed device")
	fills("#mfa", "W", "l", "/admin")
	applies("wiki-require-mfa", "wiki-require-device")

	b.clicks("Edit YAML")
	b.checks("form-editor", "Edit Route/wiki")
	fills("#yaml", "title: Wiki"+kb.Enter)
	applies("+title: Wiki")
	b.checks("form-resources", "wiki-require-mfa")
	b.clicks("wiki")
	b.clicks("Delete")
	b.clicks("Preview the deletion")
	applies("Route/wiki (delete)")

	b.clicks("History")
	b.checks("form-history", "delete Route/wiki")
	b.clicks(b.script(`document.querySelector("tbody a").textContent`))
	b.checks("form-revision", "-title: Wiki")
	b.clicks("Preview the undo")
	applies("Route/wiki (create)")

	// Someone else changes a resource between the preview and Apply.
	b.visits(west.Console + "/access/resources/Route/wiki")
	fills("#yaml", "description: typed by hand"+kb.Enter)
	b.reads("Review this change")
	theirs := filepath.Join(t.TempDir(), "wiki.yaml")
	harness.WriteFile(t, theirs, strings.Replace(b.mesh.Run("get", "route", "wiki", "-o", "yaml"), "title: Wiki", "title: Theirs", 1))
	b.mesh.Run("apply", "-f", theirs, "--wait")
	b.does("say why", chromedp.SendKeys("#reason", "ticket"+kb.Enter))
	b.checks("form-conflict", "Nothing was changed", "description: typed by hand")
	b.clicks("Edit the current Route/wiki")
	b.clicks("Delete")
	b.clicks("Preview the deletion")
	applies("Route/wiki (delete)")

	// The audit log finds the deleted route by its host, and the form keeps the route as a filter.
	b.visits(west.Console + "/audit?route=wiki")
	b.does("search", chromedp.SendKeys("#q", "wiki.localhost"+kb.Enter))
	b.reads("for “wiki.localhost” of wiki", "GET wiki.localhost/")
	b.wholeShot("audit-deleted-route")
	for _, text := range []string{"wiki", "https://wiki.localhost/"} {
		b.visits(west.Console + "/audit?q=" + text)
		b.reads("GET wiki.localhost/")
	}

	// An export has the page's filters: only the records of the deleted route.
	b.visits(west.Console + "/audit?route=wiki")
	b.reads("of wiki")
	file := b.script(`fetch("/audit.csv?" + new URLSearchParams(new FormData(filters))).then(r => r.text())`)
	rows := strings.Split(strings.TrimSpace(file), "\n")[1:]
	if len(rows) == 0 || slices.ContainsFunc(rows, func(row string) bool {
		return !strings.Contains(row, "wiki")
	}) {
		t.Errorf("want only the records of wiki in the export:\n%s", file)
	}
}
