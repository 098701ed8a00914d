package e2e_test

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	accounts "os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// tcpStory is a user who reaches Debian's PostgreSQL and OpenSSH through the mesh, and reaches the mesh
// through an HTTPS proxy. Both servers run as the user postgres.
type tcpStory struct {
	*workday
	t         *testing.T
	dir       string // the servers' working directory
	env       []string
	as        *syscall.Credential
	db        string // ports of the database and, below, of sshd
	ssh       string
	localPort string // local port on which the user's programs reach the database
}

// TestTCPInteropKeepsPsqlAndSSHConnectedUntilSignOut runs real clients and servers over TCP routes. Who may connect, and what closes a
// connection, is covered by the packages' own tests.
func TestTCPInteropKeepsPsqlAndSSHConnectedUntilSignOut(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	if os.Getuid() != 0 {
		harness.Lacks(t, "root")
	}

	clock := newClock(t)
	t.Setenv("CLOCK_SKEW", clock.file)
	t.Setenv(harness.BinaryVariable, buildSkewable(t))
	s := &tcpStory{t: t, workday: &workday{DevMesh: harness.StartMesh(t), clock: clock}}
	s.startServers()
	s.Person("ana").SignsInCommandLine(s.In("eu-west"), "db.localhost", s.env)

	forward := s.forwards()
	if out := s.asUser("psql", append(s.database(), "-Atc", "select 6 * 7")...); out != "42\n" {
		t.Errorf("result of select 6 * 7 = %q, want \"42\\n\"", out)
	}
	s.dumps(forward)
	s.copiesFiles()

	// Tokens last an hour. Both connections stay idle while that time passes.
	shell, database := s.opens("ssh", append(s.sshOptions("-p"), "postgres@ssh.localhost", "cat")...), s.opens("psql",
		append(s.database(), "-At")...)
	shell.says("first", "first")
	database.says("select 1 + 1;", "2")

	for range 3 {
		before := s.renewals("ok")
		s.passes(35 * time.Minute)
		harness.Eventually(t, harness.DoneWithin, "both connections are renewed", func() error {
			if n := s.renewals("ok") - before; n < 2 {
				return fmt.Errorf("%d renewals", n)
			}
			return nil
		})
	}

	shell.says("nearly two hours later", "nearly two hours later")
	database.says("select 2 + 2;", "4")

	s.asUser(harness.Binary(t), "login", "--sign-out")
	if why := shell.ends(); !strings.Contains(why, "your session has ended") {
		t.Errorf("ssh's stderr after the sign-out = %q, want \"your session has ended\"", why)
	}
	database.ends()
}

// startServers starts the database, sshd and the HTTPS proxy, and creates the routes.
func (s *tcpStory) startServers() {
	s.t.Helper()
	owner, err := accounts.Lookup("postgres")
	if err != nil {
		harness.Lacks(s.t, "postgresql")
	}
	found, err := filepath.Glob("/usr/lib/postgresql/*/bin")
	if err != nil || len(found) == 0 {
		harness.Lacks(s.t, "postgresql")
	}
	for _, path := range []string{"/usr/sbin/sshd", "/usr/bin/tinyproxy"} {
		if _, err := os.Stat(path); err != nil {
			harness.Lacks(s.t, path)
		}
	}

	uid, uidErr := strconv.Atoi(owner.Uid)
	gid, gidErr := strconv.Atoi(owner.Gid)
	if s.dir, err = os.MkdirTemp("", "iapmesh-tcp-"); err != nil || uidErr != nil || gidErr != nil {
		s.t.Fatalf("set-up failed: temporary directory error %v, UID error %v, GID error %v", err, uidErr, gidErr)
	}
	s.t.Cleanup(func() { os.RemoveAll(s.dir) })
	s.as = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}

	s.db, s.ssh = harness.FreePort(s.t), harness.FreePort(s.t)
	proxy := harness.FreePort(s.t)
	hosts, err := os.ReadFile("/etc/hosts")
	s.write("hosts", string(hosts)+"\n127.0.0.1 db.localhost ssh.localhost "+s.Hosts.SignIn+"\n", err)
	s.write("proxy.conf", "Port "+proxy+"\nListen 127.0.0.1\n", nil)
	s.write("sshd.conf", "Port "+s.ssh+"\nListenAddress 127.0.0.1\nHostKey "+s.dir+"/host\nAuthorizedKeysFile "+
		s.dir+"/key.pub\nStrictModes no\nPidFile none\nSubsystem sftp internal-sftp\n", nil)
	for _, name := range []string{"host", "key"} {
		s.asUser("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", filepath.Join(s.dir, name))
	}
	public, err := os.ReadFile(filepath.Join(s.dir, "host.pub"))
	s.write("known", "[ssh.localhost]:"+s.ssh+" "+string(public), err)

	err = filepath.Walk(s.dir, func(path string, _ os.FileInfo, err error) error {
		return errors.Join(err, os.Chown(path, uid, gid))
	})
	if err != nil {
		s.t.Fatal(err)
	}

	data := filepath.Join(s.dir, "data")
	initialize := exec.Command(filepath.Join(found[0], "initdb"), "-D", data, "-U", "ana", "-A", "trust", "--no-sync")
	initialize.SysProcAttr, initialize.Dir = &syscall.SysProcAttr{Credential: s.as}, s.dir
	if out, err := initialize.CombinedOutput(); err != nil {
		s.t.Fatalf("initdb: %v\n%s", err, out)
	}
	s.serve(s.as, filepath.Join(found[0], "postgres"), "-D", data, "-k", s.dir, "-p", s.db, "-c",
		"listen_addresses=127.0.0.1", "-c", "fsync=off")
	s.serve(s.as, "/usr/sbin/sshd", "-D", "-e", "-f", filepath.Join(s.dir, "sshd.conf"))
	// The HTTPS proxy needs its own /etc/hosts to resolve the names, which are not in DNS.
	s.serve(nil, "unshare", "--mount", "sh", "-c", `mount --bind "$1/hosts" /etc/hosts && exec tinyproxy -d -c "$1/proxy.conf"`,
		"sh", s.dir)
	s.env = append(harness.WithProxy(s.DevMesh.Env, "http://127.0.0.1:"+proxy), "SSL_CERT_FILE="+s.CAFile)
	harness.ListensOn(s.t, "127.0.0.1:"+s.db, "127.0.0.1:"+s.ssh, "127.0.0.1:"+proxy)

	routes := ""
	for host, port := range map[string]string{"db": s.db, "ssh": s.ssh} {
		routes += fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%[1]s.localhost]\nupstreams: [{url: 'tcp://127.0.0.1:%s'}]\n"+
			"identity_providers: [dev]\nallow: [{emails: [ana@example.com]}]\n", host, port)
	}
	s.write("routes.yaml", routes, nil)
	s.Run("apply", "-f", filepath.Join(s.dir, "routes.yaml"), "--wait")
}

func (s *tcpStory) write(name, text string, err error) {
	s.t.Helper()
	if err = errors.Join(err, os.WriteFile(filepath.Join(s.dir, name), []byte(text), 0o600)); err != nil {
		s.t.Fatal(err)
	}
}

// serve runs a program until the test ends.
func (s *tcpStory) serve(as *syscall.Credential, name string, args ...string) *exec.Cmd {
	s.t.Helper()
	out := &harness.Output{}
	cmd := exec.Command(name, args...)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = s.dir, s.env, out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: as, Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGINT)
		if err := cmd.Wait(); s.t.Failed() {
			s.t.Logf("%s exited with %v; last output:\n%s", name, err, harness.Tail(out.String(), 30))
		}
	})
	return cmd
}

// asUser runs a program in the user's environment and returns its standard output.
func (s *tcpStory) asUser(name string, args ...string) string {
	s.t.Helper()
	cmd := exec.CommandContext(s.t.Context(), name, args...)
	var stderr bytes.Buffer
	cmd.Dir, cmd.Env, cmd.Stderr = s.dir, s.env, &stderr
	out, err := cmd.Output()
	if err != nil {
		s.t.Fatalf("%s %q: %v\n%s", name, args, err, &stderr)
	}
	return string(out)
}

// forwards runs iapmesh connect --listen.
func (s *tcpStory) forwards() *exec.Cmd {
	s.t.Helper()
	s.localPort = harness.FreePort(s.t)
	forward := s.serve(nil, harness.Binary(s.t), "connect", "db.localhost:"+s.db, "--listen", "127.0.0.1:"+s.localPort)
	harness.ListensOn(s.t, "127.0.0.1:"+s.localPort)
	return forward
}

func (s *tcpStory) database() []string {
	return []string{"-X", "-h", "127.0.0.1", "-p", s.localPort, "-U", "ana", "-d", "postgres"}
}

func (s *tcpStory) sshOptions(port string) []string {
	return []string{"-F", "none", "-i", filepath.Join(s.dir, "key"), "-o", "UserKnownHostsFile=" + filepath.Join(s.dir, "known"),
		"-o", "StrictHostKeyChecking=yes", "-o", "ProxyCommand=" + harness.Binary(s.t) + " connect %h:%p", port, s.ssh}
}

// maxGrowth is how many bytes a dump may add to a process's peak memory.
const maxGrowth = 64 << 20

// dumps runs a one-gigabyte pg_dump directly and through the mesh, and compares size, speed and memory use.
func (s *tcpStory) dumps(forward *exec.Cmd) {
	s.t.Helper()
	s.asUser("psql", append(s.database(), "-qc", "create unlogged table orders as select i, repeat(md5(i::text), 31) "+
		"as text from generate_series(1, 1010000) as i")...)

	node := s.In("eu-west").PID
	before := map[int]int{node: peakMemory(s.t, node), forward.Process.Pid: peakMemory(s.t, forward.Process.Pid)}
	dump := func(port string) (int64, time.Duration) {
		began := time.Now()
		cmd := exec.Command("pg_dump", "-h", "127.0.0.1", "-p", port, "-U", "ana", "postgres")
		cmd.Stderr = os.Stderr
		out, err := cmd.StdoutPipe()
		if err = errors.Join(err, cmd.Start()); err != nil {
			s.t.Fatal(err)
		}
		n, err := io.Copy(io.Discard, out)
		if err = errors.Join(err, cmd.Wait()); err != nil {
			s.t.Fatalf("pg_dump: %v", err)
		}
		return n, time.Since(began)
	}

	want, direct := dump(s.db)
	got, through := dump(s.localPort)
	if got != want || got < 1e9 {
		s.t.Errorf("the dump through the mesh has %d bytes, want %d (at least 1 GB)", got, want)
	}
	s.t.Logf("%d MB: directly %.0f MB/s, through the mesh and a proxy %.0f MB/s", got/1e6, float64(got)/1e6/direct.Seconds(),
		float64(got)/1e6/through.Seconds())

	for pid, old := range before {
		grown := peakMemory(s.t, pid) - old
		s.t.Logf("process %d took %d MB more for the dump", pid, grown>>20)
		if grown > maxGrowth {
			s.t.Errorf("peak memory grew by %v bytes during the dump, want at most 64 MiB", grown)
		}
	}
}

// peakMemory returns a process's peak resident memory, in bytes.
func peakMemory(t testing.TB, pid int) int {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	found := regexp.MustCompile(`VmHWM:\s+(\d+) kB`).FindSubmatch(status)
	if err != nil || found == nil {
		t.Fatalf("read the peak memory of process %d: %v\n%s", pid, err, status)
	}
	kilobytes, err := strconv.Atoi(string(found[1]))
	if err != nil {
		t.Fatal(err)
	}
	return kilobytes << 10
}

// copiesFiles copies a file to the SSH server and back.
func (s *tcpStory) copiesFiles() {
	s.t.Helper()
	data := make([]byte, 50<<20)
	random := rand.NewChaCha8([32]byte{})
	_, _ = random.Read(data) // it never fails
	s.write("sent", string(data), nil)

	there := "postgres@ssh.localhost:" + filepath.Join(s.dir, "there")
	s.asUser("scp", append(s.sshOptions("-P"), filepath.Join(s.dir, "sent"), there)...)
	s.asUser("scp", append(s.sshOptions("-P"), there, filepath.Join(s.dir, "back"))...)
	if back, err := os.ReadFile(filepath.Join(s.dir, "back")); err != nil || !bytes.Equal(back, data) {
		s.t.Errorf("%d bytes came back, want the %d that were sent: %v", len(back), len(data), err)
	}
}

// dialogue is an interactive program that responds to each input line with one output line.
type dialogue struct {
	t      *testing.T
	cmd    *exec.Cmd
	in     io.Writer
	lines  chan string
	stderr harness.Output
}

func (s *tcpStory) opens(name string, args ...string) *dialogue {
	s.t.Helper()
	d := &dialogue{t: s.t, cmd: exec.CommandContext(s.t.Context(), name, args...), lines: make(chan string)}
	d.cmd.Dir, d.cmd.Env, d.cmd.Stderr = s.dir, s.env, &d.stderr
	in, err := d.cmd.StdinPipe()
	out, outErr := d.cmd.StdoutPipe()
	if err = errors.Join(err, outErr, d.cmd.Start()); err != nil {
		s.t.Fatal(err)
	}

	d.in = in
	go func() {
		defer close(d.lines)
		for lines := bufio.NewScanner(out); lines.Scan(); {
			d.lines <- lines.Text()
		}
	}()
	return d
}

func (d *dialogue) says(line, want string) {
	d.t.Helper()
	fmt.Fprintln(d.in, line)
	select {
	case got := <-d.lines:
		if got != want {
			d.t.Fatalf("%s responded %q to %q, want %q\n%s", d.cmd.Path, got, line, want, d.stderr.String())
		}
	case <-time.After(harness.DoneWithin):
		d.t.Fatalf("%s did not respond to %q in time\n%s", d.cmd.Path, line, d.stderr.String())
	}
}

// ends waits until the program exits by itself, and returns its standard error. It sends input first,
// because psql only notices a closed connection at its next statement.
func (d *dialogue) ends() string {
	d.t.Helper()
	fmt.Fprintln(d.in, "select 3;")
	fmt.Fprintln(d.in, "select 3;")
	for line := range d.lines {
		d.t.Errorf("%s still responds with %q, want its connection closed", d.cmd.Path, line)
	}
	if err := d.cmd.Wait(); err == nil {
		d.t.Errorf("%s exited with status 0, want an error for the closed connection", d.cmd.Path)
	}
	return d.stderr.String()
}
