package console_test

import (
	"encoding/hex"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/nodetest"
	"github.com/iapmesh/iapmesh/node/resource"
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
	apply(upload().formSays(t, http.StatusOK, warning, "by "+ana), http.StatusSeeOther)

	a.sees(editor, "title: File")
	a.submitsForm(editor, "yaml", openBilling+"title: Form\n").formSays(t, http.StatusOK, warning)
	undo := regexp.MustCompile(`/access/history/[\d.]+`).FindString(a.get("/access/history").html)
	wantNoRevertWarning(a.submitsForm(undo))
}
