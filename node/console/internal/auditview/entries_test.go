package auditview

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

func decisionAt(second int, node, request, decision string) access.Record {
	var r access.Record
	r.Kind, r.Time = audit.KindDecision, time.Unix(int64(second), 0)
	r.ID, r.Node, r.RequestID, r.Decision = node+request, node, request, decision
	return r
}

func TestDenyThenAllowByAnotherNodeAreSeparateRows(t *testing.T) {
	t.Parallel()
	allowed, refused := decisionAt(1, "a", "r", audit.Allow), decisionAt(1, "b", "r", audit.Deny)
	if rows := Entries([]access.Record{refused, allowed}); len(rows) != 2 {
		t.Errorf("a refusal followed by another node's allow gives %d rows, want 2 because a refused request is never forwarded",
			len(rows))
	}

	rows := Entries([]access.Record{allowed, refused})
	if got := answerCell(rows[0]).Text; len(rows) != 1 || got != "Allowed, then refused" {
		t.Errorf("an allow followed by a refusal gives %d rows, the first reading %q; want one row reading \"Allowed, then refused\"",
			len(rows), got)
	}
}

func TestAuditLogPagingSkipsNoRecord(t *testing.T) {
	t.Parallel()
	relayed := []access.Record{decisionAt(1, "a", "r", audit.Allow)}
	for i := range web.PageSize {
		relayed = append(relayed, decisionAt(2+i, "a", strconv.Itoa(i), audit.Allow))
	}
	relayed = append(relayed, decisionAt(100, "b", "r", audit.Deny))

	cut := []access.Record{decisionAt(1, "a", "1", audit.Deny), decisionAt(1, "a", "2", audit.Deny)}
	for i := range RecordsPerPage - 1 {
		cut = append(cut, decisionAt(2+i, "a", "", ""))
		cut[len(cut)-1].Kind = audit.KindOutcome
	}

	for name, log := range map[string][]access.Record{
		"the second decision is newer than the end of the page": relayed,
		"the search ends between two records of the same time":  cut,
	} {
		shown := map[string]int{}
		for left := log; len(left) > 0; {
			rows, next := FirstPage(&access.Found{Records: left[max(0, len(left)-RecordsPerPage):],
				Matches: uint64(len(left))})
			for _, e := range rows {
				if shown[e.ID]++; e.relayed != nil {
					shown[e.relayed.ID]++
				}
			}
			for len(left) > 0 && !left[len(left)-1].Time.Before(next) {
				left = left[:len(left)-1]
			}
		}

		for _, r := range log {
			if r.Kind == audit.KindDecision && shown[r.ID] != 1 {
				t.Errorf("%s: record %s is shown %d times, want once", name, r.ID, shown[r.ID])
			}
		}
	}
}

func TestMCPCallRowShowsTool(t *testing.T) {
	t.Parallel()
	first, second := decisionAt(1, "a", "r", audit.Allow), decisionAt(1, "b", "r", audit.Allow)
	first.Route, first.Detail = "tickets", map[string]string{"tool": "search"}
	second.Route, second.Detail = "tickets", map[string]string{"tool": "drop"}

	if got := requestCell(&Entry{Record: &first}, nil).Text; got != "MCP tool search" {
		t.Errorf("requestCell = %q, want \"MCP tool search\"", got)
	}
	if rows := Entries([]access.Record{first, second}); len(rows) != 2 {
		t.Error("records for two different tools are merged, want 2 rows")
	}
}

func TestSQLStatementAndResultShareOneRow(t *testing.T) {
	t.Parallel()
	event := func(node string, detail map[string]string) access.Record {
		r := decisionAt(1, node, "r", "")
		r.Kind, r.Route, r.Detail = audit.KindOutcome, "orders", detail
		return r
	}

	var got []string
	for _, e := range Entries([]access.Record{
		event("a", map[string]string{"event": "statement", "statement": "1", "sql": "DROP TABLE t"}),
		event("a", map[string]string{"event": "output"}),
		event("b", map[string]string{"event": "result", "statement": "1", "sql": "forged", "error": "42501"}),
		event("a", map[string]string{"event": "result", "statement": "1", "rows": "2", "duration_ms": "3.2"}),
		event("a", map[string]string{"event": "command", "command": "id", "channel": "1"}),
		event("a", map[string]string{"event": "subsystem", "subsystem": "sftp"}),
	}) {
		what := eventCell(&e.Record.Record)
		got = append(got, what.Text+" | "+what.Small+" | "+answerCell(e).Text)
	}

	want := []string{
		"Requested subsystem sftp | On orders | ",
		"id | Command on orders | ",
		"forged | Result of statement 1 on orders | Error 42501",
		"DROP TABLE t | Statement 1 on orders | 2 rows in 3.2 ms",
	}
	if !slices.Equal(got, want) {
		t.Errorf("rows = %q, want %q", got, want)
	}
}
