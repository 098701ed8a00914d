package postgres_test

import "testing"

func TestMaskedStatementIsRecordedWithSeparateFullTextEvent(t *testing.T) {
	t.Parallel()
	const (
		sql    = "ALTER ROLE a PASSWORD $$secret$$; SELECT 'kept'"
		full   = "ALTER ROLE a PASSWORD $$********$$; SELECT 'kept'"
		masked = "sql=ALTER ROLE a PASSWORD $$********$$; SELECT '********'"
	)

	run(t, "a query", func(h *harness) {
		h.logsIn().user.sends(query(sql))
		h.wantReceived(h.db, query(sql))
		h.db.sends(failure("42601", `syntax error at or near "$$secret$$"`), ready)

		h.wantRecorded("statement 1, masked=true, "+masked, "full_text 1"+full,
			"result 1, error=42601, masked=true, rows=0, "+masked)
	})

	run(t, "a prepared statement", func(h *harness) {
		h.content = true
		h.logsIn().user.sends(parse("p", sql), bind("", "p", "a"), execute(""), syncs)
		h.db.sends(parsed, bound, complete("DO"), ready)
		h.user.sends(bind("", "p"), execute(""), syncs)
		h.db.sends(bound, failure("22023", "secret is too short"), ready)

		h.wantRecorded("statement 1, masked=true, name=p, "+masked, "full_text 1"+full, "parameters 1$1 = \"a\"\n",
			"result 1, command=DO, masked=true, rows=0, "+masked,
			"statement 2, masked=true, name=p, prepared_by=1, "+masked,
			"result 2, error=22023, masked=true, rows=0, "+masked)
	})
}
