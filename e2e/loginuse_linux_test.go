package e2e_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

func TestSSHLoginThatServerRejectsIsNotUse(t *testing.T) {
	t.Parallel()
	s := startSSHStory(t, recordsInput)
	s.does("mv iapmesh_ca.pub kept.pub; touch iapmesh_ca.pub") // sshd rereads this file for each login
	s.fails("ssh "+deploy+" true", "does not accept the certificate")
	awaitRecord(t, s.DevMesh, "build", "log in to the server")
	awaitUsedAccounts(t, s.DevMesh)

	s.does("mv kept.pub iapmesh_ca.pub; ssh " + deploy + " true")
	awaitUsedAccounts(t, s.DevMesh, "deploy")
}

func TestPostgresLoginThatServerRejectsIsNotUse(t *testing.T) {
	t.Parallel()
	s := startPostgresStory(t, debianPostgres(t))
	s.ana.isRefused(postgresHost, "psql -X -U reader absent -c ''", `database "absent" does not exist`)
	awaitRecord(t, s.mesh, "orders", "the database refused the login")
	awaitUsedAccounts(t, s.mesh)

	s.ana.prints("psql -XAt -U reader -c 'SELECT 1'", "1")
	awaitUsedAccounts(t, s.mesh, "reader")
}

func TestMySQLLoginThatServerRejectsIsNotUse(t *testing.T) {
	t.Parallel()
	s := startMySQLStory(t, mariaDB(t))
	s.ana.isRefused(databaseHost, "mysql -u reader mysql -e ''", `1044 .*to database 'mysql'`)
	awaitRecord(t, s.mesh, "orders", "the database refused the login")
	awaitUsedAccounts(t, s.mesh)

	s.ana.prints("mysql -u reader -Nse 'SELECT 1' shop", "1")
	awaitUsedAccounts(t, s.mesh, "reader")
}

func awaitRecord(t *testing.T, mesh *harness.DevMesh, route, text string) {
	t.Helper()
	harness.Eventually(t, harness.DoneWithin, "the audit log has "+text, func() error {
		out, err := mesh.Try("query", "audit", "--route", route, "--user", "ana@example.com", "-o", "json")
		if err != nil {
			return err
		}
		return harness.Contains(out, text)
	})
}

// awaitUsedAccounts waits until the access review reports exactly these accounts as used.
func awaitUsedAccounts(t *testing.T, mesh *harness.DevMesh, want ...string) {
	t.Helper()
	harness.Eventually(t, harness.DoneWithin, "the review lists the used accounts", func() error {
		out, err := mesh.Try("access", "--all", "-o", "json")
		if err != nil {
			return err
		}
		var review struct {
			Rows []struct{ Account, Used string }
		}
		if err := json.Unmarshal([]byte(out), &review); err != nil {
			return fmt.Errorf("decode %q: %w", out, err)
		}

		var got []string
		for _, row := range review.Rows {
			if row.Used == "yes" && row.Account != "" {
				got = append(got, row.Account)
			}
		}
		if !slices.Equal(got, want) {
			return fmt.Errorf("used accounts = %q, want %q", got, want)
		}
		return nil
	})
}
