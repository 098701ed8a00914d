//go:build linux

package harness

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/mesh"
)

// endOfInstructions is the last sentence that every release of `iapmesh dev` prints when its mesh is ready.
const endOfInstructions = "Logs follow."

// DevMesh is a running `iapmesh dev`.
type DevMesh struct {
	*mesh.Description
	CommandLine // runs in the mesh's --data-dir
	program     string
	Cmd         *exec.Cmd
	Out         *Output
	Exited      chan struct{}
	err         error // the process's exit error; valid after Exited is closed
	Roots       *x509.CertPool
}

// StartMesh starts a mesh in a new directory, on free ports, and waits until it is ready.
func StartMesh(t testing.TB) *DevMesh {
	t.Helper()
	return StartMeshOf(t, Binary(t))
}

// StartMeshOf is like StartMesh, but runs the given binary.
func StartMeshOf(t testing.TB, program string) *DevMesh {
	t.Helper()
	base, config := ReserveBasePort(t), t.TempDir()
	m := &DevMesh{CommandLine: NewCommandLine(t, t.TempDir(), config), program: program}
	m.Start("--base-port", fmt.Sprint(base))
	return m
}

// Start runs `iapmesh dev` and waits until it has written dev.json and then printed its instructions.
func (m *DevMesh) Start(args ...string) {
	m.T.Helper()
	m.Out, m.Exited = &Output{}, make(chan struct{})
	m.Cmd = exec.Command(m.program, append([]string{"dev", "--data-dir", m.Dir}, args...)...)
	m.Cmd.Env, m.Cmd.Dir = m.Env, m.Dir
	m.Cmd.Stdout, m.Cmd.Stderr = m.Out, m.Out
	m.Cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // exit if the test process is killed
	if err := m.Cmd.Start(); err != nil {
		m.T.Fatal(err)
	}

	exited, cmd, out := m.Exited, m.Cmd, m.Out
	go func() {
		m.err = cmd.Wait()
		close(exited)
	}()

	m.T.Cleanup(func() {
		m.Stop()
		Healthy(m.T, out.String())
		if m.T.Failed() {
			m.T.Logf("last lines of the output of iapmesh dev:\n%s", Tail(out.String(), 40))
		}
	})

	file := filepath.Join(m.Dir, "dev.json")
	Eventually(m.T, ReadyWithin, "the mesh is ready", func() error {
		select {
		case <-m.Exited:
			m.T.Fatalf("iapmesh dev exited before the mesh was ready: %v", m.err)
		default:
		}
		if !strings.Contains(out.String(), endOfInstructions) {
			return errors.New("iapmesh dev has not printed its instructions")
		}

		var err error
		m.Description, err = mesh.Read(file)
		return err
	})

	m.Profile = m.AdminProfile
	ca, err := os.ReadFile(m.CAFile)
	if err != nil {
		m.T.Fatal(err)
	}
	m.Roots = x509.NewCertPool()
	if !m.Roots.AppendCertsFromPEM(ca) {
		m.T.Fatalf("the CA file %s contains no PEM certificate", m.CAFile)
	}
}

// Stop interrupts `iapmesh dev`, as Ctrl-C would, and waits for it and its nodes to exit.
func (m *DevMesh) Stop() {
	m.T.Helper()
	select {
	case <-m.Exited:
		return
	default:
	}

	if err := m.Cmd.Process.Signal(os.Interrupt); err != nil {
		m.T.Error(err)
	}
	select {
	case <-m.Exited:
	case <-time.After(EndWithin):
		m.T.Errorf("iapmesh dev did not exit within %s of SIGINT", EndWithin)
		_ = m.Cmd.Process.Kill()
		<-m.Exited
	}

	if m.err != nil {
		m.T.Errorf("iapmesh dev exited with error %v, want a clean exit", m.err)
	}
	if _, err := os.Stat(filepath.Join(m.Dir, "dev.json")); !errors.Is(err, fs.ErrNotExist) {
		m.T.Errorf("dev.json remains after iapmesh dev exited, want it removed (stat error: %v)", err)
	}
	m.NodesEnd()
}

// NodesEnd waits until all node processes have exited.
func (m *DevMesh) NodesEnd() {
	m.T.Helper()
	for _, r := range m.Regions {
		m.In(r.Name).awaitExit()
	}
}

// awaitExit waits until the node's process has exited.
func (r Region) awaitExit() {
	r.Mesh.T.Helper()
	Eventually(r.Mesh.T, EndWithin, "the node of "+r.Name+" ends", func() error {
		if err := syscall.Kill(r.PID, 0); !errors.Is(err, syscall.ESRCH) && !zombie(r.PID) {
			return fmt.Errorf("process %d is still there", r.PID)
		}
		return nil
	})
}

// Kill simulates a crash of the node. It waits for the process to exit, because the node may accept
// connections until then.
func (r Region) Kill() {
	r.Mesh.T.Helper()
	if err := syscall.Kill(r.PID, syscall.SIGKILL); err != nil {
		r.Mesh.T.Fatal(err)
	}
	r.awaitExit()
}

// zombie reports whether a process has exited but has not been reaped. In a container, orphaned processes may
// never be reaped.
func zombie(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return err == nil && bytes.Contains(stat, []byte(") Z "))
}

// In returns the region with the given name.
func (m *DevMesh) In(name string) Region {
	m.T.Helper()
	for i, r := range m.Regions {
		if r.Name == name {
			return Region{Mesh: m, Region: m.Regions[i]}
		}
	}
	m.T.Fatalf("the mesh has no region %q", name)
	panic("unreachable")
}

// User returns the identity provider's user whose email address has name as its local part.
func (m *DevMesh) User(name string) dev.User {
	m.T.Helper()
	for _, u := range m.Provider.Users {
		if strings.HasPrefix(u.Username, name+"@") {
			return u
		}
	}
	m.T.Fatalf("the identity provider has no user %q", name)
	panic("unreachable")
}

// Healthy fails the test if the process output in text shows a panic, a fatal error or a data race, even if
// the mesh recovered. Data races are reported only by binaries built with -race.
func Healthy(t testing.TB, text string) {
	t.Helper()
	for _, sign := range []string{"DATA RACE", "panic: ", "fatal error: "} {
		if at := strings.Index(text, sign); at >= 0 {
			lines := strings.SplitN(text[at:], "\n", 80)
			t.Errorf("the process output shows a panic, fatal error or data race:\n%s",
				strings.Join(lines[:len(lines)-1], "\n"))
		}
	}
}

// Leader returns the region of the current leader.
func (m *DevMesh) Leader(t *testing.T) Region {
	t.Helper()
	s, err := m.Status()
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range s.Nodes {
		if n.Node.Id == s.Leader {
			return m.In(n.Node.Region)
		}
	}
	t.Fatal("the mesh's status lists no leader")
	panic("unreachable")
}

// Administrator returns an API client that uses the dev mesh's administrator profile.
func (m *DevMesh) Administrator(t *testing.T) *profile.Client {
	t.Helper()
	p, err := profile.Load(m.AdminProfile)
	if err != nil {
		t.Fatal(err)
	}
	client, err := p.Dial()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := client.Close(); err != nil {
			t.Error(err)
		}
	})
	return client
}

// BootstrapKey returns the ID of the dev mesh's bootstrap key.
func (m *DevMesh) BootstrapKey(t *testing.T) string {
	t.Helper()
	secret, err := os.ReadFile(m.BootstrapKeyFile)
	if err != nil {
		t.Fatal(err)
	}
	return strings.Split(string(secret), "_")[1]
}

// JoinFourthNode adds a node by running the exact command that `iapmesh dev` prints, followed by flags.
func JoinFourthNode(t *testing.T, m *DevMesh, flags ...string) Region {
	t.Helper()
	var line string
	for l := range strings.Lines(m.Out.String()) {
		if strings.Contains(l, " run --name ") {
			line = strings.TrimSpace(l)
		}
	}
	if line == "" {
		t.Fatal("the output of iapmesh dev contains no command for adding a node")
	}

	started := time.Now()
	StartProcess(t, m, "sh", "-c", "exec "+line+" "+strings.Join(flags, " "))

	flag := func(name string) string {
		_, rest, found := strings.Cut(line, " --"+name+" ")
		if !found {
			t.Fatalf("the printed command %q has no --%s flag", line, name)
		}
		value, _, _ := strings.Cut(rest, " ")
		return value
	}
	r := Region{Mesh: m, Region: mesh.Region{Name: flag("region"), Proxy: flag("listen-proxy"),
		Ops: flag("listen-ops"), API: flag("listen-mesh")}}

	Eventually(t, DoneWithin, "the fourth node is ready", func() error {
		answer, err := http.Get("http://" + r.Ops + "/readyz")
		if err != nil {
			return err
		}
		defer answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			var why bytes.Buffer
			_, _ = why.ReadFrom(answer.Body)
			return fmt.Errorf("/readyz: %s", why.String())
		}
		return nil
	})

	t.Logf("the fourth node took %.2f s from start to ready", time.Since(started).Seconds())
	return r
}
