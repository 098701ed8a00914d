package e2e_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	accounts "os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/iapmesh/iapmesh/internal/dev/ca"
)

// postgresStory is a real PostgreSQL behind the mesh, set up as docs/postgresql.md says. Only us-east reaches
// it, and users come to eu-west. ana may be the role reader, and bob any.
type postgresStory struct {
	t        testing.TB
	mesh     *devMesh
	programs string // of the server, and of the users
	dir      string
	port     string
	password string // of both roles
	ca       string
	direct   *pgx.Conn // as the superuser, without the mesh
	ana, bob *postgresUser
}

const postgresHost = "db.localhost"

func debianPostgres(t testing.TB) string {
	t.Helper()
	found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres") // the pattern is valid
	if len(found) == 0 || os.Getuid() != 0 {
		lacks(t, "postgresql, or root")
	}
	return filepath.Dir(found[0])
}

func startPostgresStory(t testing.TB, programs string) *postgresStory {
	t.Helper()
	return startPostgresStoryIn(t, startMesh, programs)
}

func startPostgresStoryIn(t testing.TB, mesh func(testing.TB) *devMesh, programs string) *postgresStory {
	t.Helper()
	s := &postgresStory{t: t, programs: programs, port: freePort(t), password: rand.Text()}
	s.startServer()
	s.mesh = mesh(t)
	eventually(t, readyWithin, "the database answers", func() (err error) {
		s.direct, err = pgx.Connect(t.Context(), "host="+s.dir+" port="+s.port+" user=postgres")
		return err
	})
	t.Cleanup(func() { s.direct.Close(context.Background()) })

	page, err := os.ReadFile("../docs/postgresql.md")
	if err != nil {
		t.Fatal(err)
	}
	guide := regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(strings.NewReplacer(
		"a long random text", s.password, "okta/data", "dev/engineering", "okta/dba", "dev/finance", "[okta]", "[dev]",
		`10.0.0.7:5432"`, fmt.Sprintf(`127.0.0.1:%s", ca: %q`, s.port, s.ca), "eu-west", "us-east",
		"db.example.com", postgresHost).Replace(string(page)), 3)
	s.sql(guide[0][1] + "CREATE ROLE owner LOGIN CREATEROLE PASSWORD '" + s.password + "'; GRANT ALL ON SCHEMA public TO owner")
	for line := range strings.Lines(guide[1][1]) {
		args := strings.Fields(line)[1:]
		writeFile(t, filepath.Join(s.mesh.dir, args[len(args)-1]), s.password+"\n")
		s.mesh.run(args...)
	}
	route := guide[2][1] + "audit: {content: true}\n"
	unverified := strings.NewReplacer("name: orders", "name: other", postgresHost, "other.localhost",
		"ca: ", "server_name: other.example.com, ca: ").Replace(route)
	route = strings.Replace(route, "[reader]}", "[reader]}\n  - {groups: [temporary/owner], accounts: [owner]}", 1) +
		"---\n{kind: TemporaryGroup, name: owner, requesters: [dev/engineering], approvers: [dev/finance], max: 1h}\n"
	writeFile(t, s.mesh.dir+"/orders.yaml", route+"---\n"+unverified+fmt.Sprintf("---\n{kind: Route, name: tcp, "+
		"hosts: [tcp.localhost], upstreams: [{url: 'tcp://127.0.0.1:%s', region: us-east}], identity_providers: [dev], "+
		"allow: [{groups: [dev/finance]}]}", s.port))
	s.mesh.run("apply", "-f", "orders.yaml", "--wait")
	s.ana, s.bob = s.signsIn("ana"), s.signsIn("bob")
	return s
}

// startServer starts a database that takes connections over TCP only with a password. For the role reader it
// wants TLS, too.
func (s *postgresStory) startServer() {
	s.t.Helper()
	owner, err := accounts.Lookup("nobody")
	if err != nil {
		lacks(s.t, "the user nobody")
	}
	uid, err1 := strconv.Atoi(owner.Uid)
	gid, err2 := strconv.Atoi(owner.Gid)
	authority, err3 := ca.Open(s.t.TempDir(), "127.0.0.0/8")
	s.dir, err = os.MkdirTemp("", "iapmesh-postgres-")
	if err := errors.Join(err, err1, err2, err3); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { os.RemoveAll(s.dir) })
	s.ca = string(authority.CertPEM())
	cert, key, err := authority.WriteLeaf(s.dir, "db", "127.0.0.1")
	writeFile(s.t, s.dir+"/hba", "local all postgres trust\nhost all owner 127.0.0.1/32 scram-sha-256\n"+
		"hostssl all reader 127.0.0.1/32 scram-sha-256\n")
	for _, name := range []string{s.dir, cert, key, s.dir + "/hba"} {
		err = errors.Join(err, os.Chown(name, uid, gid))
	}
	if err != nil {
		s.t.Fatal(err)
	}
	server := exec.Command("sh", "-ec", `"$0/initdb" -D data -U postgres -E UTF8 --locale C --no-sync; exec "$0/postgres" "$@"`,
		s.programs, "-D", "data", "-k", s.dir, "-p", s.port, "--listen_addresses=127.0.0.1", "--fsync=off", "--ssl=on",
		"--ssl_cert_file="+cert, "--ssl_key_file="+key, "--hba_file="+s.dir+"/hba")
	out := &output{}
	server.Dir, server.Stdout, server.Stderr = s.dir, out, out
	server.SysProcAttr = &syscall.SysProcAttr{
		Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, Pdeathsig: syscall.SIGQUIT,
	}
	if err := server.Start(); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() {
		_ = server.Process.Signal(syscall.SIGQUIT)
		if err := server.Wait(); s.t.Failed() {
			s.t.Logf("the database ended with %v, after\n%s", err, tail(out.String(), 30))
		}
	})
}

func (s *postgresStory) sql(text string) {
	s.t.Helper()
	if _, err := s.direct.Exec(s.t.Context(), text); err != nil {
		s.t.Fatal(err)
	}
}

// awaitSleepers waits until so many statements are in pg_sleep.
func (s *postgresStory) awaitSleepers(want int) {
	s.t.Helper()
	eventually(s.t, doneWithin, fmt.Sprint(want, " statements sleep"), func() error {
		var n int
		err := s.direct.QueryRow(s.t.Context(), "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'").Scan(&n)
		if err == nil && n != want {
			err = fmt.Errorf("%d do", n)
		}
		return err
	})
}

// postgresUser is a user who has signed in on the command line.
type postgresUser struct {
	*postgresStory
	person *person
	home   string
	env    []string
	flags  []string // of connect with a program
}

func (s *postgresStory) signsIn(name string) *postgresUser {
	s.t.Helper()
	u := &postgresUser{postgresStory: s, person: s.mesh.person(name), home: s.t.TempDir()}
	u.env = slices.Concat(s.mesh.env, []string{"HOME=" + u.home, "XDG_CONFIG_HOME=" + u.home,
		"SSL_CERT_FILE=" + s.mesh.CAFile, "PATH=" + s.programs + ":" + os.Getenv("PATH"), "PGDATABASE=postgres"})
	u.person.signsInCommandLine(s.mesh.In("eu-west"), postgresHost, u.env)
	return u
}

// command is a script that runs under iapmesh connect.
func (u *postgresUser) command(host, script string) *exec.Cmd {
	args := slices.Concat([]string{"connect", host + ":" + u.port}, u.flags, []string{"--", "bash", "-eo", "pipefail", "-c", script})
	cmd := exec.CommandContext(u.t.Context(), binary(u.t), args...)
	cmd.Dir, cmd.Env = u.home, u.env
	return cmd
}

// prints runs a script, and compares its standard output.
func (u *postgresUser) prints(script, want string) {
	u.t.Helper()
	cmd, stderr := u.command(postgresHost, script), &bytes.Buffer{}
	cmd.Stderr = stderr
	if out, err := cmd.Output(); err != nil || strings.TrimSpace(string(out)) != want {
		u.t.Errorf("%s: %v, %q, want %q\n%s", script, err, out, want, stderr)
	}
}

func (u *postgresUser) isRefused(host, script, why string) {
	u.t.Helper()
	if out, err := u.command(host, script).CombinedOutput(); err == nil || !regexp.MustCompile(why).Match(out) {
		u.t.Errorf("%s: %v, %q, want a failure with %q", script, err, out, why)
	}
}

// listens runs iapmesh connect --listen, and returns its process and a connection string for it.
func (u *postgresUser) listens() (*os.Process, string) {
	u.t.Helper()
	process, port, password := u.opensPort(postgresHost, `Password: (\S+)\n`)
	return process, "host=127.0.0.1 dbname=postgres port=" + port + " password=" + password[1]
}

// opensPort runs iapmesh connect --listen, and waits until what that prints matches a pattern.
func (u *postgresUser) opensPort(host, pattern string) (_ *os.Process, port string, match []string) {
	u.t.Helper()
	port, out := freePort(u.t), &output{}
	cmd := exec.CommandContext(u.t.Context(), binary(u.t), "connect", host+":"+u.port, "--listen", "127.0.0.1:"+port)
	cmd.Env, cmd.Stderr = u.env, out
	if err := cmd.Start(); err != nil {
		u.t.Fatal(err)
	}
	u.t.Cleanup(func() { _ = cmd.Wait() })
	eventually(u.t, readyWithin, "connect listens", func() error {
		match = regexp.MustCompile(pattern).FindStringSubmatch(out.String())
		if match == nil {
			return errors.New(out.String())
		}
		return nil
	})
	return cmd.Process, port, match
}

// hasRecorded waits for events of a user. Each pattern must match one: its details as name=value, sorted, with
// spaces between them. It returns the request id of the first.
func (u *postgresUser) hasRecorded(patterns ...string) (id string) {
	u.t.Helper()
	eventually(u.t, doneWithin, "the statements are in the audit log", func() error {
		out, err := u.mesh.try("audit", "query", "--kind", "event", "--route", "orders", "--user", u.person.Username,
			"--limit", "0", "-o", "json")
		if strings.Contains(out, u.password) || strings.Contains(out, "top-secret") {
			u.t.Fatal("the audit log has a secret")
		}
		var lines, ids []string
		for line := range strings.Lines(out) {
			var r struct {
				Record struct {
					RequestID string `json:"request_id"`
					Detail    map[string]string
				}
			}
			err = errors.Join(err, json.Unmarshal([]byte(line), &r))
			var details []string
			for name, value := range r.Record.Detail {
				details = append(details, name+"="+value)
			}
			slices.Sort(details)
			lines, ids = append(lines, strings.Join(details, " ")), append(ids, r.Record.RequestID)
		}
		for _, pattern := range slices.Backward(patterns) {
			i := slices.IndexFunc(lines, regexp.MustCompile(pattern).MatchString)
			if i < 0 {
				return errors.Join(err, fmt.Errorf("none matches %s; the last are\n%s", pattern, tail(strings.Join(lines, "\n"), 40)))
			}
			id = ids[i]
		}
		return err
	})
	return id
}
