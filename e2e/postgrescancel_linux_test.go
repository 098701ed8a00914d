package e2e_test

import (
	"strings"

	"github.com/jackc/pgx/v5/pgproto3"
)

// rawPostgres sends raw protocol bytes to a database, and reads its responses one by one.
type rawPostgres struct {
	*postgresStory
	in   *pgproto3.Frontend
	send func([]byte) (int, error)
}

func encodePostgres(messages ...pgproto3.FrontendMessage) (b []byte) {
	for _, m := range messages {
		b, _ = m.Encode(b) // encoding only fails for oversized messages
	}
	return b
}

// answers sends bytes and reads up to the next ReadyForQuery. It returns the SQLSTATE codes of any errors
// followed by the transaction status, such as "57014 I".
func (r rawPostgres) answers(to []byte) string {
	r.t.Helper()
	if _, err := r.send(to); err != nil {
		r.t.Fatal(err)
	}

	var said []string
	for {
		m, err := r.in.Receive()
		if err != nil {
			r.t.Fatalf("read the response after the errors %v: %v", said, err)
		}
		switch m := m.(type) {
		case *pgproto3.ErrorResponse:
			said = append(said, m.Code)
		case *pgproto3.ReadyForQuery:
			return strings.Join(append(said, string(m.TxStatus)), " ")
		}
	}
}

// cancelsPartlySentStatements sends a cancel request while a statement is only partly sent. The database is
// still waiting and ignores the request, so the mesh must cancel the statement itself.
func (s *postgresStory) cancelsPartlySentStatements() {
	s.t.Helper()
	_, to := s.bob.listens()
	conn := s.connects(to + " user=owner").PgConn()
	raw := rawPostgres{s, conn.Frontend(), conn.Conn().Write}
	query := func(sql string) []byte { return encodePostgres(&pgproto3.Query{String: sql}) }
	raw.answers(query("CREATE TABLE kept AS SELECT 1 AS n"))

	batch := encodePostgres(&pgproto3.Parse{Query: "DELETE FROM kept"}, &pgproto3.Bind{}, &pgproto3.Execute{})
	sync, unlink := encodePostgres(&pgproto3.Sync{}), encodePostgres(&pgproto3.FunctionCall{Function: 964})
	for _, c := range []struct {
		begin, want   string
		before, after []byte
	}{
		{"", "57014 I", query("DELETE FROM kept")[:9], query("DELETE FROM kept")[9:]},
		{"BEGIN; DELETE FROM kept", "57014 E", query("COMMIT")[:9], query("COMMIT")[9:]},
		{"BEGIN; DELETE FROM kept", "57014 E", unlink[:9], unlink[9:]},
		{"", "57014 I", batch, append(batch, sync...)},
		{"", "57014 I", batch, sync},
	} {
		raw.answers(append(query(c.begin), c.before...)) // one write, so that both arrive together
		if err := conn.CancelRequest(s.t.Context()); err != nil {
			s.t.Fatal(err)
		}

		got := raw.answers(c.after)
		raw.answers(query("ROLLBACK"))
		if got += ", " + raw.answers(query("SELECT 1 / count(*) FROM kept")); got != c.want+", I" {
			s.t.Fatalf("send %q, cancel, send %q: responses = %s, want %s and then I, which shows that the row still exists",
				c.before, c.after, got, c.want)
		}
	}
}
