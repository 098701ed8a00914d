package console_test

import (
	"html"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// recordLinkAfter returns the first link to a record's page that follows a text.
func recordLinkAfter(t *testing.T, page consolePage, text string) string {
	t.Helper()
	_, rest, _ := strings.Cut(page.html, text)
	link := regexp.MustCompile(`/audit/record\?[^"]+`).FindString(rest)
	if link == "" {
		t.Fatalf("no link to a record follows %q: %s", text, page.text)
	}
	return html.UnescapeString(link)
}

func TestAuditRowsAreSentencesAndGroupFollowUpEventsUnderCause(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west, edge := mesh.In("eu-west"), mesh.AddNode("edge", "proxy")
	user := west.SignIn(mallory)
	owner, viewer := signIn(t, mesh, west, ana), signIn(t, mesh, west, bob)

	const reason = "<b>left</b> after 1h0m0s"
	owner.changes("/sessions/block?user="+mallory, "do", user.Subject, "reason", reason)
	owner.changes("/nodes/"+edge.NodeID()+"/stop", "do", "quarantine", "reason", "stolen")

	const excluded = "Replaced the proxies' shared key to exclude node edge-1"
	page := viewer.sees("/audit?answer=admin", "Blocked "+mallory+": "+reason, "Quarantined node edge-1: stolen",
		excluded, "Removed an old gossip key")
	for _, field := range []string{"gone:", "grace:", "reauthenticate:"} {
		if strings.Contains(page.text, field) {
			t.Errorf("the audit list shows the raw field %q, want only sentences: %s", field, page.text)
		}
	}

	_, row, _ := strings.Cut(page.html, "Quarantined node edge-1")
	row, _, _ = strings.Cut(row, "</tr>")
	_, fold, _ := strings.Cut(html.UnescapeString(row), "<details")
	if !strings.Contains(fold, excluded) || !strings.Contains(fold, "Removed an old gossip key") ||
		strings.Count(page.text, excluded) != 1 {
		t.Errorf("the leader's follow-up key rotations are not folded under the quarantine row: %s", page.text)
	}

	link := recordLinkAfter(t, page, "Blocked "+mallory)
	viewer.sees(link, "detail.block yes", "detail.reason "+reason, "actor.email "+ana)
	viewer.sees(recordLinkAfter(t, page, "to exclude node edge-1"), "detail.gone "+edge.NodeID(),
		"detail.grace no")
	viewer.sees(recordLinkAfter(t, viewer.sees("/audit?answer=search", "Searched the audit log: "),
		"Searched the audit log: "), "detail.action audit.search")

	if page := signedOutUser(t, mesh, west).get(link); strings.Contains(page.text, mallory) {
		t.Errorf("a signed-out user can read an audit record, want it hidden: %s", page.text)
	}
	for path, want := range map[string]int{
		link + "999":             http.StatusNotFound,
		"/audit/record":          http.StatusBadRequest,
		"/audit/record?id=n/1/2": http.StatusBadRequest,
	} {
		if page := viewer.get(path); page.StatusCode != want {
			t.Errorf("GET %s: %s, want %d: %s", path, page.Status, want, page.text)
		}
	}
}
