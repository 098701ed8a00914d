package e2e_test

import (
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	_ "github.com/go-sql-driver/mysql"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// mysqlStory is a real MariaDB or MySQL server behind the mesh, set up as docs/mysql.md describes. Only
// us-east can reach it, and users connect to eu-west. ana may use the account reader, and bob may use any
// account.
type mysqlStory struct {
	*databaseStory
	direct   *sql.DB // connection as root that bypasses the mesh
	route    string
	ana, bob *databaseUser
}

// mysqlServer holds the shell commands that initialize and run a server. Both receive the fixture's options
// as arguments.
type mysqlServer struct{ install, run string }

// mariaDB returns Debian's MariaDB server.
func mariaDB(t testing.TB) mysqlServer {
	t.Helper()
	if _, err := os.Stat("/usr/sbin/mariadbd"); err != nil || os.Getuid() != 0 {
		harness.Lacks(t, "mariadb-server, or root")
	}
	return mysqlServer{`mariadb-install-db "$@" --auth-root-authentication-method=normal --skip-test-db`, `/usr/sbin/mariadbd "$@"`}
}

// newestMySQL returns conda-forge's MySQL server, which make e2e-apps installs in the directory apps.
func newestMySQL(apps string) mysqlServer {
	mysqld := filepath.Join(apps, "mysql/bin") + `/mysqld "$@" --mysqlx=OFF --skip-log-bin`
	return mysqlServer{mysqld + " --initialize-insecure", mysqld}
}

// startMySQLServer starts a database server without a mesh. Call awaitServer next.
func startMySQLServer(t testing.TB, server mysqlServer) *mysqlStory {
	t.Helper()
	s := &mysqlStory{databaseStory: newDatabaseStory(t, "/usr/bin")}
	s.runsServer(exec.Command("sh", "-ec", server.install+"; exec "+server.run, "sh", "--no-defaults",
		"--datadir="+s.dir+"/data", "--socket="+s.dir+"/socket", "--tmpdir="+s.dir, "--bind-address=127.0.0.1", "--port="+s.port,
		"--ssl-cert="+s.cert, "--ssl-key="+s.key, "--skip-name-resolve", "--max-allowed-packet=100M",
		"--innodb-flush-log-at-trx-commit=0"), syscall.SIGKILL)
	return s
}

func (s *mysqlStory) awaitServer() {
	s.t.Helper()
	var err error
	s.direct, err = sql.Open("mysql", "root@unix("+s.dir+"/socket)/?multiStatements=true")
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { s.direct.Close() })
	harness.Eventually(s.t, 3*harness.ReadyWithin, "the database answers", s.direct.Ping)
}

func startMySQLStory(t testing.TB, server mysqlServer) *mysqlStory {
	t.Helper()
	s := startMySQLServer(t, server)
	s.mesh = harness.StartMesh(t)
	s.awaitServer()

	page, err := os.ReadFile("../docs/mysql.md")
	if err != nil {
		t.Fatal(err)
	}
	guide := regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(strings.NewReplacer(
		"a long random text", s.password, "okta/data", "dev/engineering", "okta/dba", "dev/finance", "[okta]", "[dev]",
		`10.0.0.7:3306"`, fmt.Sprintf(`127.0.0.1:%s", ca: %q`, s.port, s.ca), "eu-west", "us-east",
		"db.example.com", databaseHost).Replace(string(page)), 3)

	s.sql("CREATE DATABASE shop; " + guide[0][1] + "CREATE USER owner IDENTIFIED BY '" + s.password + "'; " +
		"GRANT ALL ON shop.* TO owner; GRANT CREATE USER, RELOAD ON *.* TO owner")
	for line := range strings.Lines(guide[1][1]) {
		args := strings.Fields(line)[1:]
		harness.WriteFile(t, filepath.Join(s.mesh.Dir, args[len(args)-1]), s.password+"\n")
		s.mesh.Run(args...)
	}

	s.route = guide[2][1] + "audit: {content: true}\n"
	unverified := strings.NewReplacer("name: orders", "name: other", databaseHost, "other.localhost",
		"ca: ", "server_name: other.example.com, ca: ").Replace(s.route)
	s.applies(s.route + "---\n" + unverified + fmt.Sprintf("---\n{kind: Route, name: tcp, hosts: [tcp.localhost], upstreams: "+
		"[{url: 'tcp://127.0.0.1:%s', region: us-east}], identity_providers: [dev], allow: [{groups: [dev/finance]}]}", s.port))
	s.ana, s.bob = s.signsIn("ana"), s.signsIn("bob")
	return s
}

func (s *mysqlStory) applies(resources string) {
	s.t.Helper()
	harness.WriteFile(s.t, s.mesh.Dir+"/orders.yaml", resources)
	s.mesh.Run("apply", "-f", "orders.yaml", "--wait")
}

func (s *mysqlStory) sql(text string) {
	s.t.Helper()
	if _, err := s.direct.ExecContext(s.t.Context(), text); err != nil {
		s.t.Fatal(err)
	}
}

// endlessSQL is a statement that keeps running after its connection is closed, which SLEEP would not.
const endlessSQL = "SELECT BENCHMARK(1000000000000, SHA2(RAND(), 256))"

// awaitEndless waits until exactly want endlessSQL statements are running.
func (s *mysqlStory) awaitEndless(want int) {
	s.t.Helper()
	harness.Eventually(s.t, harness.DoneWithin, fmt.Sprint(want, " statements run"), func() error {
		var n int
		err := s.direct.QueryRow("SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE 'SELECT BENCH%'").Scan(&n)
		if err == nil && n != want {
			err = fmt.Errorf("%d do", n)
		}
		return err
	})
}
