package e2e_test

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestPostgresRouteServesClientToolsAndPgx tests Debian's PostgreSQL with its own client tools and pgx. TestPostgresInteropWorksWithOtherVersionsAndClients covers
// other versions and clients.
func TestPostgresRouteServesClientToolsAndPgx(t *testing.T) {
	t.Parallel()
	s := startPostgresStory(t, debianPostgres(t))
	s.choosesTheRole()
	s.mesh.ConsoleFinds("q=ana@example.com&answer=event", "<code>SELECT current_user, ", "1 row in ")
	s.findsWhoDroppedATable()
	s.isCheckedByDoctor()
	s.servesTools()
	s.servesPgx()
	s.cancelsPartlySentStatements()
	s.isEndedByAnAdministrator()
	s.endsStatements()
}

func TestPostgresGuideOpensOneDatabase(t *testing.T) {
	t.Parallel()
	s := startPostgresStory(t, debianPostgres(t))
	s.sql("DROP OWNED BY reader; DROP ROLE reader")
	for database, setup := range map[string]string{"orders": s.grants, "hr": ""} {
		s.sql("CREATE DATABASE " + database + " OWNER owner")
		conn := s.connects("host=" + s.dir + " port=" + s.port + " user=postgres dbname=" + database)
		if _, err := conn.Exec(t.Context(), "SET ROLE owner; CREATE TABLE earlier (n serial); RESET ROLE;"+setup+
			"SET ROLE owner; CREATE TABLE later (n serial)"); err != nil {
			t.Fatal(err)
		}
	}

	// The grants protect the other database's tables even without postgres.databases.
	s.ana.isRefused(postgresHost, "psql -X -U reader hr -c 'TABLE earlier'", "permission denied for table earlier")

	harness.WriteFile(t, s.mesh.Dir+"/guide.yaml", s.guideRoute)
	s.mesh.Run("apply", "-f", "guide.yaml", "--wait")
	s.ana.prints("pg_dump -U reader orders | grep -c '^COPY public'", "2")
	for _, command := range []string{"psql -X -U reader hr", "psql -X -U reader ORDERS", "PGDATABASE= psql -X -U reader"} {
		s.ana.isRefused(postgresHost, command+" -c ''", `FATAL: +iapmesh: .*one of its databases: orders\.`)
	}
	s.ana.isRefused(postgresHost, "psql -X -U reader 'dbname=orders replication=database' -c ''", "replication is not possible")
	s.ana.isRefused(postgresHost, "PGOPTIONS=hr psql -X -U reader orders -c ''", "invalid command-line argument")

	s.sql("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC")
	doctorSays(s.mesh, "the mesh can log in as reader", "the mesh can log in as owner")
}

func TestPostgresInteropWorksWithOtherVersionsAndClients(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}

	newest := filepath.Join(os.Getenv("IAPMESH_APPS"), "postgresql/bin")
	source, err := filepath.Abs("testdata/postgres/Orders.java")
	for _, name := range []string{jdbcDriver, newest} {
		if _, missing := os.Stat(name); missing != nil || err != nil {
			harness.Lacks(t, name+" (libpostgresql-jdbc-java, and conda-forge's postgresql)")
		}
	}

	for version, programs := range map[string]string{"3.0": debianPostgres(t), "3.2": newest} {
		t.Run("server with protocol "+version, func(t *testing.T) {
			s := startPostgresStory(t, programs)
			s.bob.flags = []string{"--password-file", "kept"}
			s.bob.prints("java -cp "+jdbcDriver+" "+source,
				"batch 300\nagain 23505\ncopy 2\nnews hello\ncancel 57014\ncursor 302\nobject 1000")
			s.bob.hasRecorded(`error=23505 event=result .*sql=INSERT INTO jdbc`, `event=fetch .*portal=C_`, `event=function oid=`)

			psql := "PGMAXPROTOCOLVERSION=3.2 " + newest + "/psql -XAt -U reader "
			s.ana.prints(psql+`-c '\conninfo' | grep Protocol`, "Protocol Version|"+version)
			s.ana.prints(psql+`<<'END'
				\startpipeline
				SELECT $1::int \bind 7 \sendpipeline
				\endpipeline
END`, "7")
			s.ana.interrupts(psql)
			s.choosesTheRole()
			s.servesTools()
			s.servesPgx()
			s.cancelsPartlySentStatements()
			s.endsStatements()
		})
	}
}

func (s *postgresStory) choosesTheRole() {
	s.t.Helper()
	s.ana.prints(`psql -XAt -U reader -c "SELECT current_user, current_setting('application_name'), ssl FROM pg_stat_ssl `+
		`WHERE pid = pg_backend_pid()"`, "reader|ana@example.com psql|t")
	s.ana.isRefused(postgresHost, "psql -X -U owner -c ''", `FATAL: +iapmesh: .*/.iapmesh/access/owner to request`)
	s.bob.isRefused(postgresHost, "psql -X -U postgres -c ''", `FATAL: +iapmesh: .*access`)
	s.ana.isRefused(postgresHost, "psql -X -U reader absent -c ''", `database "absent" does not exist`)

	s.ana.person.SignsInCommandLine(s.mesh.In("eu-west"), "other.localhost", s.ana.env)
	s.ana.isRefused("other.localhost", "psql -X -U reader -c ''", `FATAL: +iapmesh: .*This is a configuration problem`)
	harness.Eventually(s.t, harness.DoneWithin, "the audit log records the certificate error", func() error {
		if out, err := s.mesh.Try("query", "audit", "--route", "other"); !strings.Contains(out, "verify certificate") {
			return fmt.Errorf("%s: %w", out, err)
		}
		return nil
	})
}

func (s *postgresStory) findsWhoDroppedATable() {
	s.t.Helper()
	out, err := s.bob.command(postgresHost, `psql -XqAt -U owner -c 'CREATE TABLE invoices_2025 ()' `+
		`-c 'DROP TABLE invoices_2025' -c 'SELECT pg_backend_pid()'`).Output()
	if err != nil {
		s.t.Fatal(err)
	}

	for text, want := range map[string]string{
		"drop table INVOICES": "sql=DROP TABLE invoices_2025", strings.TrimSpace(string(out)): "event=logged_in",
	} {
		harness.Eventually(s.t, harness.DoneWithin, "a search finds "+text, func() error {
			out, err := s.mesh.Try("query", "audit", "--kind", "event", text)
			if !strings.Contains(out, want) || !strings.Contains(out, s.bob.person.Username) {
				return fmt.Errorf("%s: %w", out, err)
			}
			return nil
		})
	}

	s.mesh.ConsoleFinds("q=ana@example.com", "PostgreSQL as ", " statement")
	s.mesh.ConsoleFinds("q=drop+table&answer=event", "<code>DROP TABLE invoices_2025", s.bob.person.Username)
	s.mesh.ConsoleFinds("user=ana@example.com&answer=event", "<code>SELECT current_user, ", "--user ana@example.com")
}

// isCheckedByDoctor checks that status and doctor report failed logins, while a password is changed in the
// database and then changed back. It expects that a user has already failed to connect to the route with
// the wrong certificate.
func (s *postgresStory) isCheckedByDoctor() {
	s.t.Helper()
	warnsOfLogin(s.mesh, "other", "TLS fails: tls: failed to verify certificate")

	s.sql("ALTER ROLE reader PASSWORD 'another'")
	s.ana.isRefused(postgresHost, "psql -X -U reader -c ''", `FATAL: +iapmesh: .*This is a configuration problem`)
	warnsOfLogin(s.mesh, "orders", "it refuses the password of the role reader, from the secret orders-reader")

	s.sql("ALTER ROLE reader PASSWORD '" + s.password + "'")
	doctorSays(s.mesh, "the mesh can log in as reader", "the mesh can log in as owner", "TLS fails")
	warnsOfLogin(s.mesh, "orders", "")
}

// interrupts sends SIGINT to psql, as Ctrl-C does, and checks that its statement is canceled.
func (u *postgresUser) interrupts(psql string) {
	u.t.Helper()
	cmd, out := u.command(postgresHost, psql+`-c 'SELECT pg_sleep(1000)' & read -r; kill -INT $!; wait`), &harness.Output{}
	cmd.Stderr = out
	press, err := cmd.StdinPipe()
	if err = errors.Join(err, cmd.Start()); err != nil {
		u.t.Fatal(err)
	}

	u.awaitSleepers(1)
	fmt.Fprintln(press)
	u.awaitSleepers(0)

	if err := cmd.Wait(); !strings.Contains(out.String(), "canceling statement due to user request") {
		u.t.Errorf("psql after SIGINT: error %v, stderr %s; want \"canceling statement due to user request\"", err, out)
	}
}

func (s *postgresStory) servesTools() {
	s.t.Helper()
	s.ana.flags = []string{"--password-file", "kept"} // from now on, her psql logs in with SCRAM
	s.bob.prints(`export PGUSER=owner; pgbench -iq -I dtg
		for mode in simple extended prepared; do pgbench -n -M $mode -t 3 -b simple-update | grep -c 'processed: 3/3'; done
		printf '\\startpipeline\nSELECT 1;\nSELECT 2;\n\\endpipeline\n' | pgbench -n -M prepared -t 3 -f - | grep -c 'processed: 3/3'
		pg_dump -t pgbench_accounts | grep -cP '^\d+\t'
		psql -Xq -c "CREATE ROLE eve PASSWORD 'top-secret'" -c "ALTER ROLE eve PASSWORD 'top-secret' 'top-secret'" || true
		PGCLIENTENCODING=LATIN1 psql -XAt -c $'SELECT ascii(\'\xe4\')'`, "1\n1\n1\n1\n100000\n228")
	s.ana.interrupts("psql -X -U reader ")
	s.bob.hasRecorded(`command=COPY 100000 duration_ms=\d.* rows=100000 sql=COPY public.pgbench_accounts`,
		`event=statement name=\S+ piece=\d+ prepared_by=\d+ sql=UPDATE pgbench_accounts`,
		`command=CREATE ROLE .*sql=CREATE ROLE eve PASSWORD '\*+'`, `error=42601 event=result piece`,
		`quoted=true sql="SELECT ascii\('\\xe4'\)"`)
	s.masksPassword(s.bob.databaseUser, `psql -Xq -U owner -c "/* ticket 42 */ ALTER USER eve PASSWORD 'top-secret'"`)
}

func (s *postgresStory) connects(to string) *pgx.Conn {
	s.t.Helper()
	conn, err := pgx.Connect(s.t.Context(), to+" max_protocol_version=3.2")
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { conn.PgConn().Conn().Close() })
	return conn
}

func (s *postgresStory) servesPgx() {
	s.t.Helper()
	_, to := s.bob.listens()
	conn, ctx := s.connects(to+" user=owner"), s.t.Context()
	if l, err := net.Listen("tcp", "[::1]:0"); err == nil {
		l.Close()
		s.connects(to + " user=owner host=::1") // the CLI must hold ::1 too, so that nobody else can listen there
	}

	wantSQLState := func(code string, err error) {
		s.t.Helper()
		var got *pgconn.PgError
		if errors.As(err, &got); got == nil && (err != nil || code != "") || got != nil && got.Code != code {
			s.t.Fatalf("got error %v, want SQLSTATE %q (empty means success)", err, code)
		}
	}

	_, err := conn.Exec(ctx, "CREATE TABLE pgx (n int UNIQUE, late int UNIQUE DEFERRABLE INITIALLY DEFERRED); LISTEN news")
	wantSQLState("", err)
	_, err = conn.CopyFrom(ctx, pgx.Identifier{"pgx"}, []string{"n", "late"}, pgx.CopyFromRows([][]any{{1, 1}, {2, 2}}))
	wantSQLState("", err)
	_, err = conn.Exec(ctx, "SELECT $1::text::int", "top-secret")
	wantSQLState("22P02", err)
	_, err = conn.Exec(ctx, "INSERT INTO pgx (late) VALUES ($1)", 1)
	wantSQLState("23505", err)

	var batch pgx.Batch
	for _, sql := range []string{"UPDATE pgx SET n = n", "INSERT INTO pgx VALUES (1)", "DELETE FROM pgx"} {
		batch.Queue(sql)
	}
	wantSQLState("23505", conn.SendBatch(ctx, &batch).Close())

	var rows pgx.Batch
	for n := range 5 {
		rows.Queue("INSERT INTO pgx (n) VALUES ($1 + 10)", n%4)
	}
	wantSQLState("23505", conn.SendBatch(ctx, &rows).Close())

	var length int
	wantSQLState("", conn.QueryRow(ctx, "SELECT length($1::text)", strings.Repeat("x", 5<<20)).Scan(&length))
	if length != 5<<20 {
		s.t.Errorf("length of the 5 MiB parameter in the database = %d, want 5242880", length)
	}

	s.sql("NOTIFY news, 'hello'")
	if n, err := conn.WaitForNotification(ctx); err != nil || n.Payload != "hello" {
		s.t.Errorf("notification = %v, error %v; want the payload \"hello\"", n, err)
	}

	// Send COPY as libpq does when it has parameters. The database ignores the first Sync.
	raw := conn.PgConn().Frontend()
	for _, m := range []pgproto3.FrontendMessage{
		&pgproto3.Parse{Query: "COPY pgx (n) FROM STDIN"}, &pgproto3.Bind{}, &pgproto3.Execute{}, &pgproto3.Sync{},
		&pgproto3.CopyData{Data: []byte("3\n")}, &pgproto3.CopyDone{}, &pgproto3.Sync{},
		&pgproto3.Parse{Query: "nonsense"}, &pgproto3.Sync{},
	} {
		raw.Send(m)
	}
	wantSQLState("", raw.Flush())

	id := s.bob.hasRecorded(`error=22P02 event=result piece`, `command=COMMIT .*error=23505`,
		`command=UPDATE 2 .*rows=2`, `error=23505 .*message=duplicate key.* sql=INSERT INTO pgx VALUES`,
		`error=skipped .*sql=DELETE FROM pgx`, `command=COPY 1 .*sql=COPY pgx \(n\)`, `error=42601 .*sql=nonsense`,
		`event=statement .*sql=INSERT INTO pgx \(n\) .* times=5`, `error=23505 .*rows=4 .* succeeded=4`)
	if text := s.mesh.Run("export", "recording", id, "--text"); !strings.Contains(text, `$1 = "top-secret"`) {
		s.t.Errorf("the recording lacks the parameter:\n%s", text)
	}
}

// endsStatements checks that running statements are canceled when the user's client dies and when the
// user's access is revoked. More statements are queued behind each one, and must not run.
func (s *postgresStory) endsStatements() {
	s.t.Helper()
	sleeps := func() *os.Process {
		process, to := s.bob.listens()
		raw := s.connects(to + " user=owner").PgConn().Frontend()
		for _, sql := range []string{"SELECT pg_sleep(1000)", "CREATE TABLE too_late ()", "SELECT pg_sleep(1000)"} {
			raw.Send(&pgproto3.Query{String: sql})
		}
		if err := raw.Flush(); err != nil {
			s.t.Fatal(err)
		}
		s.awaitSleepers(1)
		return process
	}

	if err := sleeps().Kill(); err != nil {
		s.t.Fatal(err)
	}
	s.awaitSleepers(0)

	sleeps()
	s.mesh.Run("revoke", "user", s.bob.person.Username, "--wait")
	s.awaitSleepers(0)
	s.bob.hasRecorded(`error=interrupted .*sql=SELECT pg_sleep`)
	s.sql("CREATE TABLE too_late ()") // this fails if one of the queued statements has run
	s.mesh.VerifiesAuditLog()
}

// TestPostgresSpeedOfDumpIsAtLeastHalfOfBaseline compares a postgres:// route with a tcp:// route, across two regions. Only the
// postgres:// route uses TLS to the database. IAPMESH_DUMP_MB sets the size of the dump.
//
// The dump must reach at least half the speed, with constant memory, and each statement may cost one disk
// sync.
func TestPostgresSpeedOfDumpIsAtLeastHalfOfBaseline(t *testing.T) {
	if os.Getenv("IAPMESH_APPS")+os.Getenv("IAPMESH_DUMP_MB") == "" {
		t.Skip("make e2e-apps runs this test")
	}

	s := startPostgresStory(t, debianPostgres(t))
	node := s.mesh.In("us-east")
	s.bob.person.SignsInCommandLine(s.mesh.In("eu-west"), "tcp.localhost", s.bob.env)
	s.sql("SET ROLE owner; CREATE UNLOGGED TABLE orders AS SELECT i, repeat(md5(i::text), 31) AS text " +
		"FROM generate_series(1, 1010 * " + cmp.Or(os.Getenv("IAPMESH_DUMP_MB"), "1000") + ") AS i")
	s.sql("VACUUM orders") // otherwise the first dump would write hint bits

	run := func(host, script string) (out string, took, cpu time.Duration) {
		if host != postgresHost {
			script = "export PGHOST=127.0.0.1 PGPORT=$IAPMESH_CONNECT_PORT PGSSLMODE=disable PGPASSWORD=" + s.password + "; " + script
		}
		began, before := time.Now(), harness.ProcessCPU(t, node.PID)
		text, err := s.bob.command(host, "export PGUSER=owner; "+script).CombinedOutput()
		if err != nil {
			t.Fatalf("%s failed: %v\n%s", script, err, text)
		}
		return strings.TrimSpace(string(text)), time.Since(began), harness.ProcessCPU(t, node.PID) - before
	}

	want, plain, plainCPU := run("tcp.localhost", "pg_dump | wc -c")
	before := peakMemory(t, node.PID)
	got, recorded, cpu := run(postgresHost, "pg_dump | wc -c")
	grown, ratio := peakMemory(t, node.PID)-before, plain.Seconds()/recorded.Seconds()
	t.Logf("pg_dump of %s bytes: tcp:// %.1f s (CPU of the database's proxy %s), postgres:// %.1f s (CPU %s): "+
		"%.2f of the speed; peak memory grew by %d MB", got, plain.Seconds(), plainCPU, recorded.Seconds(), cpu, ratio, grown>>20)
	if got != want || ratio < 0.5 || grown > maxGrowth {
		t.Errorf("pg_dump through postgres://: %v bytes, speed ratio %v, memory grew by %v bytes; want %s bytes, a ratio of at least 0.5, and at most %d MB",
			got, ratio, grown, want, maxGrowth>>20)
	}

	_, to := s.bob.listens()
	if grown := s.sendsLongParameter(s.connects(to+" user=owner"), 100, node.PID); grown > maxGrowth {
		t.Errorf("a 100 MB parameter grew peak memory by %d MB, want at most maxGrowth", grown>>20)
	}

	const statements = 500
	for _, mode := range []string{"simple", "extended", "prepared"} {
		script := fmt.Sprintf("echo 'SELECT 1' | pgbench -n -M %s -t %d -R 150 -f -", mode, statements)
		latency := func(out string) float64 {
			return numberAfter(t, out, "latency average = ") - numberAfter(t, out, "schedule lag: avg ")
		}
		out, _, _ := run("tcp.localhost", script)
		plain, syncs := latency(out), auditSyncs(node)
		out, took, _ := run(postgresHost, script)
		syncs = auditSyncs(node) - syncs
		t.Logf("%s: tcp:// %.2f ms, postgres:// %.2f ms; %.0f syncs for %d statements in %.1f s", mode, plain, latency(out),
			syncs, statements, took.Seconds())
		// Allow for the connection's own records, and for the checkpoint that the node writes every second.
		if syncs < statements || syncs > statements+12+2*took.Seconds() {
			t.Errorf("%v audit log syncs for %v statements, want about one per statement", syncs, statements)
		}
	}
}

// auditSyncs returns how many times the node has synced its audit log.
func auditSyncs(r harness.Region) float64 {
	r.Mesh.T.Helper()
	answer, err := http.Get("http://" + r.Ops + "/metrics")
	if err != nil {
		r.Mesh.T.Fatal(err)
	}
	defer answer.Body.Close()
	text, _ := io.ReadAll(answer.Body) // after a partial read, numberAfter fails the test
	return numberAfter(r.Mesh.T, string(text), "\niapmesh_audit_spool_fsync_seconds_count ")
}

func numberAfter(t testing.TB, text, label string) float64 {
	t.Helper()
	_, rest, _ := strings.Cut(text, label)
	n, err := strconv.ParseFloat(regexp.MustCompile(`^[\d.]*`).FindString(rest), 64)
	if err != nil {
		t.Fatalf("found no number after %q in:\n%s", label, harness.Tail(text, 30))
	}
	return n
}
