package postgres_test

import (
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestStatementsAreRecorded(t *testing.T) {
	t.Parallel()
	once := func(sql string) string { return parse("", sql) + bind("", "") + execute("") }
	long := strings.Repeat("n", 63)
	for name, c := range map[string]struct {
		turns   []string // messages from the user and the database, alternating
		content bool
		want    []string
	}{
		"several in one Query": {
			turns: []string{query("a; b; c"), row + row + complete("SELECT 2") + complete("INSERT 0 3") + row +
				failure("22012", "by zero") + ready},
			want: []string{"statement 1, sql=a; b; c",
				"result 1, command=SELECT 2; INSERT 0 3, error=22012, message=by zero, rows=6, sql=a; b; c"},
		},
		"prepared, and executed later": {
			turns: []string{parse(long+"1", "a") + syncs, parsed + ready,
				bind("", long+"2") + msg('D', "P\x00") + execute("") + syncs, bound + msg('n', "") + complete("DELETE 4") + ready},
			want: []string{"prepare 1, name=" + long + ", sql=a", "statement 2, name=" + long + ", prepared_by=1, sql=a",
				"result 2, command=DELETE 4, rows=4, sql=a"},
		},
		"a Parse that fails does not take the name": {
			turns: []string{parse("x", "DELETE") + syncs + parse("x", "SELECT") + syncs + bind("", "x") + execute("") + syncs,
				parsed + ready + failure("42P05", "exists") + ready, "", bound + complete("DELETE 1") + ready},
			want: []string{"prepare 1, name=x, sql=DELETE", "prepare 2, name=x, sql=SELECT",
				"result 2, error=42P05, message=exists, rows=0, sql=SELECT", "statement 3, name=x, prepared_by=1, sql=DELETE",
				"result 3, command=DELETE 1, rows=1, sql=DELETE"},
		},
		"SQL takes the name": {
			turns: []string{parse("x", "a") + syncs + query("b"), parsed + ready + complete("PREPARE") + ready,
				bind("", "x") + syncs, bound + ready},
			want: []string{"prepare 1, name=x, sql=a", "statement 2, sql=b", "result 2, command=PREPARE, rows=0, sql=b",
				"statement 3, name=x"},
		},
		"an error skips the rest of a pipeline": {
			turns: []string{once("a") + once("b") + once("c"), parsed + bound + complete("UPDATE 1") + failure("42601", "syntax"),
				query("d") + syncs + once("e") + syncs, ready + parsed + bound + complete("UPDATE 5") + ready},
			want: []string{"statement 1, sql=a", "statement 2, sql=b", "statement 3, sql=c",
				"result 1, command=UPDATE 1, rows=1, sql=a", "result 2, error=42601, message=syntax, rows=0, sql=b",
				"result 3, error=skipped, rows=0, sql=c", "statement 4, sql=d", "statement 5, sql=e",
				"result 4, error=skipped, rows=0, sql=d", "result 5, command=UPDATE 5, rows=5, sql=e"},
		},
		"the commit fails": {
			turns: []string{once("a") + syncs, parsed + bound + complete("INSERT 0 1") + failure("23503", "key") + ready},
			want: []string{"statement 1, sql=a", "result 1, command=INSERT 0 1, rows=1, sql=a",
				"result 1, command=COMMIT, error=23503, rows=0, sql=a"},
		},
		"a portal is read in parts": {
			turns: []string{parse("", "a") + bind("p", "") + execute("p") + syncs, parsed + bound + row + row + msg('s', "") + ready,
				execute("p") + syncs, row + complete("SELECT 1") + ready},
			want: []string{"statement 1, portal=p, sql=a", "result 1, rows=2, sql=a", "fetch 2, portal=p",
				"result 2, command=SELECT 1, rows=1"},
		},
		"COPY ignores a Sync": {
			turns: []string{once("a") + syncs, parsed + bound + copyIn, msg('d', "1\n") + copyDone + syncs + once("b") + syncs,
				complete("COPY 1") + ready + failure("42601", "syntax") + ready},
			want: []string{"statement 1, sql=a", "statement 2, sql=b", "result 1, command=COPY 1, rows=1, sql=a",
				"result 2, error=42601, message=syntax, rows=0, sql=b"},
		},
		"a COPY that fails at once does not": {
			turns: []string{once("a") + syncs + copyDone + syncs + query("b"),
				parsed + bound + copyIn + failure("P0001", "no") + ready + ready + complete("DO") + ready},
			want: []string{"statement 1, sql=a", "statement 2, sql=b", "result 1, error=P0001, message=no, rows=0, sql=a",
				"result 2, command=DO, rows=0, sql=b"},
		},
		"another encoding": {
			turns: []string{query("'\xe4'"), failure("22P02", "ung\xfcltig") + ready},
			want: []string{`statement 1, quoted=true, sql="'\xe4'"`,
				`result 1, error=22P02, message="ung\xfcltig", rows=0, sql="'\xe4'"`},
		},
		"parameters are not recorded, also in errors": {
			turns: []string{parse("", "a") + bind("", "", "secret") + syncs, parsed + failure("22P02", "secret") + ready},
			want:  []string{"statement 1, sql=a", "result 1, error=22P02, rows=0, sql=a"},
		},
		"parameters are content": {
			content: true,
			turns: []string{parse("", "a") + bind("", "", "x\ny") + syncs +
				msg('F', u32(954)+"\x00\x01\x00\x01\x00\x02"+u32(1)+"*\xff\xff\xff\xff\x00\x00"), parsed + bound + ready + msg('V', "") + ready},
			want: []string{"statement 1, sql=a", "parameters 1$1 = \"x\\ny\"\n", "function 2, oid=954",
				"parameters 2$1 = \\x2a\n$2 = NULL\n", "result 2, rows=0"},
		},
		"a password is hidden, also in errors": {
			turns: []string{query("ALTER USER a PASSWORD 'b' 'c'") + parse("x", "CREATE ROLE a PASSWORD 'b'") + syncs,
				failure("42601", "near 'c'") + ready + parsed + ready, bind("", "x") + execute("") + syncs,
				bound + failure("22023", "b is weak") + ready},
			want: []string{"statement 1, sql=ALTER USER a PASSWORD '********' '********'",
				"prepare 2, name=x, sql=CREATE ROLE a PASSWORD '********'",
				"result 1, error=42601, rows=0, sql=ALTER USER a PASSWORD '********' '********'",
				"statement 3, name=x, prepared_by=2, sql=CREATE ROLE a PASSWORD '********'",
				"result 3, error=22023, rows=0, sql=CREATE ROLE a PASSWORD '********'"},
		},
	} {
		run(t, name, func(h *harness) {
			h.content = c.content
			h.logsIn()

			var sent [2]string
			for i, turn := range c.turns {
				if sent[i%2] += turn; turn != "" {
					[]*peer{h.user, h.db}[i%2].sends(turn)
				}
			}

			h.wantReceived(h.db, sent[0])
			h.wantReceived(h.user, sent[1])
			h.wantRecorded(c.want...)
		})
	}
}

// If a COPY fails before it reads any data, for example a COPY into a view, the database processes the Sync
// and runs the following statements.
func TestStatementAfterFailedCopyIsNotRecordedAsSkipped(t *testing.T) {
	t.Parallel()
	begin := parse("", "a") + bind("", "") + execute("") + syncs + copyDone
	run(t, "it fails", func(h *harness) {
		h.logsIn().user.sends(begin, query("b"), syncs)
		h.db.sends(parsed, bound, copyIn, failure("42809", "view"))
		h.wantReceived(h.cancelConn, firstMessage(cancelCode, key))
		h.wantFatalError("08P01", "Sync")
		h.wantRecorded("statement 1, sql=a", "statement 2, sql=b", "result 1, error=42809, message=view, rows=0, sql=a",
			"result 2, error=interrupted, rows=0, sql=b", "end")
	})

	run(t, "a later statement fails", func(h *harness) {
		h.logsIn().user.sends(begin, parse("", "b"), query("c"), syncs)
		h.db.sends(parsed, bound, copyIn, complete("COPY 0"), failure("42601", "syntax"), ready)
		h.wantRecorded("statement 1, sql=a", "prepare 2, sql=b", "statement 3, sql=c", "result 1, command=COPY 0, rows=0, sql=a",
			"result 2, error=42601, message=syntax, rows=0, sql=b", "result 3, error=skipped, rows=0, sql=c")
	})
}

func TestLongSQLIsRecordedWholeAndLongParametersAreTruncated(t *testing.T) {
	t.Parallel()
	run(t, "a text is recorded whole", func(h *harness) {
		sql := strings.Repeat("€", 30_000) + "; DROP TABLE t"
		h.logsIn().user.sends(query(sql))
		got := ""
		for _, e := range h.recorded() {
			got += strings.ToValidUTF8(e.Detail["sql"], "?")
		}
		if got != sql || h.syncs != 1 {
			h.t.Errorf("recorded %d bytes of a %d-byte statement with %d syncs, want all of it with 1 sync",
				len(got), len(sql), h.syncs)
		}
	})

	run(t, "a word stays in one piece", func(h *harness) {
		h.logsIn().user.sends(query(strings.Repeat(" ", 7<<10-15) + "DROP TABLE invoices_2025"))
		if e := h.recorded(); len(e) != 2 || e[1].Detail["sql"] != "invoices_2025" {
			h.t.Errorf("got %d pieces, the last is %q; want 2, the last being invoices_2025",
				len(e), e[len(e)-1].Detail["sql"])
		}
	})

	run(t, "parameters are cut", func(h *harness) {
		h.content = true
		h.logsIn().user.sends(bind("", "", strings.Repeat("x", 1<<20)), syncs)
		if e := h.recorded(); len(e) != 10 || e[9].Detail["event"] != "cut" {
			h.t.Errorf("got %d events, want 10, ending with a cut event", len(e))
		}
	})

	run(t, "rows and COPY pass before they are complete", func(h *harness) {
		part := u32(1<<30) + strings.Repeat("x", 100_000)
		h.logsIn().user.sends("d", part)
		h.db.sends("D", part)
		for _, p := range []*peer{h.db, h.user} {
			if got := p.received(); len(got) < 64<<10 || !strings.HasPrefix(part, got[1:]) {
				h.t.Errorf("%d bytes were forwarded, want at least 64 KiB of the incomplete message", len(got))
			}
		}
	})

	run(t, "a long pipeline waits for answers", func(h *harness) {
		describe, noData := msg('D', "S\x00"), msg('n', "")
		h.logsIn().user.sends(strings.Repeat(describe, 10_000), syncs)
		h.wantReceived(h.db, strings.Repeat(describe, 8192))
		h.db.sends(noData, failure("26000", "no such statement"))
		elapse(time.Second)
		h.wantReceived(h.db, strings.Repeat(describe, 10_000-8192), syncs)
	})
}

func TestPasswordsAreMaskedInRecordedStatements(t *testing.T) {
	t.Parallel()
	for sql, want := range map[string]string{ // an empty value means that the statement is recorded unchanged
		`create user "a b" with login password 'it''s';`:            `create user "a b" with login password '********';`,
		"ALTER ROLE a\nENCRYPTED PASSWORD E'x\\\\y'\n'z' ; ":        "ALTER ROLE a\nENCRYPTED PASSWORD '********'\n'********' ; ",
		`ALTER ROLE a CONNECTION LIMIT -1 PASSWORD'x\'`:             `ALTER ROLE a CONNECTION LIMIT -1 PASSWORD'********'`,
		`CREATE ROLE ä IN ROLE b, c PASSWORD ';--' VALID UNTIL 'x'`: `CREATE ROLE ä IN ROLE b, c PASSWORD '********' VALID UNTIL 'x'`,
		`ALTER ROLE password SUPERUSER`:                             "",
	} {
		run(t, strconv.Quote(sql), func(h *harness) {
			h.logsIn().user.sends(query(sql))
			h.wantReceived(h.db, query(sql))
			if want == "" {
				want = sql
			}
			h.wantRecorded("statement 1, sql=" + want)
		})
	}
}
