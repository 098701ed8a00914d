package e2e_test

import (
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// isEndedByAnAdministrator has a terminal that goes through two regions.
func (s *sshStory) isEndedByAnAdministrator() {
	s.t.Helper()
	term := s.opensTerminal("ssh " + deploy)
	term.shows("$ ")
	id, listed := s.lastRequest(), s.Run("get", "connections", "--user", "ana@example.com")
	row := regexp.MustCompile(id + ` +ana@example.com +ssh +deploy +127.0.0.1:` + s.port + ` +build .* us-east`)
	if !row.MatchString(listed) || strings.Count(listed, id) != 1 {
		s.t.Errorf("want one row for %s:\n%s", id, listed)
	}
	s.ends(term, "iapmesh: An administrator has ended the connection: the server restarts",
		"delete", "connection", id, "--reason", "the server restarts")

	term = s.opensTerminal("ssh -N " + deploy) // it has no standard error of a session
	harness.Eventually(s.t, harness.DoneWithin, "ssh logs in", func() error {
		return harness.Contains(s.Run("get", "connections"), " deploy ")
	})
	s.ends(term, "ended by an administrator: no forwarding today",
		"delete", "connection", strings.Fields(s.Run("get", "connections", "-o", "name"))[0], "--reason", "no forwarding today")
}

// isEndedByAnAdministrator has psql wait for a statement.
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
	if row == nil { // the first is the newest
		s.t.Fatalf("psql is not listed:\n%s", listed)
	}
	s.mesh.Run("delete", "connection", row[1], "--reason", "it blocks the release")
	s.awaitSleepers(0)
	_ = psql.Wait() // it fails
	if err := harness.Contains(out.String(), "FATAL:  iapmesh: An administrator has ended the connection: it blocks the release"); err != nil {
		s.t.Error(err)
	}
}

// isEndedByAnAdministrator has mysql wait for a statement.
func (s *mysqlStory) isEndedByAnAdministrator() {
	s.t.Helper()
	cmd, _, out := s.runsEndless("mysql", "")
	newest := strings.Fields(s.mesh.Run("get", "connections", "-o", "name"))[0]
	s.mesh.Run("delete", "connection", newest, "--reason", "it blocks the release")
	s.awaitEndless(0)
	_ = cmd.Wait() // it fails
	if err := harness.Contains(out.String(), "iapmesh: An administrator has ended the connection: it blocks the release"); err != nil {
		s.t.Error(err)
	}
}
