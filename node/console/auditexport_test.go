package console_test

import (
	"encoding/csv"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// checkAuditDateSearchAndExport checks that a viewer can search the audit log by date and export it as CSV.
func checkAuditDateSearchAndExport(t *testing.T, viewer *consoleUser, user *nodetest.Session) {
	t.Helper()
	day := func(days int) string { return time.Now().UTC().AddDate(0, 0, days).Format(time.DateOnly) }
	const search = "/audit?q=/down&zone=Asia/Tokyo&"
	user.Poll(viewer.at, nodetest.EchoHost, "/down/=1+1")
	page := viewer.sees(search+"first="+day(-1)+"&last="+day(1), "2 entries", "(Asia/Tokyo)",
		"--since "+day(-1)+"T00:00:00+09:00 --until "+day(2)+"T00:00:00+09:00")

	viewer.sees(search+"first="+day(2), "No entries")
	viewer.sees(search+"last="+day(-2)+"&before="+day(2), "No entries")
	viewer.sees(search+"first="+day(1)+"&last="+day(0), "The search did not run. The last day is before")
	viewer.sees(search+"from=dates", "The search did not run. Choose a first day")
	for _, path := range []string{"/audit?route=biuld&q=ana", "/connections?route=biuld&user=ana"} {
		viewer.sees(path, "currently has no route “biuld”", "the full email address")
	}
	viewer.sees("/connections/5c35/end", "is not a connection ID")

	if !strings.Contains(page.html, `formaction="/audit.csv">Export as CSV</button>`) {
		t.Errorf("the audit page has no \"Export as CSV\" button: %s", page.html)
	}

	link := "/audit.csv?q=/down&route=&answer=&from=dates&zone=Asia/Tokyo&first=" + day(-1) + "&last=" + day(1)
	file := viewer.get(link)
	rows, err := csv.NewReader(strings.NewReader(file.html)).ReadAll()
	rows = slices.DeleteFunc(rows, func(row []string) bool { return row[1] == "outcome" }) // outcome records may arrive later
	if err != nil || len(rows) != 3 || rows[2][8] != "/down/=1+1" || file.ContentLength != int64(len(file.html)) ||
		!regexp.MustCompile(`^attachment; filename="audit-\w+.csv"$`).MatchString(
			file.Header.Get("Content-Disposition")) {
		t.Errorf("GET %s: parse error %v, headers %v; want a CSV attachment with a header and 2 rows, got: %s",
			link, err, file.Header, file.html)
	}

	if page := viewer.get("/audit.csv?first=soon"); page.StatusCode != http.StatusBadRequest {
		t.Errorf("export with an invalid date: status = %s, want 400", page.Status)
	}
	if page := signedOutUser(t, viewer.mesh, viewer.at).get(link); page.StatusCode != http.StatusForbidden {
		t.Errorf("export without a session: status = %s, want 403", page.Status)
	}

	for _, path := range []string{"/.iapmesh/access/none", "/.iapmesh/requests/none", "/.iapmesh/none"} {
		resp := user.Visit(viewer.at, nodetest.SignInHost, path)
		resp.Body.Close()
		id := resp.Header.Get("X-Request-Id")
		viewer.sees("/audit?q="+url.QueryEscape(id), "1 entry", "Refused")
		viewer.sees("/audit?answer=sign_in&q="+url.QueryEscape(id), "No entries")
		viewer.sees("/requests/"+id, "was refused")
	}
	if page := viewer.sees("/audit?answer=deny&route=(none)", "without a route"); !strings.Contains(page.html,
		`<option value="(none)" selected>`) {
		t.Errorf("the Route box does not choose \"No route\": %s", page.html)
	}
	viewer.sees("/audit?answer=deny", "Tried to request temporary access to none", "Tried to read an access")
}
