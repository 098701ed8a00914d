package e2e_test

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// isEndedByAnAdministrator checks that an administrator can list and close an SSH connection that passes
// through two regions.
func (s *sshStory) isEndedByAnAdministrator() {
	s.t.Helper()
	term := s.opensTerminal("ssh " + deploy)
	term.shows("$ ")
	id, listed := s.lastRequest(), s.Run("get", "connections", "--user", "ana@example.com")
	row := regexp.MustCompile(id + ` +ana@example.com +ssh +deploy +127.0.0.1:` + s.port + ` +build .* us-east`)
	if !row.MatchString(listed) || strings.Count(listed, id) != 1 {
		s.t.Errorf("get connections: want exactly one row for %s, got:\n%s", id, listed)
	}
	s.ends(term, "iapmesh: An administrator has ended the connection: the server restarts",
		"delete", "connection", id, "--reason", "the server restarts")

	term = s.opensTerminal("ssh -N " + deploy) // with -N there is no session whose stderr could carry the reason
	harness.Eventually(s.t, harness.DoneWithin, "the SSH connection is listed", func() error {
		return harness.Contains(s.Run("get", "connections"), " deploy ")
	})
	s.ends(term, "ended by an administrator: no forwarding today",
		"delete", "connection", strings.Fields(s.Run("get", "connections", "-o", "name"))[0], "--reason", "no forwarding today")
}

// isEndedByAnAdministrator has an administrator close a psql connection during a long statement. Before
// that, the statement must survive an idle timeout.
func (s *postgresStory) isEndedByAnAdministrator() {
	s.t.Helper()
	psql, out := s.ana.command(postgresHost, `psql -XAt -U reader -c 'SELECT pg_sleep(1000)'`), &harness.Output{}
	psql.Stderr = out
	if err := psql.Start(); err != nil {
		s.t.Fatal(err)
	}
	s.awaitSleepers(1)

	listed := s.mesh.Run("get", "connections", "--route", "orders")
	row := regexp.MustCompile(`(\w+) +ana@example.com +postgres +reader +127.0.0.1:` + s.port).FindStringSubmatch(listed)
	if row == nil { // The first row is the newest connection.
		s.t.Fatalf("get connections does not list the psql connection:\n%s", listed)
	}

	s.ana.isClosedWhenIdle("psql -XAt -U reader -v VERBOSITY=verbose", "FATAL:  57P05: "+idleMessage)
	s.mesh.Run("delete", "connection", row[1], "--reason", "it blocks the release")
	s.awaitSleepers(0)
	_ = psql.Wait() // psql is expected to fail
	if err := harness.Contains(out.String(), "FATAL:  iapmesh: An administrator has ended the connection: it blocks the release"); err != nil {
		s.t.Errorf("psql's error output: %v", err)
	}
}

// isEndedByAnAdministrator has an administrator close a mysql connection during a long statement. Before
// that, the statement must survive an idle timeout.
func (s *mysqlStory) isEndedByAnAdministrator() {
	s.t.Helper()
	cmd, _, out := s.runsEndless("mysql", "")
	newest := strings.Fields(s.mesh.Run("get", "connections", "-o", "name"))[0]
	s.ana.isClosedWhenIdle("mysql -u reader -Nn --skip-reconnect", "ERROR 4031")

	s.mesh.Run("delete", "connection", newest, "--reason", "it blocks the release")
	s.awaitEndless(0)
	_ = cmd.Wait() // mysql is expected to fail
	if err := harness.Contains(out.String(), "iapmesh: An administrator has ended the connection: it blocks the release"); err != nil {
		s.t.Errorf("mysql's error output: %v", err)
	}
}

// The idle timeout is turned on only after a client has connected, so a slow client cannot run into it early.
const (
	idleTimeout = "idle_timeout: 2s\n"
	idleReason  = "ended by the idle timeout after 2 seconds of inactivity"
	idleMessage = "iapmesh: The connection was " + idleReason
)

// closesIdleShell checks that the idle timeout closes a shell even though ssh sends keep-alives more often
// than the timeout.
func (s *sshStory) closesIdleShell() {
	s.t.Helper()
	term := s.opensTerminal("ssh -o ServerAliveInterval=1 -o ServerAliveCountMax=300 " + deploy)
	term.shows("$ ")

	resources, err := os.ReadFile(s.dir + "/route.yaml")
	if err != nil {
		s.t.Fatal(err)
	}
	s.applies(idleTimeout + string(resources))
	term.shows(idleMessage)
	s.applies(string(resources))

	s.ConsoleFinds("q=ana@example.com", "Allowed, closed when idle", idleReason)
}

// isClosedWhenIdle leaves a client at its prompt until the timeout. Its next statement must fail with want.
func (u *databaseUser) isClosedWhenIdle(client, want string) {
	t, mesh := u.db.t, u.db.mesh
	t.Helper()
	cmd, out := u.command(databaseHost, client), &harness.Output{}
	cmd.Stdout, cmd.Stderr = out, out
	shows := func(text string) {
		t.Helper()
		harness.Eventually(t, harness.DoneWithin, "the user reads "+text, func() error {
			return harness.Contains(out.String(), text)
		})
	}

	resources, readErr := os.ReadFile(mesh.Dir + "/orders.yaml")
	input, err := cmd.StdinPipe()
	if err = errors.Join(readErr, err, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	fmt.Fprintln(input, "SELECT 'at the prompt';")
	shows("at the prompt")

	harness.WriteFile(t, mesh.Dir+"/idle.yaml", idleTimeout+string(resources))
	mesh.Run("apply", "-f", "idle.yaml", "--wait")
	shows("the node closed the connection: " + idleReason)
	mesh.Run("apply", "-f", "orders.yaml", "--wait")

	fmt.Fprintln(input, "SELECT 1;")
	input.Close()
	_ = cmd.Wait() // the client is expected to fail
	if err := harness.Contains(out.String(), want); err != nil {
		t.Errorf("client output after the idle timeout: %v", err)
	}
}
