package console_test

import (
	"encoding/hex"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestExportedFileCanBeUploadedRepeatedly(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	mesh.Apply(openBilling)

	hash := must.Get(resource.Parse("mesh.yaml", []byte(openBilling)))[0].Hash
	preview := func(title string) consolePage {
		return a.posts("/access/change", "file", "# base: "+hex.EncodeToString(hash[:])+
			"\n# export: 0123456789abcdef\n"+openBilling+"title: "+title+"\n")
	}
	apply := func(shown consolePage, want int) {
		t.Helper()
		page := a.posts("/access/change", "do", "apply", "again", shown.field(t, "again"),
			"bases", shown.field(t, "bases"))
		if page.StatusCode != want {
			t.Fatalf("apply: status = %s, want %d: %s", page.Status, want, page.text)
		}
	}

	apply(preview("One"), http.StatusSeeOther)
	outdated := preview("Two")
	apply(preview("Three"), http.StatusSeeOther)
	apply(outdated, http.StatusConflict)

	// The same person's hand-written file and forms are separate writers.
	const editor, warning = "/access/resources/Route/billing", "which reverts revision"
	upload := func() consolePage { return a.posts("/access/change", "file", openBilling+"title: File\n") }
	wantNoRevertWarning := func(shown consolePage) consolePage {
		t.Helper()
		if strings.Contains(shown.formSays(t, http.StatusOK, "Review this change").text, warning) {
			t.Errorf("the preview warns about reverting a revision, want no warning: %s", shown.text)
		}
		return shown
	}

	apply(wantNoRevertWarning(upload()), http.StatusSeeOther)
	a.sees(editor, "title: File")
	a.appliesPreview(wantNoRevertWarning(a.submitsForm(editor, "yaml", openBilling+"title: Form\n")))
	reverting := upload().formSays(t, http.StatusOK, "Refused unless you confirm", warning, "by "+ana)
	apply(reverting, http.StatusBadRequest)
	a.sees(editor, "title: Form")
	a.selectsConfirmation(reverting).formSays(t, http.StatusSeeOther)

	a.sees(editor, "title: File")
	a.appliesPreview(a.submitsForm(editor, "yaml", openBilling+"title: Form\n").formSays(t, http.StatusOK, warning))
	undo := regexp.MustCompile(`/access/history/[\d.]+`).FindString(a.get("/access/history").html)
	wantNoRevertWarning(a.submitsForm(undo))
}

// selectsConfirmation selects a preview's checkbox, and presses the apply button.
func (a *consoleUser) selectsConfirmation(preview consolePage) consolePage {
	a.t.Helper()
	return a.posts("/access/change", append(a.confirmation(preview), "confirm", preview.field(a.t, "confirm"))...)
}

func TestDownloadsCannotOverwriteLaterChanges(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	mesh.Apply(openBilling)

	const editor = "/access/resources/Route/billing"
	upload := func(file string) consolePage { return a.posts("/access/change", "file", file) }
	downloaded := a.get(editor+"/download").formSays(t, http.StatusOK, "# base: ", "# export: ").html
	upload(downloaded+"title: One\n").formSays(t, http.StatusOK, "Review this change")

	preview := a.submitsForm(editor, "yaml", openBilling+"title: Form\n")
	proposed := a.posts("/access/change/download", a.confirmation(preview)...).
		formSays(t, http.StatusOK, "# base: ", "title: Form").html
	a.appliesPreview(preview)
	upload(downloaded+"title: One\n").formSays(t, http.StatusConflict, "changed it since you read it")

	t.Log("the YAML of a preview is current until a change other than its own")
	proposed = strings.Replace(proposed, "title: Form", "title: Git", 1)
	upload(proposed).formSays(t, http.StatusOK, "Review this change")
	mesh.Apply(openBilling + "title: Other\n")
	upload(proposed).formSays(t, http.StatusConflict, "changed it since you read it")
}

func TestDeletionThatMakesPathPublicNeedsItsCheckbox(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	mesh.Apply(`{kind: Route, name: shop, hosts: [shop.localhost], answer: {status: 200}, allow: [{anyone: true}]}
--- {kind: Route, name: admin, hosts: [shop.localhost], path: /admin, answer: {status: 200}}`)

	const editor = "/access/resources/Route/admin"
	preview := a.submitsForm(editor+"/delete").formSays(t, http.StatusOK, "Refused unless you confirm",
		"anyone can send GET /admin", "Make protected paths of route admin public")
	a.confirmsPreview(preview).formSays(t, http.StatusBadRequest, "select every confirmation")
	a.sees(editor, "path: /admin")

	a.selectsConfirmation(preview).formSays(t, http.StatusSeeOther)
}
