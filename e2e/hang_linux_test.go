package e2e_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	forever = 30 * time.Minute // strace accepts delays of up to about an hour
	// replacedWithin is how soon a leader whose disk hangs must be replaced.
	replacedWithin = 30 * time.Second
)

// delaySyncs uses strace to delay every fsync of a process until the returned function is called. If files
// are given, only their syncs are delayed. The product has no option for this, and no file system is
// modified.
func delaySyncs(t testing.TB, pid int, delay time.Duration, files ...string) (repair func()) {
	t.Helper()
	program, err := exec.LookPath("strace")
	if err != nil {
		harness.Lacks(t, "strace")
	}

	args := []string{"-f", "-qq", "-o", os.DevNull, "-p", strconv.Itoa(pid), "-e", "trace=fsync,fdatasync",
		"-e", fmt.Sprintf("inject=fsync,fdatasync:delay_enter=%dms", delay.Milliseconds())}
	for _, file := range files {
		args = append(args, "-P", file)
	}

	cmd, out := exec.Command(program, args...), &harness.Output{}
	cmd.Stderr, cmd.SysProcAttr = out, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	repair = sync.OnceFunc(func() {
		_ = cmd.Process.Kill() // the kernel then detaches from the traced process
		_ = cmd.Wait()
	})
	t.Cleanup(repair)

	harness.Eventually(t, harness.DoneWithin, "strace has attached", func() error {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
		for _, file := range threads {
			if text, _ := os.ReadFile(file); strings.Contains(string(text), "TracerPid:\t0\n") {
				if strings.Contains(out.String(), "Operation not permitted") {
					harness.Lacks(t, "the permission to trace a process")
				}
				return fmt.Errorf("not to %s: %s", file, out)
			}
		}
		return nil
	})
	return repair
}

// hangs blocks a node's fsync calls: all of them, or only those for the files in one folder of its data
// directory.
func (tr *traffic) hangs(long time.Duration, s *server, folder string) {
	w, t := tr.cluster, tr.cluster.T
	t.Helper()
	var files []string
	if folder != "" {
		files, _ = filepath.Glob(filepath.Join(s.data, folder, "*"))
	}

	controls, logged := w.controls(), len(s.out.String())
	replaced := len(controls) > 1 && w.leads() == s
	u := tr.signsIn(controls[0])
	defer delaySyncs(t, s.cmd.Process.Pid, forever, files...)()
	began := time.Now()

	if replaced {
		harness.Eventually(t, replacedWithin, "another node leads", func() error {
			status, err := w.QuickStatus()
			if err == nil && nameOf(status, status.Leader) == s.name {
				err = errors.New("it is still " + s.name)
			}
			return err
		})
		t.Logf("another node leads after %s", time.Since(began).Round(time.Second))
	}

	harness.Eventually(t, harness.DoneWithin, s.name+" logs that its disk hangs, and is not ready", func() error {
		if !strings.Contains(s.out.String()[logged:], "dir="+filepath.Join(s.data, folder)) {
			return errors.New("no line names the directory")
		}
		if s.readyz() == nil {
			return errors.New("it is ready")
		}
		return nil
	})
	harness.Eventually(t, harness.DoneWithin, "status names "+s.name+" and its disk", func() error {
		if replaced && strings.Contains(s.out.String()[logged:], "has stopped leading, and ends") {
			return nil // the node has exited, so it cannot report its disk
		}
		return w.WarnsOf(s.name, s.data)
	})

	if len(controls) > 1 || s != controls[0] { // If the only control node hangs, nothing can be committed.
		w.Run("revoke", "user", "dev/"+u.name, "--block")
		for proxy := range u.to {
			harness.Eventually(t, harness.DoneWithin, proxy.name+" does not serve a blocked user", func() error {
				if status, _ := tr.opens(t.Context(), u.to[proxy], "/always"); status == http.StatusOK {
					return errors.New("it does")
				}
				return nil
			})
		}
	}

	lasts(long - time.Since(began))
	if !replaced && !s.runs() {
		t.Errorf("%s has exited, want it to keep running so that it can report why requests fail", s.name)
	}
}

// slowsDisk makes each fsync of a node take seconds, as on an overloaded machine. The node must keep
// running.
func (tr *traffic) slowsDisk(long time.Duration, s *server) {
	t := tr.cluster.T
	t.Helper()
	defer delaySyncs(t, s.cmd.Process.Pid, 7*time.Second)()
	lasts(long)
	if !s.runs() {
		t.Errorf("%s exited because of a slow disk, want it to keep running", s.name)
	}
}

// stopsWhileHanging sends SIGTERM to a node whose disk hangs. The node must exit before a supervisor would
// kill it.
func (tr *traffic) stopsWhileHanging(s *server) {
	t := tr.cluster.T
	t.Helper()
	repair := delaySyncs(t, s.cmd.Process.Pid, forever)
	defer repair()

	logged := len(s.out.String())
	lasts(5 * time.Second) // long enough for writes to be blocked
	_ = s.cmd.Process.Signal(syscall.SIGTERM)
	// Wait for the node's final log line rather than its exit: like a real hung disk, strace may keep the
	// process alive.
	harness.Eventually(t, 20*time.Second, s.name+" ends", func() error {
		if !strings.Contains(s.out.String()[logged:], "iapmesh run: interrupted") {
			return errors.New("it still waits")
		}
		return nil
	})

	repair()
	<-s.ended
	s.starts()
}

func nameOf(s *iapmeshv1.Status, id string) string {
	for _, n := range s.Nodes {
		if n.Node.Id == id {
			return n.Node.Name
		}
	}
	return ""
}

// replacesLeaderWhoseDiskHangs stalls the leader's disk in a mesh that uses etcd. The leader must be
// replaced even though commits do not need its disk.
func replacesLeaderWhoseDiskHangs(t *testing.T, m *harness.DevMesh) {
	t.Helper()
	old := m.Leader(t)
	repair := delaySyncs(t, old.PID, forever)
	harness.Eventually(t, harness.DoneWithin, "another node leads, and names the disk of "+old.Name, func() error {
		status, err := m.QuickStatus()
		if err == nil && nameOf(status, status.Leader) == old.Name+"-1" {
			err = errors.New("it still leads")
		}
		return errors.Join(err, m.WarnsOf(old.Name+"-1", "is stalled"))
	})

	repair()
	harness.Eventually(t, harness.DoneWithin, old.Name+" is back", func() error {
		status, err := m.Status()
		for _, n := range status.Nodes {
			if !n.Live || n.Report.GetProblem() != "" {
				return fmt.Errorf("%s: live %v, %s", n.Node.Name, n.Live, n.Report.GetProblem())
			}
		}
		return err
	})
}
