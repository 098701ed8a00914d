package configpages

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestPreviewShowsSideEffectsFirst(t *testing.T) {
	t.Parallel()
	codes := []string{diag.FindingRevert, diag.FindingAdminRole, diag.FindingKeyStranded, diag.FindingRollbackEnds,
		diag.FindingPrivateKey, diag.FindingOtherRoutes}
	findings := finding.List{finding.New(diag.FindingNotice, "an ordinary warning")}
	for _, code := range codes {
		findings = append(findings, finding.New(code, "<"+code+">"))
	}
	findings[1].Revision = "1.42"
	findings[2].Objects = []string{"role/owner"}

	r, page := webtest.NewRequest("/", nil, nil), &changePage{}
	dryRun := &iapmeshv1.ApplyResponse{Findings: findings, Warnings: finding.Texts(findings)}
	page.SideEffects, page.Notes = splitWarnings(r, dryRun)
	html := string(must.Get(Section().Template("change").Part("main", page)))

	first, rest, _ := strings.Cut(html, "</section>")
	for _, code := range codes {
		if !strings.Contains(first, "&lt;"+code+"&gt;") || strings.Contains(rest, code) {
			t.Errorf("%s must be in the first section only: %s", code, html)
		}
	}
	if !strings.Contains(first, `href="/access/history/1.42"`) || !strings.Contains(rest, "an ordinary warning") {
		t.Errorf("the page lacks the history link in the first section or the ordinary warning after it: %s", html)
	}
	for _, want := range []string{`urgent"><p><strong>Lockout risk. &lt;admin_role`, "<br><a", "notes</h2>"} {
		if !strings.Contains(html, want) {
			t.Errorf("the page lacks %s: %s", want, html)
		}
	}
}
