package harness

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Output collects what a process prints.
type Output struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (o *Output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.Write(p)
}

func (o *Output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}

// Exec runs a command on the local machine. If the command fails, the error includes its output.
func Exec(name string, args ...string) error {
	out, err := exec.Command(name, args...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, out)
	}
	return nil
}

// StartProcess runs a command in the dev mesh's directory and environment until the test ends.
func StartProcess(t testing.TB, m *DevMesh, name string, args ...string) *exec.Cmd {
	t.Helper()
	out := &Output{}
	cmd := exec.Command(name, args...)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = m.Dir, m.Env, out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	t.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM) // the process may have already exited
		select {
		case err := <-exited:
			// HAProxy and Vite exit with these statuses on SIGTERM.
			if err != nil && err.Error() != "signal: terminated" && err.Error() != "exit status 143" {
				t.Errorf("%s %s exited with an error: %v", name, strings.Join(args, " "), err)
			}
		case <-time.After(EndWithin):
			t.Errorf("%s %s did not exit after SIGTERM", name, strings.Join(args, " "))
			_ = cmd.Process.Kill()
			<-exited
		}

		Healthy(t, out.String())
		if t.Failed() {
			t.Logf("last lines of the output of %s:\n%s", name, Tail(out.String(), 40))
		}
	})
	return cmd
}

// ProcessStatus returns the value, in kB, of a field in /proc/PID/status.
func ProcessStatus(b testing.TB, pid int, field string) float64 {
	b.Helper()
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		b.Fatal(err)
	}

	for line := range strings.Lines(string(text)) {
		if value, ok := strings.CutPrefix(line, field+":"); ok {
			n, err := strconv.ParseFloat(strings.Fields(value)[0], 64)
			if err != nil {
				b.Fatal(err)
			}
			return n
		}
	}
	b.Fatalf("/proc/%d/status has no field %s", pid, field)
	return 0
}

// ProcessCPU returns the user and system CPU time that a process has used, with a resolution of 10 ms.
func ProcessCPU(b testing.TB, pid int) time.Duration {
	b.Helper()
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		b.Fatal(err)
	}

	_, rest, _ := strings.Cut(string(text), ") ") // the process name may contain spaces
	fields := strings.Fields(rest)
	var ticks int
	for _, f := range fields[11:13] { // utime, stime
		n, err := strconv.Atoi(f)
		if err != nil {
			b.Fatal(err)
		}
		ticks += n
	}
	return time.Duration(ticks) * 10 * time.Millisecond
}

// CPU returns the CPU time used by all threads of the node, with nanosecond resolution. See
// clock_getcpuclockid(3).
func (n *MixedNode) CPU() time.Duration {
	n.Mesh.T.Helper()
	const scheduler = 2 // CPUCLOCK_SCHED
	var used unix.Timespec
	if err := unix.ClockGettime(int32(^n.Cmd.Process.Pid<<3|scheduler), &used); err != nil {
		n.Mesh.T.Fatalf("read the CPU time of %s: %v", n.Name, err)
	}
	return time.Duration(used.Nano())
}

// Median returns the median of measurements.
func Median(of []float64) float64 { return slices.Sorted(slices.Values(of))[len(of)/2] }

// InOwnNetwork reruns the test in a child process with an empty network namespace. It returns true in the
// child and false in the parent.
func InOwnNetwork(t *testing.T) bool {
	t.Helper()
	return InOwnNetworkFor(t, 20*time.Minute, nil)
}

// InOwnNetworkFor is like InOwnNetwork with a custom time limit. If live is not nil, the child's output is
// streamed to it.
func InOwnNetworkFor(t *testing.T, limit time.Duration, live io.Writer) bool {
	t.Helper()
	return inNamespaces(t, limit, live, 0)
}

// InOwnNetworkAndMounts is like InOwnNetworkFor, but the child also gets a mount namespace.
func InOwnNetworkAndMounts(t *testing.T, limit time.Duration, live io.Writer) bool {
	t.Helper()
	return inNamespaces(t, limit, live, syscall.CLONE_NEWNS)
}

// inNamespaces is like InOwnNetworkFor, but also unshares the namespaces given by the CLONE flags in unshare.
func inNamespaces(t *testing.T, limit time.Duration, live io.Writer, unshare uintptr) bool {
	t.Helper()
	const variable = "IAPMESH_OWN_NETWORK"
	if os.Getenv(variable) == t.Name() {
		if err := Exec("ip", "link", "set", "lo", "up"); err != nil {
			t.Fatal(err)
		}
		return true
	}

	if _, err := exec.LookPath("nft"); err != nil || os.Getuid() != 0 {
		Lacks(t, "root and nftables")
	}
	if end, ok := t.Deadline(); ok { // the child must time out first, so that its goroutines are dumped
		limit = min(limit, time.Until(end)*9/10)
	}

	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.timeout="+limit.String(), "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), variable+"="+t.Name())
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Unshareflags: unshare, Pdeathsig: syscall.SIGKILL}
	out := &Output{}
	cmd.Stdout = out
	if live != nil {
		cmd.Stdout = io.MultiWriter(out, live)
	}
	cmd.Stderr = cmd.Stdout

	err := cmd.Run()
	if live == nil {
		t.Logf("output of the test in its own network namespace:\n%s", out)
	}
	if err != nil || !strings.Contains(out.String(), "--- PASS: "+t.Name()+" ") {
		t.Errorf("the test did not pass in its own network namespace (child process error: %v)", err)
	}
	return false
}
