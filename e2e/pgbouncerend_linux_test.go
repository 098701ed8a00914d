package e2e_test

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// No statement in this file may leave a row in the table too_late.
const (
	slowInsert  = "INSERT INTO too_late SELECT 1 FROM pg_sleep(1000)"
	quickInsert = "INSERT INTO too_late VALUES (2)"

	allowBothUsers = "{groups: [dev/engineering, dev/finance]}"
)

// poolerStory has a route to a PgBouncer for each pool mode.
type poolerStory struct {
	*postgresStory
	ports   []string
	tunnels []*os.Process
	clients []*pgx.Conn
}

func TestPgBouncerStatementsStopWhenConnectionEnds(t *testing.T) {
	t.Parallel()
	s := &poolerStory{postgresStory: startPostgresStory(t, debianPostgres(t))}
	s.sql("CREATE TABLE too_late (n int); GRANT ALL ON too_late TO owner")

	s.startPoolers("default_pool_size = 1")
	for _, port := range s.ports {
		s.dropsWaitingStatement(port)
	}

	s.startPoolers()
	s.namesMistypedDatabase(s.ports[0])
	finishBystanders := s.startBystanders(s.ports...)
	for _, port := range s.ports {
		s.servesPipelineAndCopy(port)
	}
	s.reportsCaughtCancel()

	s.stopsStatements("delete connection", s.ana, func() {
		confirmed := 0
		for _, id := range s.connectionsOf(s.ana) {
			if !s.deleteConnection(id) {
				confirmed++
			}
		}
		t.Logf("%d of %d cancellations were confirmed", confirmed, len(s.clients))
		if confirmed == 0 { // On a busy machine, some confirmations arrive after the command's deadline, so require only one.
			t.Error("delete connection warned statement_may_run for every connection, want at least one confirmed cancellation")
		}
	})
	s.stopsStatements("Terminate", s.ana, func() {
		for _, conn := range s.clients {
			conn.Close(t.Context())
		}
	})
	s.stopsStatements("lost client", s.ana, func() {
		for _, tunnel := range s.tunnels {
			tunnel.Kill()
		}
	})
	s.stopsStatements("policy change", s.ana, func() { s.allow("{groups: [dev/finance]}") })
	s.allow(allowBothUsers)
	s.stopsStatements("expiry", s.ana, func() {
		s.allow(fmt.Sprintf("{groups: [dev/finance]}, {groups: [dev/engineering], until: %q}",
			time.Now().Add(3*time.Second).UTC().Format(time.RFC3339)))
	})
	s.allow(allowBothUsers)
	s.stopsStatements("block", s.ana, func() { s.mesh.Run("revoke", "user", s.ana.person.Username, "--block", "--wait") })
	finishBystanders()

	s.stopsStatements("shutdown", s.bob, func() { syscall.Kill(s.mesh.In("us-east").PID, syscall.SIGTERM) })
}

func (s *poolerStory) startPoolers(settings ...string) {
	s.t.Helper()
	s.ports = []string{s.startPgBouncer("session", settings...), s.startPgBouncer("transaction", settings...)}
	s.allow(allowBothUsers)
}

// namesMistypedDatabase checks that PgBouncer's error for an unknown database reaches the user, instead of
// being mistaken for a wrong password and hidden.
func (s *poolerStory) namesMistypedDatabase(port string) {
	s.t.Helper()
	_, err := pgx.Connect(s.t.Context(), s.tunnel(s.ana, port)+" dbname=shoq")
	if err == nil || !strings.Contains(err.Error(), `database "shoq" does not exist`) {
		s.t.Errorf("connect to a mistyped database: got error %v, want 'database \"shoq\" does not exist'", err)
	}
}

// allow applies the poolers' routes with these rules.
func (s *poolerStory) allow(rules string) {
	s.t.Helper()
	var routes []string
	for _, port := range s.ports {
		routes = append(routes, fmt.Sprintf("{kind: Route, name: pool-%[1]s, hosts: [%[2]s], identity_providers: [dev], "+
			"upstreams: [{url: 'postgres://127.0.0.1:%[1]s', region: us-east, ca: %[3]q}], "+
			"postgres: {accounts: {owner: orders-owner}}, allow: [%[4]s]}", port, postgresHost, s.ca, rules))
	}
	harness.WriteFile(s.t, s.mesh.Dir+"/pools.yaml", strings.Join(routes, "\n---\n"))
	s.mesh.Run("apply", "-f", "pools.yaml", "--wait")
}

// tunnel opens a local port that leads to a pooler, and returns its connection string.
func (s *poolerStory) tunnel(u *postgresUser, port string) string {
	s.t.Helper()
	pooler, user := *s.databaseStory, *u.databaseUser
	pooler.port, user.db = port, &pooler

	process, to := (&postgresUser{s.postgresStory, &user}).listens()
	s.tunnels = append(s.tunnels, process)
	return to + " user=owner"
}

// send opens a new connection and writes messages to it, without waiting for responses.
func (s *poolerStory) send(to string, messages []byte) rawPostgres {
	s.t.Helper()
	conn, err := pgx.Connect(s.t.Context(), to) // not s.connects, which asks for protocol 3.2; PgBouncer 1.18 rejects that
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { conn.PgConn().Conn().Close() })

	s.clients = append(s.clients, conn)
	raw := rawPostgres{s.postgresStory, conn.PgConn().Frontend(), conn.PgConn().Conn().Write}
	if _, err := raw.send(messages); err != nil {
		s.t.Fatal(err)
	}
	return raw
}

func simpleQueries(statements ...string) (messages []byte) {
	for _, sql := range statements {
		messages = append(messages, encodePostgres(&pgproto3.Query{String: sql})...)
	}
	return messages
}

func extendedBatch(statements ...string) (messages []byte) {
	for _, sql := range statements {
		messages = append(messages, encodePostgres(&pgproto3.Parse{Query: sql}, &pgproto3.Bind{}, &pgproto3.Execute{})...)
	}
	return append(messages, encodePostgres(&pgproto3.Sync{})...)
}

// stopsStatements runs each kind of statement through each pooler, and checks that end stops them all.
func (s *poolerStory) stopsStatements(name string, u *postgresUser, end func()) {
	s.t.Helper()
	s.t.Log("ending connections by", name)
	s.tunnels, s.clients = nil, nil
	for _, port := range s.ports {
		to := s.tunnel(u, port)
		s.send(to, simpleQueries(slowInsert))
		s.send(to, extendedBatch(quickInsert, slowInsert, quickInsert))
		s.send(to, simpleQueries(slowInsert, quickInsert, slowInsert))
		s.send(to, slices.Concat(extendedBatch(slowInsert), extendedBatch(quickInsert)))
		s.send(to, simpleQueries("BEGIN", quickInsert, slowInsert, "COMMIT", quickInsert))
	}
	s.awaitSleepers(len(s.clients))

	end()
	s.awaitSleepers(0)
	s.hasCommittedNothing()
}

func (s *poolerStory) hasCommittedNothing() {
	s.t.Helper()
	s.awaitCount(0, "pg_stat_activity WHERE usename = 'owner' AND state <> 'idle' AND query LIKE '%too_late%'")
	s.awaitCount(0, "too_late")
}

func (s *poolerStory) awaitCount(want int, from string) {
	s.t.Helper()
	harness.Eventually(s.t, harness.DoneWithin, fmt.Sprint(want, " rows in ", from), func() error {
		var got int
		err := s.direct.QueryRow(s.t.Context(), "SELECT count(*) FROM "+from).Scan(&got)
		if err == nil && got != want {
			err = fmt.Errorf("there are %d", got)
		}
		return err
	})
}

// startBystanders has bob wait for a lock through each pooler. finish releases the lock and checks that his
// statements succeed.
func (s *poolerStory) startBystanders(ports ...string) (finish func()) {
	s.t.Helper()
	s.sql("SELECT pg_advisory_lock(1)")
	var waiting []rawPostgres
	for _, port := range ports {
		waiting = append(waiting, s.send(s.tunnel(s.bob, port), simpleQueries("SELECT pg_advisory_xact_lock(1)")))
	}
	s.awaitCount(len(ports), "pg_stat_activity WHERE wait_event = 'advisory'")

	return func() {
		s.t.Helper()
		s.sql("SELECT pg_advisory_unlock(1)")
		for _, raw := range waiting {
			if got := raw.answers(nil); got != "I" {
				s.t.Errorf("the bystander's statement ended with %s, want I (idle, no error)", got)
			}
			raw.send(encodePostgres(&pgproto3.Terminate{}))
		}
	}
}

// connectionsOf returns the IDs of a user's connections, newest first.
func (s *poolerStory) connectionsOf(u *postgresUser) []string {
	s.t.Helper()
	return strings.Fields(s.mesh.Run("get", "connections", "--user", u.person.Username, "-o", "name"))
}

func (s *poolerStory) deleteConnection(id string) (mayRun bool) {
	s.t.Helper()
	return strings.Contains(s.mesh.Run("delete", "connection", id, "--reason", "test", "-o", "json"), "statement_may_run")
}

// deleteUnconfirmed closes ana's connection, and expects both the command and the audit log to warn that
// the cancellation is unconfirmed.
func (s *poolerStory) deleteUnconfirmed() {
	s.t.Helper()
	id := s.connectionsOf(s.ana)[0]
	if !s.deleteConnection(id) {
		s.t.Error("delete connection did not warn statement_may_run, although the server has not confirmed the cancellation")
	}
	harness.Eventually(s.t, harness.DoneWithin, "not_cancelled is recorded", func() error {
		out, _ := s.mesh.Try("query", "audit", "--kind", "event", "--request", id)
		return harness.Contains(out, "not_cancelled")
	})
}

// dropsWaitingStatement closes a connection whose statement is waiting for the pool's only slot, and checks
// that the statement never runs.
func (s *poolerStory) dropsWaitingStatement(port string) {
	s.t.Helper()
	finishBystander := s.startBystanders(port)
	s.send(s.tunnel(s.ana, port), simpleQueries(quickInsert))

	console, err := pgx.Connect(s.t.Context(), "host=127.0.0.1 dbname=pgbouncer user=owner port="+port+" password="+s.password)
	if err != nil {
		s.t.Fatal(err)
	}
	defer console.Close(s.t.Context())
	harness.Eventually(s.t, harness.DoneWithin, "the statement waits for a slot", func() error {
		results, err := console.PgConn().Exec(s.t.Context(), "SHOW CLIENTS").ReadAll()
		if err != nil {
			return err
		}
		return harness.Contains(fmt.Sprintf("%s", results[0].Rows), "waiting")
	})

	s.deleteUnconfirmed()
	finishBystander()
	s.send(s.tunnel(s.bob, port), simpleQueries("SELECT 1")).answers(nil) // clients get the slot in order
	s.hasCommittedNothing()
}

func (s *poolerStory) reportsCaughtCancel() {
	s.t.Helper()
	// The nested blocks also catch a cancel request that arrives while an inner handler runs.
	body := "PERFORM pg_sleep(1000);"
	for range 20 {
		body = "LOOP BEGIN " + body + " EXCEPTION WHEN query_canceled THEN NULL; END; END LOOP;"
	}
	s.send(s.tunnel(s.ana, s.ports[0]), simpleQueries("DO $$ BEGIN "+body+" END $$"))
	s.awaitSleepers(1)

	s.deleteUnconfirmed()
	s.awaitSleepers(1)
	s.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'DO %'")
	s.awaitSleepers(0)
}

// servesPipelineAndCopy checks that holding back a pipeline does not change its results.
func (s *poolerStory) servesPipelineAndCopy(port string) {
	s.t.Helper()
	raw := s.send(s.tunnel(s.bob, port), slices.Concat(
		extendedBatch("SELECT 1", "SELECT 1/0"),
		simpleQueries("BEGIN", "COPY too_late FROM STDIN"),
		encodePostgres(&pgproto3.CopyData{Data: []byte("3\n")}, &pgproto3.CopyDone{}),
		extendedBatch("ROLLBACK")))

	for _, want := range []string{"22012 I", "T", "T", "I"} {
		if got := raw.answers(nil); got != want {
			s.t.Fatalf("error codes and transaction status in the pipeline = %q, want %q", got, want)
		}
	}
}
