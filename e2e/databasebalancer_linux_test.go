package e2e_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// putBehindBalancer starts HAProxy in front of this server and another one, and returns the route rewritten
// to point at HAProxy.
func (s *databaseStory) putBehindBalancer(other *databaseStory, route, algorithm string) string {
	s.t.Helper()
	front := harness.FreePort(s.t)
	harness.WriteFile(s.t, filepath.Join(s.mesh.Dir, "haproxy.cfg"), fmt.Sprintf(`global
  maxconn 200
listen databases
  bind 127.0.0.1:%s
  mode tcp
  balance %s
  timeout connect 10s
  timeout client 10m
  timeout server 10m
  server a 127.0.0.1:%s
  server b 127.0.0.1:%s
`, front, algorithm, s.port, other.port))
	harness.StartProcess(s.t, s.mesh, program(s.t.(*testing.T), "haproxy", "debian"), "-db", "-f", "haproxy.cfg")

	route = strings.NewReplacer(":"+s.port, ":"+front, fmt.Sprintf("%q", s.ca), fmt.Sprintf("%q", s.ca+other.ca)).
		Replace(route)
	s.port = front
	return route
}

func TestMySQLInteropBehindBalancerKillsOnlyTargetConnection(t *testing.T) {
	apps := os.Getenv("IAPMESH_APPS")
	if apps == "" {
		t.Skip("make e2e-apps runs this test")
	}

	for name, server := range map[string]mysqlServer{"MariaDB": mariaDB(t), "MySQL": newestMySQL(apps)} {
		t.Run(name, func(t *testing.T) {
			s := startMySQLStory(t, server)
			s.noticesAnExpiredPassword()

			other := startMySQLServer(t, server)
			other.awaitServer()
			other.sql("CREATE USER reader IDENTIFIED BY '" + s.password + "'")
			servers := map[string]*mysqlStory{s.port: s, other.port: other}
			s.applies(s.putBehindBalancer(other.databaseStory, s.route, "leastconn"))

			_, port, password := s.ana.opensPort(databaseHost, `Password: (\S+)\n`)
			db := openMySQL(t, "reader:"+password[1]+"@tcp(127.0.0.1:"+port+")/")
			victim, id, at, bystander := connectsWithTwin(t, db, servers, s.password)

			// The balancer sends the two connections to different servers, so KILL QUERY is tried from both.
			for _, sender := range []*sql.Conn{connectMySQL(t, db), connectMySQL(t, db)} {
				ended := make(chan error, 1)
				go func() {
					_, err := victim.ExecContext(t.Context(), endlessSQL)
					ended <- err
				}()
				at.awaitEndless(1)
				if _, err := sender.ExecContext(t.Context(), fmt.Sprint("KILL QUERY ", id)); err != nil {
					t.Fatal(err)
				}
				at.awaitEndless(0)

				// BENCHMARK may also end without an error.
				if err := <-ended; err != nil && !errors.Is(err, &mysql.MySQLError{Number: 1317}) {
					t.Fatal(err)
				}
			}

			ctx, leave := context.WithCancel(t.Context())
			defer leave()
			go victim.ExecContext(ctx, endlessSQL)
			at.awaitEndless(1)
			leave()
			at.awaitEndless(0)
			if err := bystander.PingContext(t.Context()); err != nil {
				t.Errorf("ping the connection that has the same ID on the other server: %v; want it unaffected", err)
			}
		})
	}
}

func openMySQL(t *testing.T, to string) *sql.DB {
	t.Helper()
	db, err := sql.Open("mysql", to)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db
}

func connectMySQL(t *testing.T, db *sql.DB) (conn *sql.Conn) {
	t.Helper()
	harness.Eventually(t, harness.ReadyWithin, "the database accepts a connection", func() (err error) {
		conn, err = db.Conn(t.Context())
		return err
	})
	t.Cleanup(func() { conn.Close() })
	return conn
}

// connectsWithTwin returns a connection through the mesh, its connection ID and its server. It also returns
// a direct connection to the other server that has the same account and the same ID.
func connectsWithTwin(
	t *testing.T, db *sql.DB, servers map[string]*mysqlStory, password string,
) (conn *sql.Conn, id int, at *mysqlStory, twin *sql.Conn) {
	t.Helper()
	identify := func(c *sql.Conn) (id int, port string) {
		if err := c.QueryRowContext(t.Context(), "SELECT CONNECTION_ID(), @@port").Scan(&id, &port); err != nil {
			t.Fatal(err)
		}
		return id, port
	}

	for range 10 { // Retry, because the other server may already be past that ID.
		conn = connectMySQL(t, db)
		id, port := identify(conn)
		for otherPort := range servers {
			if otherPort == port {
				continue
			}
			direct := openMySQL(t, "reader:"+password+"@tcp(127.0.0.1:"+otherPort+")/?tls=skip-verify")
			for twinID := 0; twinID < id; {
				twin = connectMySQL(t, direct)
				twinID, _ = identify(twin)
				if twinID == id {
					return conn, id, servers[port], twin
				}
			}
		}
	}
	t.Fatal("could not get the same connection ID on both servers in 10 attempts")
	return nil, 0, nil, nil
}

func TestPostgresInteropBehindBalancerCancelsStatement(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}

	s := startPostgresStory(t, debianPostgres(t))
	other := &postgresStory{databaseStory: newDatabaseStory(t, s.programs)}
	other.startServer()
	other.awaitServer()
	other.sql("CREATE ROLE reader LOGIN PASSWORD '" + s.password + "'")
	servers := map[string]*postgresStory{s.port: s, other.port: other}

	route, err := os.ReadFile(s.mesh.Dir + "/orders.yaml")
	if err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, s.mesh.Dir+"/orders.yaml", s.putBehindBalancer(other.databaseStory, string(route), "leastconn"))
	s.mesh.Run("apply", "-f", "orders.yaml", "--wait")

	_, to := s.ana.listens()
	var conn *pgx.Conn
	harness.Eventually(t, harness.ReadyWithin, "the load balancer accepts a connection", func() (err error) {
		conn, err = pgx.Connect(t.Context(), to+" user=reader")
		return err
	})
	var port string
	if err := conn.QueryRow(t.Context(), "SHOW port").Scan(&port); err != nil {
		t.Fatal(err)
	}

	ended := make(chan error, 1)
	sleep := func() {
		go func() {
			_, err := conn.Exec(t.Context(), "SELECT pg_sleep(1000)")
			ended <- err
		}()
		servers[port].awaitSleepers(1)
	}

	// The balancer prefers the idle server, so it gets the first cancel request.
	sleep()
	if err := conn.PgConn().CancelRequest(t.Context()); err != nil {
		t.Fatal(err)
	}
	servers[port].awaitSleepers(0)
	if refused, _ := errors.AsType[*pgconn.PgError](<-ended); refused == nil || refused.Code != "57014" {
		t.Errorf("the canceled statement failed with %v, want SQLSTATE 57014", refused)
	}
	s.ana.hasRecorded(`event=cancel_request `, `event=cancel piece=\d+ process=\d+`)

	sleep()
	conn.PgConn().Conn().Close()
	servers[port].awaitSleepers(0)
}
