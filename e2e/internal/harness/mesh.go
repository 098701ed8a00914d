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

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/mesh"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/profile"
)

// DevMesh is a running `iapmesh dev`.
type DevMesh struct {
	*mesh.Description
	CommandLine // in --data-dir
	program     string
	Cmd         *exec.Cmd
	Out         *Output
	Exited      chan struct{}
	err         error // of the process; after exited
	Roots       *x509.CertPool
}

// StartMesh starts a mesh in a new directory, on free ports, and waits until it is ready.
func StartMesh(t testing.TB) *DevMesh {
	t.Helper()
	return StartMeshOf(t, Binary(t))
}

// StartMeshOf starts a mesh of another binary.
func StartMeshOf(t testing.TB, program string, flags ...string) *DevMesh {
	t.Helper()
	base, config := reserveBasePort(t), t.TempDir()
	m := &DevMesh{CommandLine: NewCommandLine(t, t.TempDir(), config), program: program}
	m.Start(append([]string{"--base-port", fmt.Sprint(base)}, flags...)...)
	return m
}

// JoinableBy returns the flag of init and dev that lets nodes of a release join the new mesh.
func JoinableBy(release string) string {
	newer := feature.Missing(feature.All().Explicit(), feature.All().Of(release))
	return "--without-feature=" + strings.Join(newer, ",")
}

// Start runs dev and waits for dev.json.
func (m *DevMesh) Start(args ...string) {
	m.T.Helper()
	m.Out, m.Exited = &Output{}, make(chan struct{})
	m.Cmd = exec.Command(m.program, append([]string{"dev", "--data-dir", m.Dir}, args...)...)
	m.Cmd.Env, m.Cmd.Dir = m.Env, m.Dir
	m.Cmd.Stdout, m.Cmd.Stderr = m.Out, m.Out
	m.Cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // nothing outlives a test that is killed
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
			m.T.Logf("the last of what dev printed:\n%s", Tail(out.String(), 40))
		}
	})
	file := filepath.Join(m.Dir, "dev.json")
	Eventually(m.T, ReadyWithin, "the mesh is ready", func() error {
		select {
		case <-m.Exited:
			m.T.Fatalf("dev ended: %v", m.err)
		default:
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
		m.T.Fatalf("%s holds no certificate", m.CAFile)
	}
}

// Stop ends dev as Ctrl-C does; its nodes end with it.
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
		m.T.Errorf("dev did not end within %s", EndWithin)
		_ = m.Cmd.Process.Kill()
		<-m.Exited
	}
	if m.err != nil {
		m.T.Errorf("dev ended with %v", m.err)
	}
	if _, err := os.Stat(filepath.Join(m.Dir, "dev.json")); !errors.Is(err, fs.ErrNotExist) {
		m.T.Errorf("dev has ended and dev.json is still there (%v)", err)
	}
	m.NodesEnd()
}

// NodesEnd waits until no process of a node is left.
func (m *DevMesh) NodesEnd() {
	m.T.Helper()
	for _, r := range m.Regions {
		m.In(r.Name).ends()
	}
}

// ends waits until the node's process is gone.
func (r Region) ends() {
	r.Mesh.T.Helper()
	Eventually(r.Mesh.T, EndWithin, "the node of "+r.Name+" ends", func() error {
		if err := syscall.Kill(r.PID, 0); !errors.Is(err, syscall.ESRCH) && !zombie(r.PID) {
			return fmt.Errorf("process %d is still there", r.PID)
		}
		return nil
	})
}

// Kill ends the node as a crash does. Until its process is gone, it may accept connections.
func (r Region) Kill() {
	r.Mesh.T.Helper()
	if err := syscall.Kill(r.PID, syscall.SIGKILL); err != nil {
		r.Mesh.T.Fatal(err)
	}
	r.ends()
}

// zombie reports whether a process has ended and nobody asked how: in a container, those whose parent was
// killed may stay so.
func zombie(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return err == nil && bytes.Contains(stat, []byte(") Z "))
}

// In names one region.
func (m *DevMesh) In(name string) Region {
	m.T.Helper()
	for i, r := range m.Regions {
		if r.Name == name {
			return Region{Mesh: m, Region: m.Regions[i]}
		}
	}
	m.T.Fatalf("no region %q", name)
	panic("unreachable")
}

// User finds one of the provider's users by the name before the @.
func (m *DevMesh) User(name string) dev.User {
	m.T.Helper()
	for _, u := range m.Provider.Users {
		if strings.HasPrefix(u.Username, name+"@") {
			return u
		}
	}
	m.T.Fatalf("no user %q", name)
	panic("unreachable")
}

// Healthy finds in what processes printed that one of them went wrong, however well the mesh went on without
// it. Data races are found in a binary that was built with -race.
func Healthy(t testing.TB, text string) {
	t.Helper()
	for _, sign := range []string{"DATA RACE", "panic: ", "fatal error: "} {
		if at := strings.Index(text, sign); at >= 0 {
			lines := strings.SplitN(text[at:], "\n", 80)
			t.Errorf("%s", strings.Join(lines[:len(lines)-1], "\n"))
		}
	}
}

// Leader is the region whose node leads.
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
	t.Fatal("nobody leads")
	panic("unreachable")
}

// Administrator speaks the API as dev's administrator.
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

// BootstrapKey is the id of the key that dev hands out.
func (m *DevMesh) BootstrapKey(t *testing.T) string {
	t.Helper()
	secret, err := os.ReadFile(m.BootstrapKeyFile)
	if err != nil {
		t.Fatal(err)
	}
	return strings.Split(string(secret), "_")[1]
}

// JoinFourthNode runs the line that dev prints, as it stands.
func JoinFourthNode(t *testing.T, m *DevMesh, flags ...string) Region {
	t.Helper()
	var line string
	for l := range strings.Lines(m.Out.String()) {
		if strings.Contains(l, " run --name ") {
			line = strings.TrimSpace(l)
		}
	}
	if line == "" {
		t.Fatal("dev prints no line that adds a node")
	}
	started := time.Now()
	StartProcess(t, m, "sh", "-c", "exec "+line+" "+strings.Join(flags, " "))
	flag := func(name string) string {
		_, rest, found := strings.Cut(line, " --"+name+" ")
		if !found {
			t.Fatalf("%s: no --%s", line, name)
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
	t.Logf("a fourth node from start to ready: %.2f s", time.Since(started).Seconds())
	return r
}
