package e2e_test

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/mesh"
	"github.com/iapmesh/iapmesh/internal/feature"
)

// How long things may take on a machine that is busy with others; what was measured is logged.
const (
	readyWithin = 2 * time.Minute // longer than dev waits itself: it says what is missing
	endWithin   = time.Minute
	doneWithin  = 90 * time.Second
	pollEvery   = 50 * time.Millisecond
)

// devMesh is a running `iapmesh dev`.
type devMesh struct {
	*mesh.Description
	commandLine // in --data-dir
	program     string
	cmd         *exec.Cmd
	out         *output
	exited      chan struct{}
	err         error // of the process; after exited
	roots       *x509.CertPool
}

// output collects what a process prints.
type output struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.Write(p)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}

// basePorts are those of the meshes of tests that run. That nobody listens on a port is not enough: a mesh may
// not have started yet, or start again.
var basePorts struct {
	sync.Mutex
	taken []int
}

// reserveBasePort returns a base port that is the test's own until it ends.
func reserveBasePort(t testing.TB) int {
	t.Helper()
	basePorts.Lock()
	defer basePorts.Unlock()
	// Below the ports that the system gives to outgoing connections, and those of other packages' tests
	// (node/nodetest/ports.go); test binaries that run at once begin apart.
	for from := 2000 + os.Getpid()%30*100; ; from += 100 {
		base, err := mesh.FreeBasePort(from)
		if err != nil {
			t.Fatal(err)
		}
		overlaps := func(other int) bool { // by the offsets of internal/dev/mesh/ports.go
			return slices.Contains([]int{0, 500, 1000, 2000, 3000}, max(base-other, other-base))
		}
		if slices.ContainsFunc(basePorts.taken, overlaps) {
			continue
		}
		basePorts.taken = append(basePorts.taken, base)
		t.Cleanup(func() {
			basePorts.Lock()
			defer basePorts.Unlock()
			basePorts.taken = slices.DeleteFunc(basePorts.taken, func(other int) bool { return other == base })
		})
		return base
	}
}

// startMesh starts a mesh in a new directory, on free ports, and waits until it is ready.
func startMesh(t testing.TB) *devMesh {
	t.Helper()
	return startMeshOf(t, binary(t))
}

// startMeshOf starts a mesh of another binary.
func startMeshOf(t testing.TB, program string, flags ...string) *devMesh {
	t.Helper()
	base, config := reserveBasePort(t), t.TempDir()
	m := &devMesh{commandLine: newCommandLine(t, t.TempDir(), config), program: program}
	m.start(append([]string{"--base-port", fmt.Sprint(base)}, flags...)...)
	return m
}

// joinableBy returns the flag of init and dev that lets nodes of a release join the new mesh.
func joinableBy(release string) string {
	newer := feature.Missing(feature.All().Explicit(), feature.All().Of(release))
	return "--without-feature=" + strings.Join(newer, ",")
}

// start runs dev and waits for dev.json.
func (m *devMesh) start(args ...string) {
	m.t.Helper()
	m.out, m.exited = &output{}, make(chan struct{})
	m.cmd = exec.Command(m.program, append([]string{"dev", "--data-dir", m.dir}, args...)...)
	m.cmd.Env, m.cmd.Dir = m.env, m.dir
	m.cmd.Stdout, m.cmd.Stderr = m.out, m.out
	m.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // nothing outlives a test that is killed
	if err := m.cmd.Start(); err != nil {
		m.t.Fatal(err)
	}
	exited, cmd, out := m.exited, m.cmd, m.out
	go func() {
		m.err = cmd.Wait()
		close(exited)
	}()
	m.t.Cleanup(func() {
		m.stop()
		healthy(m.t, out.String())
		if m.t.Failed() {
			m.t.Logf("the last of what dev printed:\n%s", tail(out.String(), 40))
		}
	})
	file := filepath.Join(m.dir, "dev.json")
	eventually(m.t, readyWithin, "the mesh is ready", func() error {
		select {
		case <-m.exited:
			m.t.Fatalf("dev ended: %v", m.err)
		default:
		}
		var err error
		m.Description, err = mesh.Read(file)
		return err
	})
	m.profile = m.AdminProfile
	ca, err := os.ReadFile(m.CAFile)
	if err != nil {
		m.t.Fatal(err)
	}
	m.roots = x509.NewCertPool()
	if !m.roots.AppendCertsFromPEM(ca) {
		m.t.Fatalf("%s holds no certificate", m.CAFile)
	}
}

// stop ends dev as Ctrl-C does; its nodes end with it.
func (m *devMesh) stop() {
	m.t.Helper()
	select {
	case <-m.exited:
		return
	default:
	}
	if err := m.cmd.Process.Signal(os.Interrupt); err != nil {
		m.t.Error(err)
	}
	select {
	case <-m.exited:
	case <-time.After(endWithin):
		m.t.Errorf("dev did not end within %s", endWithin)
		_ = m.cmd.Process.Kill()
		<-m.exited
	}
	if m.err != nil {
		m.t.Errorf("dev ended with %v", m.err)
	}
	if _, err := os.Stat(filepath.Join(m.dir, "dev.json")); !errors.Is(err, fs.ErrNotExist) {
		m.t.Errorf("dev has ended and dev.json is still there (%v)", err)
	}
	m.nodesEnd()
}

// nodesEnd waits until no process of a node is left.
func (m *devMesh) nodesEnd() {
	m.t.Helper()
	for _, r := range m.Regions {
		m.In(r.Name).ends()
	}
}

// ends waits until the node's process is gone.
func (r region) ends() {
	r.mesh.t.Helper()
	eventually(r.mesh.t, endWithin, "the node of "+r.Name+" ends", func() error {
		if err := syscall.Kill(r.PID, 0); !errors.Is(err, syscall.ESRCH) && !zombie(r.PID) {
			return fmt.Errorf("process %d is still there", r.PID)
		}
		return nil
	})
}

// kill ends the node as a crash does. Until its process is gone, it may accept connections.
func (r region) kill() {
	r.mesh.t.Helper()
	if err := syscall.Kill(r.PID, syscall.SIGKILL); err != nil {
		r.mesh.t.Fatal(err)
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
func (m *devMesh) In(name string) region {
	m.t.Helper()
	for i, r := range m.Regions {
		if r.Name == name {
			return region{mesh: m, Region: m.Regions[i]}
		}
	}
	m.t.Fatalf("no region %q", name)
	panic("unreachable")
}

// user finds one of the provider's users by the name before the @.
func (m *devMesh) user(name string) dev.User {
	m.t.Helper()
	for _, u := range m.Provider.Users {
		if strings.HasPrefix(u.Username, name+"@") {
			return u
		}
	}
	m.t.Fatalf("no user %q", name)
	panic("unreachable")
}

// eventually tries until it works; the last try says what was missing. It pauses for a tenth of the time that
// it has waited: a try often starts a process, and takes processor time from what it waits for.
func eventually(t testing.TB, within time.Duration, what string, try func() error) {
	t.Helper()
	began, deadline := time.Now(), time.After(within)
	for {
		err := try()
		if err == nil {
			return
		}
		select {
		case <-deadline:
			t.Fatalf("wait until %s: %v", what, err)
		case <-time.After(min(max(time.Since(began)/10, pollEvery), 10*pollEvery)):
		}
	}
}

// healthy finds in what processes printed that one of them went wrong, however well the mesh went on without
// it. Data races are found in a binary that was built with -race.
func healthy(t testing.TB, text string) {
	t.Helper()
	for _, sign := range []string{"DATA RACE", "panic: ", "fatal error: "} {
		if at := strings.Index(text, sign); at >= 0 {
			lines := strings.SplitN(text[at:], "\n", 80)
			t.Errorf("%s", strings.Join(lines[:len(lines)-1], "\n"))
		}
	}
}

func tail(text string, n int) string {
	lines := strings.Split(text, "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

// loadWithin is how long a mesh under load may take for one step.
const loadWithin = 90 * time.Second
