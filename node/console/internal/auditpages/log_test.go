package auditpages

import (
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
)

func TestDateRangeUsesGivenTimeZone(t *testing.T) {
	t.Parallel()
	for in, want := range map[[3]string]string{
		{"2026-12-01", "2026-12-02", ""}:                 "2026-12-01T00:00:00Z 2026-12-03T00:00:00Z",
		{"2026-03-29", "2026-03-29", "Europe/Berlin"}:    "2026-03-29T00:00:00+01:00 2026-03-30T00:00:00+02:00",
		{"2024-09-08", "2024-09-08", "America/Santiago"}: "2024-09-08T01:00:00-03:00 2024-09-09T00:00:00-03:00",
		{"2024-11-03", "2024-11-03", "America/Havana"}:   "2024-11-03T00:00:00-04:00 2024-11-04T00:00:00-05:00",
		{"2024-10-27", "2024-10-27", "Atlantic/Azores"}:  "2024-10-27T00:00:00Z 2024-10-28T00:00:00-01:00",
		{"2026-12-01", "", "Local"}:                      "unknown time zone",
		{"2026-12-01", "", "Mars/Olympus"}:               "unknown time zone",
		{"", "2026-02-30", ""}:                           "is not a date",
		{"0001-01-01", "", ""}:                           "is not a date",
	} {
		d, err := daysOf(in[0], in[1], in[2])
		got := d.from.Format(time.RFC3339) + " " + d.to.Format(time.RFC3339)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, want) {
			t.Errorf("daysOf(%q) = %s, want %s", in, got, want)
		}
	}
}

func TestIncompleteExportIsMarkedInFilenameAndFirstRow(t *testing.T) {
	t.Parallel()
	for want, c := range map[string]struct {
		matches uint64
		lacks   []string
	}{
		"":                             {1, nil},
		"only the newest 1 of 2":       {2, nil},
		"Aggregator b did not answer.": {1, []string{"Aggregator b did not answer."}},
	} {
		r, w := webtest.NewRequest("/", nil, nil), httptest.NewRecorder()
		r.Writer = w
		writeExport(r, &access.Found{Records: []access.Record{{Record: audit.Record{Kind: audit.KindDecision}}},
			Matches: c.matches}, c.lacks, "iapmesh")

		first := strings.Split(w.Body.String(), "\n")[1]
		named := strings.Contains(w.Header().Get("Content-Disposition"), "INCOMPLETE")
		if named != (want != "") || strings.Contains(first, ",INCOMPLETE,") != named ||
			!strings.Contains(first, want) {
			t.Errorf("want the first row to contain %q, and the INCOMPLETE mark only if records are missing; got headers %v and body %s",
				want, w.Header(), w.Body)
		}
	}
}

func TestExportOmitsTerminalOutput(t *testing.T) {
	t.Parallel()
	output := access.Record{Record: audit.Record{Kind: audit.KindOutcome}.With("event", "output")}
	for matches, lines := range map[uint64]int{1: 1, 2: 2} { // the header, plus a row about omitted records if there are any
		r, w := webtest.NewRequest("/", nil, nil), httptest.NewRecorder()
		r.Writer = w
		writeExport(r, &access.Found{Records: []access.Record{output}, Matches: matches}, nil, "iapmesh")
		file := w.Body.String()
		if strings.Count(file, "\n") != lines || strings.Contains(file, "INCOMPLETE") != (matches > 1) {
			t.Errorf("export with %d matches = %s, want %d lines, marked INCOMPLETE only if records are missing",
				matches, file, lines)
		}
	}
}

func TestNodeRunsOneExportAtATime(t *testing.T) {
	t.Parallel()
	r, w := webtest.NewRequest("/", nil, nil), httptest.NewRecorder()
	r.Writer = w
	h := &handlers{exports: make(chan struct{}, 1)}
	h.exports <- struct{}{}

	h.exportAuditLog(r)
	if !strings.Contains(w.Body.String(), "export is running") {
		t.Errorf("second export: status %d, body %s; want \"export is running\"", w.Code, w.Body)
	}
}

func TestHeadingCountsRelayedRequestOnce(t *testing.T) {
	t.Parallel()
	decision := func(node string) access.Record {
		return access.Record{Record: audit.Record{Kind: audit.KindDecision, Node: node, RequestID: "r", Decision: audit.Allow}}
	}

	if got := countOfEntries(&access.Found{Records: []access.Record{decision("a"), decision("b")}, Matches: 2}); got != "1 entry" {
		t.Errorf("countOfEntries = %q, want \"1 entry\"", got)
	}
}
