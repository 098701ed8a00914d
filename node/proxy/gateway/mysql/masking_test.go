package mysql_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestMaskedStatementIsRecordedWithSeparateFullTextEvent(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const (
			sql    = "ALTER USER a IDENTIFED BY 'secret'; DO 'kept'"
			masked = "ALTER USER a IDENTIFED BY '********'; DO '********'"
			full   = "ALTER USER a IDENTIFED BY '********'; DO 'kept'"
		)
		l := loggedIn(t, classic)
		l.wantForwarded(query(sql), failure(1064, "near 'IDENTIFED BY 'secret''"))

		got := l.recorded("statement full_text result", "event", "masked", "sql", "message")
		want := []string{"statement|true|" + masked + "|", "full_text|||" + full, "result|true|" + masked + "|"}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("events (-want +got):\n%s", diff)
		}
	})
}

func TestPreparedStatementIsMaskedInPrepareAndExecuteEvents(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const sql, masked = "/* c */ SET PASSWORD = 'secret'", "|true|/* c */ SET PASSWORD = '********'|"
		l := loggedIn(t, classic)
		l.wantForwarded(packets(0, "\x16"+sql), preparedAs(0)...)
		l.wantForwarded(packets(0, executes), failure(1819, "secret is too short"))

		got := l.recorded("prepare statement full_text result", "event", "masked", "sql", "message")
		want := []string{"prepare" + masked, "full_text|||/* c */ SET PASSWORD = '********'", "result" + masked,
			"statement" + masked, "result" + masked}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("events (-want +got):\n%s", diff)
		}
	})
}

func TestLongStatementIsMaskedWithoutTruncation(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		sql := "SET @password = '" + strings.Repeat("secret ", 50_000) + "';" + strings.Repeat(" DO 1;", 2000) +
			"DROP TABLE t"
		l := loggedIn(t, classic)
		l.content = false
		l.wantForwarded(query(sql), ok)

		shown := strings.Join(l.recorded("statement more", "sql"), "")
		if !strings.HasSuffix(shown, "DROP TABLE t") || strings.Join(l.recorded("full_text"), "") != sql {
			t.Error("want the masked text to end with DROP TABLE t, and the full_text events to hold the whole statement")
		}

		for _, e := range l.events {
			if strings.Contains(fmt.Sprint(e.Detail), "secret") || e.Content != nil && !e.KeepContent {
				t.Fatalf("event %.200v has the password in its details, or content without KeepContent", e.Detail)
			}
		}
	})
}
