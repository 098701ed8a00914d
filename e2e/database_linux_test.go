package e2e_test

import (
	"bytes"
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

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// databaseStory is the fixture shared by the PostgreSQL and MySQL scenarios. Their route is named orders.
type databaseStory struct {
	t         testing.TB
	mesh      *harness.DevMesh
	programs  string // directory of the server and client binaries
	dir       string // the server's working directory
	port      string
	password  string // password of both database accounts
	ca        string
	cert, key string // paths of the server's certificate and key
}

const databaseHost = "db.localhost"

func newDatabaseStory(t testing.TB, programs string) *databaseStory {
	t.Helper()
	s := &databaseStory{t: t, programs: programs, port: harness.FreePort(t), password: rand.Text()}
	authority, err := ca.Open(t.TempDir(), "127.0.0.0/8")
	if err == nil {
		s.dir, err = os.MkdirTemp("", "iapmesh-database-") // the server's user cannot access t.TempDir
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(s.dir) })

	s.ca = string(authority.CertPEM())
	if s.cert, s.key, err = authority.WriteLeaf(s.dir, "db", "127.0.0.1"); err != nil {
		t.Fatal(err)
	}
	return s
}

// runsServer starts a database server as the user nobody, who becomes the owner of the files in s.dir. When
// the test finishes, it stops the server with the given signal.
func (s *databaseStory) runsServer(server *exec.Cmd, end syscall.Signal) {
	s.t.Helper()
	owner, err := accounts.Lookup("nobody")
	if err != nil {
		harness.Lacks(s.t, "the user nobody")
	}

	uid, err1 := strconv.Atoi(owner.Uid)
	gid, err2 := strconv.Atoi(owner.Gid)
	files, err := filepath.Glob(s.dir + "/*")
	for _, name := range append(files, s.dir) {
		err = errors.Join(err, os.Chown(name, uid, gid))
	}

	out := &harness.Output{}
	server.Dir, server.Stdout, server.Stderr = s.dir, out, out
	server.SysProcAttr = &syscall.SysProcAttr{
		Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, Pdeathsig: end,
	}
	if err := errors.Join(err, err1, err2, server.Start()); err != nil {
		s.t.Fatal(err)
	}

	s.t.Cleanup(func() {
		_ = server.Process.Signal(end)
		if err := server.Wait(); s.t.Failed() {
			s.t.Logf("the database server exited with %v; last output:\n%s", err, harness.Tail(out.String(), 30))
		}
	})
}

// databaseUser is a user who has signed in with the CLI.
type databaseUser struct {
	db     *databaseStory
	person *harness.Person
	home   string
	env    []string
	flags  []string // extra flags for iapmesh connect when it runs a program
}

func (s *databaseStory) signsIn(name string, env ...string) *databaseUser {
	s.t.Helper()
	u := &databaseUser{db: s, person: s.mesh.Person(name), home: s.t.TempDir()}
	u.env = slices.Concat(s.mesh.Env, []string{"HOME=" + u.home, "XDG_CONFIG_HOME=" + u.home,
		"SSL_CERT_FILE=" + s.mesh.CAFile, "PATH=" + s.programs + ":" + os.Getenv("PATH")}, env)
	u.person.SignsInCommandLine(s.mesh.In("eu-west"), databaseHost, u.env)
	return u
}

// command returns a command that runs a shell script under iapmesh connect.
func (u *databaseUser) command(host, script string) *exec.Cmd {
	args := slices.Concat([]string{"connect", host + ":" + u.db.port}, u.flags, []string{"--", "bash", "-eo", "pipefail", "-c", script})
	cmd := exec.CommandContext(u.db.t.Context(), harness.Binary(u.db.t), args...)
	cmd.Dir, cmd.Env = u.home, u.env
	return cmd
}

// prints runs a script and checks that its standard output equals want.
func (u *databaseUser) prints(script, want string) {
	u.db.t.Helper()
	cmd, stderr := u.command(databaseHost, script), &bytes.Buffer{}
	cmd.Stderr = stderr
	if out, err := cmd.Output(); err != nil || strings.TrimSpace(string(out)) != want {
		u.db.t.Errorf("script %s: error %v, output %q; want success and %q\n%s", script, err, out, want, stderr)
	}
}

func (u *databaseUser) isRefused(host, script, why string) {
	u.db.t.Helper()
	if out, err := u.command(host, script).CombinedOutput(); err == nil || !regexp.MustCompile(why).Match(out) {
		u.db.t.Errorf("script %s: error %v, output %q; want a failure that matches %q", script, err, out, why)
	}
}

// opensPort runs iapmesh connect --listen and waits until its output matches a pattern.
func (u *databaseUser) opensPort(host, pattern string) (_ *os.Process, port string, match []string) {
	u.db.t.Helper()
	port, out := harness.FreePort(u.db.t), &harness.Output{}
	cmd := exec.CommandContext(u.db.t.Context(), harness.Binary(u.db.t), "connect", host+":"+u.db.port, "--listen", "127.0.0.1:"+port)
	cmd.Env, cmd.Stderr = u.env, out
	if err := cmd.Start(); err != nil {
		u.db.t.Fatal(err)
	}
	u.db.t.Cleanup(func() { _ = cmd.Wait() })

	harness.Eventually(u.db.t, harness.ReadyWithin, "iapmesh connect is listening", func() error {
		match = regexp.MustCompile(pattern).FindStringSubmatch(out.String())
		if match == nil {
			return errors.New(out.String())
		}
		return nil
	})
	return cmd.Process, port, match
}

// hasRecorded waits until each pattern matches one of the user's audit events. An event is formatted as its
// details in name=value form, sorted and separated by spaces. It returns the request ID of the event that
// matches the first pattern.
func (u *databaseUser) hasRecorded(patterns ...string) (id string) {
	u.db.t.Helper()
	harness.Eventually(u.db.t, harness.DoneWithin, "the statements are in the audit log", func() error {
		out, err := u.db.mesh.Try("query", "audit", "--kind", "event", "--route", "orders", "--user", u.person.Username,
			"--limit", "0", "-o", "json")
		if strings.Contains(out, u.db.password) || strings.Contains(out, "top-secret") {
			u.db.t.Fatal("the audit log contains the database password or a secret value, want both redacted")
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
				return errors.Join(err, fmt.Errorf("none matches %s; the last are\n%s", pattern, harness.Tail(strings.Join(lines, "\n"), 40)))
			}
			id = ids[i]
		}
		return err
	})
	return id
}
