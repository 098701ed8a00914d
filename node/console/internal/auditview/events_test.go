package auditview

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
)

func eventWith(detail map[string]string) (r access.Record) {
	r.Kind, r.Route, r.Detail = audit.KindOutcome, "prod", detail
	return r
}

func TestCommandRowNamesServerAndAccount(t *testing.T) {
	t.Parallel()
	r := eventWith(map[string]string{"event": "command", "command": "id", "server": "web-5", "account": "deploy"})

	got := eventCell(&r.Record)
	if got.Text != "id" || got.Small != "Command on web-5 of prod as deploy" {
		t.Errorf("eventCell = %+v, want the command id with its server web-5 and account deploy", got)
	}
}

func TestMaskedStatementHasOneFlaggedRow(t *testing.T) {
	t.Parallel()
	rows := Entries([]access.Record{
		eventWith(map[string]string{"event": "statement", "statement": "1", "sql": "DO '*'", "masked": "true"}),
		eventWith(map[string]string{"event": "full_text", "statement": "1"}),
	})

	if len(rows) != 1 || !strings.Contains(eventCell(&rows[0].Record.Record).Small, "with masked literals") {
		t.Errorf("rows = %+v, want one row marked \"with masked literals\"", rows)
	}
}
