package e2e_test

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const (
	importRows      = 100_000
	importRoundTrip = 20 * time.Millisecond
	jdbcDriver      = "/usr/share/java/postgresql.jar"
)

// importPort is a local port that reaches the database with simulated latency, and its password.
type importPort struct{ port, password string }

// BenchmarkPostgresImport compares imports over a postgres:// route that records content with imports over
// a tcp:// route, across two regions. Only the postgres:// route uses TLS to the database. Each iteration
// imports once over each route, and the reported ratio is the median over the iterations. The budget is a
// ratio of 2.
//
// Run it as root, with IAPMESH_BIN set and -benchtime 5x. JDBC needs java and libpostgresql-jdbc-java.
func BenchmarkPostgresImport(b *testing.B) {
	s := startPostgresStory(b, debianPostgres(b))
	s.bob.person.SignsInCommandLine(s.mesh.In("eu-west"), "tcp.localhost", s.bob.env)
	var ports [2]importPort // tcp://, postgres://
	_, port, _ := s.bob.opensPort("tcp.localhost", `is at`)
	ports[0] = importPort{delayedPort(b, port, importRoundTrip/2), s.password}
	_, port, password := s.bob.opensPort(postgresHost, `Password: (\S+)\n`)
	ports[1] = importPort{delayedPort(b, port, importRoundTrip/2), password[1]}

	const table = "SET ROLE owner; CREATE TABLE imported (n int, name text); RESET ROLE"
	compare := func(b *testing.B, prepare string, imports func(importPort) time.Duration) {
		var seconds [2][]float64
		var ratios []float64
		for b.Loop() {
			for turn := range ports {
				i := (turn + len(ratios)) % 2 // alternate which route goes first
				s.sql("DROP TABLE IF EXISTS imported; SELECT lo_unlink(oid) FROM pg_largeobject_metadata; " + prepare)
				seconds[i] = append(seconds[i], imports(ports[i]).Seconds())
				s.sql(fmt.Sprintf("SELECT 1 / (count(*) = %d)::int FROM imported", importRows))
			}
			ratios = append(ratios, seconds[1][len(ratios)]/seconds[0][len(ratios)])
		}
		b.Logf("tcp:// %.2f s, postgres:// %.2f s, ratios %.2f", seconds[0], seconds[1], ratios)
		b.ReportMetric(0, "ns/op")
		b.ReportMetric(harness.Median(seconds[0]), "tcp-s")
		b.ReportMetric(harness.Median(seconds[1]), "postgres-s")
		b.ReportMetric(harness.Median(ratios), "ratio")
	}

	b.Run("pgx", func(b *testing.B) { compare(b, table, s.importsByPgx) })
	b.Run("JDBC", func(b *testing.B) {
		source, err := filepath.Abs("testdata/postgres/Import.java")
		if _, missing := os.Stat(jdbcDriver); missing != nil || err != nil {
			harness.Lacks(b, "libpostgresql-jdbc-java")
		}
		compare(b, table, func(at importPort) time.Duration {
			out := s.runsAt(at, fmt.Sprint("java -cp ", jdbcDriver, " ", source, " ", importRows))
			return time.Duration(numberAfter(b, "\n"+out, "\n")) * time.Millisecond
		})
	})
	b.Run("restore", func(b *testing.B) {
		s.sql("DROP TABLE IF EXISTS imported; " + table)
		s.importsByPgx(ports[0])
		s.runsAt(ports[0], `head -c 3000000 /dev/urandom > object; psql -X -c '\lo_import object'; pg_dump -x > dump.sql`)
		compare(b, "", func(at importPort) time.Duration {
			began := time.Now()
			s.runsAt(at, "psql -Xq -v ON_ERROR_STOP=1 -f dump.sql")
			took := time.Since(began)
			s.sql("SELECT 1 / (sum(length(data)) = 3000000)::int + 1 / count(*) FROM pg_largeobject")
			return took
		})
	})
	b.Run("parameter", func(b *testing.B) {
		conn, node := s.connects(ports[1].String()), s.mesh.In("us-east").PID
		grown := 0
		for b.Loop() {
			grown = max(grown, s.sendsLongParameter(conn, 100, node))
		}
		b.ReportMetric(float64(grown)/1e6, "MB-more")
	})
}

func (p importPort) String() string {
	return "host=127.0.0.1 dbname=postgres user=owner sslmode=disable port=" + p.port + " password=" + p.password
}

func (s *postgresStory) importsByPgx(at importPort) time.Duration {
	s.t.Helper()
	conn := s.connects(at.String())
	defer conn.Close(s.t.Context())

	var batch pgx.Batch
	for n := range importRows {
		batch.Queue("INSERT INTO imported VALUES ($1, $2)", n, fmt.Sprint("customer ", n, " of the imported file"))
	}

	began := time.Now()
	if err := conn.SendBatch(s.t.Context(), &batch).Close(); err != nil {
		s.t.Fatal(err)
	}
	return time.Since(began)
}

func (s *postgresStory) runsAt(at importPort, script string) string {
	s.t.Helper()
	cmd := exec.CommandContext(s.t.Context(), "sh", "-ec", script)
	cmd.Dir = s.bob.home
	cmd.Env = slices.Concat(s.bob.env, []string{"PGHOST=127.0.0.1", "PGPORT=" + at.port, "PGUSER=owner",
		"PGPASSWORD=" + at.password, "PGSSLMODE=disable"})
	out, err := cmd.CombinedOutput()
	if err != nil {
		s.t.Fatalf("%s failed: %v\n%s", script, err, harness.Tail(string(out), 20))
	}
	return string(out)
}

// sendsLongParameter sends a query with a parameter of the given size, and returns by how many bytes the
// peak memory of process pid grew.
func (s *postgresStory) sendsLongParameter(conn *pgx.Conn, megabytes, pid int) int {
	s.t.Helper()
	harness.WriteFile(s.t, fmt.Sprintf("/proc/%d/clear_refs", pid), "5") // reset the peak memory counter
	before, size, got := peakMemory(s.t, pid), megabytes*1_000_000, 0
	err := conn.QueryRow(s.t.Context(), "SELECT length($1::text)", strings.Repeat("x", size)).Scan(&got)
	if err != nil || got != size {
		s.t.Fatalf("the database received %d of the parameter's %d bytes (error %v), want all of them", got, size, err)
	}
	return max(0, peakMemory(s.t, pid)-before)
}

// delayedPort returns a port that forwards to another port, with a delay in each direction.
func delayedPort(t testing.TB, to string, delay time.Duration) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })

	go func() {
		for {
			near, err := l.Accept()
			if err != nil {
				return
			}
			far, err := net.Dial("tcp", "127.0.0.1:"+to)
			if err != nil {
				near.Close()
				continue
			}
			go copyLater(far, near, delay)
			go copyLater(near, far, delay)
		}
	}()
	return fmt.Sprint(l.Addr().(*net.TCPAddr).Port)
}

func copyLater(to, from net.Conn, delay time.Duration) {
	type packet struct {
		data []byte
		due  time.Time
	}

	underWay := make(chan packet, 4096)
	go func() {
		defer close(underWay)
		buffer := make([]byte, 64<<10)
		for {
			n, err := from.Read(buffer)
			if err != nil {
				return
			}
			underWay <- packet{bytes.Clone(buffer[:n]), time.Now().Add(delay)}
		}
	}()

	defer to.Close()
	for p := range underWay {
		<-time.After(time.Until(p.due))
		_, _ = to.Write(p.data) // after a failed write, the copy in the opposite direction closes the source connection
	}
}
