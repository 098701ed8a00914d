package e2e_test

import (
	"cmp"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestMySQLRouteServesMariaDBToolsAndGoDriver tests Debian's MariaDB with its own client tools and the Go driver. TestMySQLInteropWorksWithOtherServersAndClients covers
// other servers and clients.
func TestMySQLRouteServesMariaDBToolsAndGoDriver(t *testing.T) {
	t.Parallel()
	s := startMySQLStory(t, mariaDB(t))
	s.choosesTheAccount()
	s.servesTools()
	s.flushesLogs()
	s.servesGo()
	s.isCheckedByDoctor()
	s.isEndedByAnAdministrator()
	s.endsStatements()
}

const mariaJDBC = "/usr/share/java/mariadb-java-client.jar"

func TestMySQLInteropWorksWithOtherServersAndClients(t *testing.T) {
	apps := os.Getenv("IAPMESH_APPS")
	if apps == "" {
		t.Skip("make e2e-apps runs this test")
	}
	source, err := filepath.Abs("testdata/mysql/Shop.java")
	newest := filepath.Join(apps, "mysql/bin")
	for _, name := range []string{mariaJDBC, newest, "/usr/bin/sysbench"} {
		if _, missing := os.Stat(name); missing != nil || err != nil {
			harness.Lacks(t, name+" (libmariadb-java, sysbench, and conda-forge's mysql-server and mysql-client)")
		}
	}

	for name, server := range map[string]mysqlServer{"MariaDB": mariaDB(t), "MySQL": newestMySQL(apps)} {
		t.Run(name, func(t *testing.T) {
			s := startMySQLStory(t, server)
			s.choosesTheAccount()
			s.servesTools()
			s.servesGo()

			s.bob.flags = []string{"--password-file", "kept"}
			for _, options := range []string{"", "useServerPrepStmts=true"} {
				s.bob.prints("java -cp "+mariaJDBC+" "+source+" '"+options+"'", "batch 300\nbytes 44850\ncolumn BLOB\ncancel 1317")
			}
			s.ana.prints("node "+apps+"/mysql.mjs", "1 grün\n42\n1235")

			s.bob.prints(`run() { sysbench oltp_read_write --mysql-host=127.0.0.1 --mysql-port=$MYSQL_TCP_PORT --mysql-user=owner \
				--mysql-password=$MYSQL_PWD --mysql-db=shop --table-size=1000 --events=100 --time=0 --threads=4 "$@"; }
				run prepare >/dev/null
				for mode in auto disable; do run --db-ps-mode=$mode run | awk '/FATAL/; /transactions:/ {print $2}'; done`, "100\n100")
			s.bob.hasRecorded(`event=statement name=\d+ .*prepared_by=\d+ sql=UPDATE sbtest1`)
			s.ana.prints(newest+`/mysql -u reader -Nse 'SELECT COUNT(*) FROM sbtest1' shop
				`+newest+`/mysqldump -h 127.0.0.1 -u reader --skip-lock-tables --no-tablespaces --column-statistics=0 `+
				`--set-gtid-purged=OFF shop sbtest1 2>/dev/null | grep -c '^INSERT'`, "1000\n1")

			s.interrupts(newest + "/mysql")
			s.isCheckedByDoctor()
			s.logsInWithoutTLS()
			s.endsStatements()
		})
	}
}

func (s *mysqlStory) choosesTheAccount() {
	s.t.Helper()
	s.ana.prints(`mysql -u reader -Nse 'SELECT CURRENT_USER(), DATABASE()' shop`, "reader@%\tshop")
	s.ana.isRefused(databaseHost, "mysql -u owner -e ''", `1045 .*iapmesh: You may not use this account`)
	s.bob.isRefused(databaseHost, "mysql -u root -e ''", `1045 .*iapmesh: You may not use this account`)
	s.ana.isRefused(databaseHost, "mysql -u reader -p"+s.password+" -e ''", `1045 .*iapmesh: wrong password`)
	s.ana.isRefused(databaseHost, "mysql -u reader mysql -e ''", `1044 .*to database 'mysql'`)

	s.ana.person.SignsInCommandLine(s.mesh.In("eu-west"), "other.localhost", s.ana.env)
	s.ana.isRefused("other.localhost", "mysql -u reader -e ''", `iapmesh: .*This is a configuration problem`)

	harness.WriteFile(s.t, s.mesh.Dir+"/open.yaml", strings.Replace(s.route, "groups: [dev/finance]", "anyone: true", 1))
	if out, err := s.mesh.Try("apply", "-f", "open.yaml"); err == nil ||
		!strings.Contains(fmt.Sprint(out, err), "anyone: cannot be used") {
		s.t.Errorf("apply a MySQL route that allows anyone: got error %v, want \"anyone: cannot be used\"; output: %s",
			err, out)
	}
}

func (s *mysqlStory) servesTools() {
	s.t.Helper()
	s.bob.prints(`mysql -u owner shop -e "CREATE TABLE invoices (id INT, note LONGBLOB); INSERT INTO invoices VALUES (1, x'ff00'), (2, 'grün')"
		mariadb-dump -h 127.0.0.1 -u owner --no-tablespaces shop invoices >dump.sql
		mysql -u owner shop -e 'DROP TABLE invoices'; mysql -u owner shop <dump.sql
		mysql -u owner shop -Nse 'SELECT HEX(note) FROM invoices WHERE id = 1'
		mysql -u owner -e "CREATE USER eve IDENTIFIED BY 'top-secret'"
		mysql -u owner -e "ALTER USER eve IDENTIFIED BY 'top-secret' 'top-secret'" 2>/dev/null || echo refused
		mysql -u owner shop --local-infile -e "LOAD DATA LOCAL INFILE 'dump.sql' INTO TABLE invoices" 2>/dev/null || echo no file`,
		"FF00\nrefused\nno file")
	s.bob.hasRecorded(`sql=CREATE USER eve IDENTIFIED BY '\*+'`, `event=result .*rows=2 sql=INSERT INTO invoices`,
		`event=statement .*quoted=true sql="INSERT INTO .invoices.`, `errno=1064 error=42000 event=result`)

	harness.Eventually(s.t, harness.DoneWithin, "a search finds the statement", func() error {
		out, err := s.mesh.Try("query", "audit", "--kind", "event", "drop table INVOICES")
		return errors.Join(err, harness.Contains(out, "sql=DROP TABLE invoices"), harness.Contains(out, s.bob.person.Username))
	})
	s.mesh.ConsoleFinds("q=drop+table+invoices&answer=event", "<code>DROP TABLE invoices", s.bob.person.Username)
	s.masksPassword(s.bob, `mysql -u owner --comments -e "/* ticket 42 */ ALTER USER eve IDENTIFIED BY 'top-secret'"`)
}

// flushesLogs works only with MariaDB, because MySQL 9 itself rejects the COM_REFRESH that mariadb-dump
// sends.
func (s *mysqlStory) flushesLogs() {
	s.t.Helper()
	s.bob.prints(`mariadb-dump -h 127.0.0.1 -u owner --flush-logs shop invoices | grep -c '^CREATE TABLE'`, "1")
	s.bob.hasRecorded(`command=refresh event=command`)
}

// servesGo connects the Go driver to a local port, as a GUI client would. It uses a row, a parameter and a
// statement that each span more than one packet.
func (s *mysqlStory) servesGo() {
	s.t.Helper()
	_, port, password := s.bob.opensPort(databaseHost, `Password: (\S+)\n`)
	db, err := sql.Open("mysql", "owner:"+password[1]+"@tcp(127.0.0.1:"+port+")/shop?multiStatements=true")
	if err != nil {
		s.t.Fatal(err)
	}
	defer db.Close()

	long := strings.Repeat("a", 17<<20)
	var back string
	var n int
	_, err = db.Exec("CREATE PROCEDURE twice() BEGIN SELECT 1; SELECT 2; END; CALL twice()")
	err = errors.Join(err, db.QueryRow("SELECT CONCAT(?, ?)", long, 7).Scan(&back),
		db.QueryRow("SELECT LENGTH('"+long+"')").Scan(&n))
	if err != nil || back != long+"7" || n != len(long) {
		s.t.Errorf("17 MiB values: read %d bytes back, the database measured %d, error %v; want both complete",
			len(back), n, err)
	}

	if err := db.QueryRow("SELECT ?", "a parameter").Scan(&back); err != nil {
		s.t.Errorf("query with a parameter: %v", err)
	}
	harness.Says(&s.mesh.CommandLine, false, `$1 = "a parameter"`, "export", "recording", s.bob.hasRecorded(`prepared_by=\d+ sql=SELECT \? `), "--text")
}

// isCheckedByDoctor checks that status and doctor report failed logins, including after a password is
// changed in the database. It expects that a user has already failed to connect to the route with the wrong
// certificate.
func (s *mysqlStory) isCheckedByDoctor() {
	s.t.Helper()
	warnsOfLogin(s.mesh, "other", "TLS fails: tls: failed to verify certificate")
	doctorSays(s.mesh, "the mesh can log in as reader", "the mesh can log in as owner", "TLS fails")

	s.sql("ALTER USER reader IDENTIFIED BY 'another'")
	s.ana.isRefused(databaseHost, "mysql -u reader -e ''", `iapmesh: .*This is a configuration problem`)
	warnsOfLogin(s.mesh, "orders", "it refuses the password of the account reader, from the secret shop-reader")

	s.sql("ALTER USER reader IDENTIFIED BY '" + s.password + "'")
	s.ana.prints("mysql -u reader -Nse 'SELECT 1'", "1")
	warnsOfLogin(s.mesh, "orders", "")
}

// noticesAnExpiredPassword checks that the mesh detects an expired password, although MariaDB accepts such
// a login and MySQL refuses it.
func (s *mysqlStory) noticesAnExpiredPassword() {
	s.t.Helper()
	s.sql("ALTER USER owner PASSWORD EXPIRE")
	doctorSays(s.mesh, "the password of the account owner has expired")
	s.bob.isRefused(databaseHost, `mysql -u owner -e "SET PASSWORD = PASSWORD('mine')"`,
		`iapmesh: .*This is a configuration problem`)
	s.sql("ALTER USER owner IDENTIFIED BY '" + s.password + "'")
	s.bob.prints("mysql -u owner -Nse 'SELECT 1'", "1")
}

// logsInWithoutTLS logs in over plaintext with a cold authentication cache, so MySQL asks for the password
// itself.
func (s *mysqlStory) logsInWithoutTLS() {
	s.t.Helper()
	s.applies(strings.Replace(s.route, fmt.Sprintf("ca: %q", s.ca), "plaintext: true", 1))
	s.sql("ALTER USER owner IDENTIFIED BY '" + s.password + "'")
	s.bob.prints(`mysql -u owner -Nse "SHOW STATUS LIKE 'Ssl_cipher'"`, "Ssl_cipher")
	s.applies(s.route)
}

// runsEndless starts a client with endlessSQL and returns once the statement is running. The returned
// function sends a line to the script's input, so that the script can continue.
func (s *mysqlStory) runsEndless(program, then string) (cmd *exec.Cmd, resume func(), out *harness.Output) {
	s.t.Helper()
	cmd, out = s.ana.command(databaseHost, "set -m; "+program+" -u reader -e '"+endlessSQL+"' & "+then+" wait"), &harness.Output{}
	cmd.Stdout, cmd.Stderr = out, out
	input, err := cmd.StdinPipe()
	if err = errors.Join(err, cmd.Start()); err != nil {
		s.t.Fatal(err)
	}
	s.awaitEndless(1)
	return cmd, func() { fmt.Fprintln(input) }, out
}

// interrupts sends SIGINT to a client, as Ctrl-C does, and checks that its statement is killed.
func (s *mysqlStory) interrupts(program string) {
	s.t.Helper()
	cmd, press, _ := s.runsEndless(program, "read -r; kill -INT $!;")
	press()
	s.awaitEndless(0)
	_ = cmd.Wait() // the exit status differs between clients
	s.ana.hasRecorded(`event=statement .*sql=KILL QUERY \d+`)
}

func (s *mysqlStory) endsStatements() {
	s.t.Helper()
	s.interrupts("mysql")
	cmd, crash, _ := s.runsEndless("mysql", "read -r; kill -KILL $!;")
	crash()
	s.awaitEndless(0)
	_ = cmd.Wait() // the client was killed

	cmd, _, out := s.runsEndless("mysql", "")
	s.mesh.Run("revoke", "user", s.ana.person.Username, "--wait")
	s.awaitEndless(0)
	_ = cmd.Wait() // the output is checked instead of the exit status
	if err := harness.Contains(out.String(), "iapmesh: The connection was closed because your session has ended"); err != nil {
		s.t.Errorf("client output after the revocation: %v", err)
	}
	s.ana.hasRecorded(`error=interrupted event=result .*sql=SELECT BENCHMARK`, `event=cancel .*process=\d+`)
}

// TestMySQLSpeedStaysWithinBudgetRelativeToTCPRoute compares a mysql:// route with a tcp:// route, for a dump of IAPMESH_DUMP_MB megabytes
// (default 1000) and a restore of a tenth of that. The dump may take at most twice as long. The restore has
// no time limit, because it is throttled once it exceeds the user's event budget.
func TestMySQLSpeedStaysWithinBudgetRelativeToTCPRoute(t *testing.T) {
	if os.Getenv("IAPMESH_APPS")+os.Getenv("IAPMESH_DUMP_MB") == "" {
		t.Skip("make e2e-apps runs this test")
	}

	s, megabytes := startMySQLStory(t, mariaDB(t)), cmp.Or(os.Getenv("IAPMESH_DUMP_MB"), "1000")
	node := s.mesh.In("us-east")
	s.bob.person.SignsInCommandLine(s.mesh.In("eu-west"), "tcp.localhost", s.bob.env)
	s.sql("CREATE TABLE shop.orders ENGINE=MyISAM AS SELECT seq, CAST(REPEAT(MD5(seq), 31) AS CHAR(1000)) AS text " +
		"FROM shop.seq_1_to_2000000 WHERE seq <= 1000 * " + megabytes)

	run := func(host, script string) (out string, took time.Duration, grown int64) {
		if host != databaseHost {
			script = "export MYSQL_TCP_PORT=$IAPMESH_CONNECT_PORT MYSQL_PWD=" + s.password + "; " + script
		}
		began, before := time.Now(), peakMemory(t, node.PID)
		text, err := s.bob.command(host, script).CombinedOutput()
		if err != nil {
			t.Fatalf("%s failed: %v\n%s", script, err, text)
		}
		return strings.TrimSpace(string(text)), time.Since(began), int64(peakMemory(t, node.PID) - before)
	}

	const dump = "mariadb-dump -h 127.0.0.1 -u owner --skip-ssl shop orders"
	want, plain, _ := run("tcp.localhost", dump+" | wc -c")
	got, recorded, grown := run(databaseHost, dump+" | wc -c")
	t.Logf("a dump of %s bytes: tcp:// %.1f s, mysql:// %.1f s; peak memory grew by %d MB", got, plain.Seconds(),
		recorded.Seconds(), grown>>20)
	if got != want || recorded > 2*plain || grown > maxGrowth {
		t.Errorf("dump through mysql://: %v bytes in %v, memory grew by %v bytes; want %s bytes, at most twice the %v of tcp://, and at most %d MB",
			got, recorded, grown, want, plain, maxGrowth>>20)
	}

	size, _, _ := run("tcp.localhost", dump+" --where 'seq <= 100 * "+megabytes+"' >dump.sql; wc -c <dump.sql")
	const restore = "mysql -h 127.0.0.1 -u owner --skip-ssl shop <dump.sql"
	_, plain, _ = run("tcp.localhost", restore)
	_, recorded, grown = run(databaseHost, restore)
	t.Logf("a restore of %s bytes: tcp:// %.1f s, mysql:// %.1f s; peak memory grew by %d MB", size, plain.Seconds(),
		recorded.Seconds(), grown>>20)
	if grown > maxGrowth {
		t.Errorf("peak memory grew by %v bytes during the restore, want at most %d MB", grown, maxGrowth>>20)
	}

	var last string
	if err := s.direct.QueryRow("SELECT LEFT(text, 32) FROM shop.orders ORDER BY seq DESC LIMIT 1").Scan(&last); err != nil {
		t.Fatal(err)
	}
	harness.Eventually(t, 5*time.Minute, "the last row is in the audit log", func() error {
		out, err := s.mesh.Try("query", "audit", "--kind", "event", "--limit", "1", last)
		return errors.Join(err, harness.Contains(out, s.bob.person.Username))
	})
}
