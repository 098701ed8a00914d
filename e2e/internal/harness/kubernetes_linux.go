package harness

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/dev/ca"
)

// Settings of the machine that runs Kubernetes.
const (
	KubeAddress = "10.0.0.5" // the machine's IP address; must match testdata/kubernetes
	kubeWithin  = 10 * time.Minute
)

// KubeCluster is a real single-machine Kubernetes cluster, run from the binaries that `make kubernetes`
// installs. The machine has its own network, mount, PID and cgroup namespaces, and no route to the outside.
type KubeCluster struct {
	T        *testing.T
	Dir      string // working directory for commands, with a symlink to deploy/
	Programs string
	Env      []string
	PID      int // host PID of the machine's init process
	input    io.Writer
	replies  *bufio.Reader
}

// StartKubeAPI starts only the API server, which validates and stores objects but runs no pods.
func StartKubeAPI(t *testing.T) *KubeCluster {
	t.Helper()
	return StartKubeMachine(t, nil)
}

// StartKubernetes starts a cluster that can run pods. It provides the release image as
// registry.example.com/iapmesh:1.2.3, and ten persistent volumes.
func StartKubernetes(t *testing.T) *KubeCluster {
	t.Helper()
	NeedsReleaseTools(t, "nft")
	images, err := filepath.Glob(filepath.Join(os.Getenv("IAPMESH_RELEASE"), "*.oci.tar"))
	if err != nil || len(images) != 1 {
		t.Fatalf("OCI archives in the release = %q (error: %v), want exactly one", images, err)
	}

	k := StartKubeMachine(t, NewKubeCgroups(t))
	k.callMachine("services")
	k.Await("the machine is ready", "kubectl wait --for=condition=Ready node/node && kubectl get serviceaccount default")
	k.Does("sh images.sh " + images[0])

	var disks strings.Builder
	for i := range 10 {
		fmt.Fprintf(&disks, `---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk%[1]d}, spec: {capacity: {storage: 100Gi},
 accessModes: [ReadWriteOnce], local: {path: %[2]s/disk%[1]d}, nodeAffinity: {required: {nodeSelectorTerms: [
  {matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}
`, i, k.Dir)
	}
	k.Write("disks.yaml", disks.String())
	k.Does("mkdir disk{0..9} && kubectl create -f disks.yaml")
	return k
}

// NewKubeCgroups creates a child of the test's cgroup in each hierarchy, and returns the directories by
// hierarchy.
func NewKubeCgroups(t *testing.T) map[string]string {
	t.Helper()
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil || !bytes.Contains(own, []byte(":memory:")) {
		if os.Getenv("GITHUB_ACTIONS") == "true" {
			t.Skip("pods need cgroup v1, which GitHub's runners lack")
		}
		Lacks(t, "cgroup v1")
	}

	name, dirs := "iapmesh-e2e-"+rand.Text(), map[string]string{}
	for line := range strings.Lines(string(own)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3)
		hierarchy := fields[1]
		if hierarchy == "" {
			continue
		}

		dir := filepath.Join("/sys/fs/cgroup", strings.TrimPrefix(hierarchy, "name="), fields[2], name)
		if err := os.Mkdir(dir, 0o755); err != nil {
			Lacks(t, "the right to make cgroups: "+err.Error())
		}
		t.Cleanup(func() {
			Eventually(t, time.Minute, dir+" is removed",
				func() error { return removeCgroup(dir) })
		})
		dirs[hierarchy] = dir

		// Raise the CPU share, or pods that compete with other tests would be too starved to elect a leader.
		if slices.Contains(strings.Split(hierarchy, ","), "cpu") {
			WriteFile(t, dir+"/cpu.shares", "4096")
		}
		if hierarchy == "cpuset" { // a new cpuset has no CPUs
			if err := Exec("sh", "-ec", `cd "$0"; cat ../cpuset.cpus >cpuset.cpus; cat ../cpuset.mems >cpuset.mems
				echo 1 >cgroup.clone_children`, dir); err != nil {
				t.Fatal(err)
			}
		}
	}
	return dirs
}

func removeCgroup(dir string) error {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if e.IsDir() {
			err = errors.Join(err, removeCgroup(filepath.Join(dir, e.Name())))
		}
	}
	return errors.Join(err, os.Remove(dir))
}

// StartKubeMachine starts the API server. If cgroups is not nil, it also starts the components that run pods.
func StartKubeMachine(t *testing.T, cgroups map[string]string) *KubeCluster {
	t.Helper()
	k := &KubeCluster{T: t, Dir: t.TempDir(), Programs: os.Getenv("IAPMESH_KUBERNETES")}
	for _, name := range []string{filepath.Join(k.Programs, "bin/kube-apiserver"), "etcd", "ip"} {
		if _, err := exec.LookPath(name); err != nil {
			Lacks(t, name+" (make kubernetes, and Debian's etcd-server and iproute2)")
		}
	}
	k.Env = []string{"HOME=" + k.Dir, "KUBECONFIG=" + k.Dir + "/kubeconfig", "CHECKPOINT_DISABLE=1",
		fmt.Sprintf("PATH=%[1]s/bin:%[2]s/bin:%[2]s/debian/usr/bin:%[2]s/debian/usr/sbin:%[3]s:%[2]s/debian/bin",
			k.Dir, k.Programs, os.Getenv("PATH"))}
	k.writeFiles()

	// A cgroup namespace is rooted at the process's current cgroup, so the process waits until it has been
	// moved.
	first, log := exec.Command("sh", "-c", "read -r _ && exec unshare --cgroup sh machine.sh"), &Output{}
	first.Dir, first.Env, first.Stderr = k.Dir, k.Env, log
	first.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:   unix.CLONE_NEWNET | unix.CLONE_NEWPID | unix.CLONE_NEWUTS | unix.CLONE_NEWIPC,
		Unshareflags: unix.CLONE_NEWNS, // Go then makes all mounts private
	}

	input, err1 := first.StdinPipe()
	replies, err2 := first.StdoutPipe()
	if err := errors.Join(err1, err2, first.Start()); err != nil {
		Lacks(t, "the right to make namespaces: "+err.Error())
	}
	k.PID, k.input, k.replies = first.Process.Pid, input, bufio.NewReader(replies)

	t.Cleanup(func() {
		if t.Failed() {
			state, _ := k.Try(`exec 2>&1; set +e; tail -n 5 log/*.log; k='kubectl --request-timeout=20s'; $k get pods,pvc
				$k get events | tail -n 30; tail -n 15 log/pods/*/*/*.log; true`)
			t.Logf("log and state of the Kubernetes machine:\n%s\n%s", log, state)
		}
		_ = first.Process.Kill()
		_ = first.Wait()
	})

	pods := "pods"
	for hierarchy, dir := range cgroups {
		pods += " " + hierarchy
		if err := os.WriteFile(dir+"/cgroup.procs", []byte(strconv.Itoa(k.PID)), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	k.callMachine("begin\napi_server")
	k.Await("the API server is ready", "kubectl get --raw /readyz")
	if cgroups != nil {
		k.callMachine(pods)
	}
	return k
}

func (k *KubeCluster) writeFiles() {
	k.T.Helper()
	authority, err := ca.Open(k.T.TempDir(), "10.0.0.0/8", "svc")
	if err != nil {
		k.T.Fatal(err)
	}
	k.Write("ca.crt", string(authority.CertPEM()))

	_, _, err1 := authority.WriteLeaf(k.Dir, "node", KubeAddress, "10.96.0.1", "kubernetes.default.svc")
	deploy, err2 := filepath.Abs("../deploy")
	files, err3 := fs.Glob(os.DirFS("testdata/kubernetes"), "*")
	if err := errors.Join(err1, err2, err3, os.Symlink(deploy, k.Dir+"/deploy"), os.Mkdir(k.Dir+"/bin",
		0o755),
		os.Symlink(Binary(k.T), k.Dir+"/bin/iapmesh")); err != nil {
		k.T.Fatal(err)
	}

	variables := strings.NewReplacer("$DIR", k.Dir, "$PROGRAMS", k.Programs, "$TOKEN", rand.Text())
	for _, name := range files {
		text, err := os.ReadFile(filepath.Join("testdata/kubernetes", name))
		if err != nil {
			k.T.Fatal(err)
		}
		k.Write(name, variables.Replace(string(text)))
	}
}

// NewNamespace returns a handle to the cluster for a subtest, with its own directory and namespace. The
// namespace admits only pods that meet the "restricted" Pod Security Standard, and has the service accounts
// default and iapmesh.
func (k *KubeCluster) NewNamespace(t *testing.T) *KubeCluster {
	t.Helper()
	sub, name := *k, "test-"+strings.ToLower(rand.Text())
	sub.T, sub.Dir = t, t.TempDir()
	sub.Env = slices.Concat(k.Env, []string{"KUBECONFIG=" + sub.Dir + "/kubeconfig"})
	sub.Write("namespace.yaml", fmt.Sprintf(`---
{apiVersion: v1, kind: Namespace, metadata: {name: %s, labels: {pod-security.kubernetes.io/enforce: restricted}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: default}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: iapmesh}}`, name))
	sub.Does(fmt.Sprintf(`cp -P %[1]s/{deploy,ca.crt,pods.sh} .; sed 's/namespace: default/namespace: %[2]s/' %[1]s/kubeconfig >kubeconfig
		kubectl create --validate=false -f namespace.yaml`, k.Dir, name))
	return &sub
}

// callMachine makes the machine's init process call a function from machine.sh, and waits for its reply.
func (k *KubeCluster) callMachine(line string) {
	k.T.Helper()
	_, err := fmt.Fprintln(k.input, line)
	if err == nil {
		_, err = k.replies.ReadString('\n')
	}
	if err != nil {
		k.T.Fatalf("machine.sh: %s: %v", line, err)
	}
}

// Write writes a file into the directory where commands run.
func (k *KubeCluster) Write(name, text string) {
	k.T.Helper()
	path := filepath.Join(k.Dir, name)
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text),
		0o600)); err != nil {
		k.T.Fatal(err)
	}
}

// Try runs a script on the machine, as the cluster's administrator, and returns its standard output.
func (k *KubeCluster) Try(script string) (string, error) {
	cmd := exec.Command("nsenter", slices.Concat([]string{"-t", strconv.Itoa(k.PID), "-n", "-m", "-p", "-u",
		"env", "-i", "-C", k.Dir}, k.Env, []string{"bash", "-eo", "pipefail", "-c", script})...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", script, err, out, &stderr)
	}
	return strings.TrimSpace(string(out)), err
}

// Does runs a script on the machine and returns its output. The script must succeed.
func (k *KubeCluster) Does(script string) string {
	k.T.Helper()
	out, err := k.Try(script)
	if err != nil {
		k.T.Fatal(err)
	}
	return out
}

// Refuses runs a script, and fails the test unless the script fails and its output contains the string why.
func (k *KubeCluster) Refuses(script, why string) {
	k.T.Helper()
	if out, err := k.Try("exec 2>&1; " + script); err == nil || !strings.Contains(out, why) {
		k.T.Errorf("script %q: want a failure that contains %q; got success = %v and output: %s",
			script, why, err == nil, out)
	}
}

// Await reruns a script until it succeeds. It polls only once a second, because kubectl uses a lot of CPU
// time.
func (k *KubeCluster) Await(what, script string) {
	k.T.Helper()
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	Eventually(k.T, kubeWithin/2, what, func() error {
		<-ticker.C
		if names, err := os.ReadFile(k.Dir + "/ended"); err == nil {
			k.T.Fatalf("Kubernetes components exited unexpectedly: %s", names)
		}
		_, err := k.Try(script)
		return err
	})
}

// InNetwork calls f in the machine's network namespace. Sockets that f opens stay in that namespace.
func (k *KubeCluster) InNetwork(f func() error) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread()
		home := fmt.Sprintf("/proc/self/task/%d/ns/net", unix.Gettid())
		own, err := os.Open(home)
		if err != nil {
			done <- err
			return
		}
		defer own.Close()

		network, err := os.Open(fmt.Sprintf("/proc/%d/ns/net", k.PID))
		if err == nil {
			err = errors.Join(unix.Setns(int(network.Fd()), unix.CLONE_NEWNET), network.Close())
		}
		if err == nil {
			err = f()
		}

		// Keep the thread alive: if it exited, Pdeathsig would kill the processes that it started for other
		// tests.
		if unix.Setns(int(own.Fd()), unix.CLONE_NEWNET) == nil {
			runtime.UnlockOSThread()
		}
		done <- err
	}()
	return <-done
}

// DialService returns a function that connects to a port of a Service, whatever address it is given.
func (k *KubeCluster) DialService(name, port string) func(context.Context, string, string) (net.Conn, error) {
	k.T.Helper()
	address := k.Does("kubectl get service "+name+" -o jsonpath={.spec.clusterIP}") + ":" + port
	return func(ctx context.Context, network, _ string) (net.Conn, error) { return k.Dial(ctx, network, address) }
}

// Dial connects from the machine to an IP address and port.
func (k *KubeCluster) Dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = k.InNetwork(func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// MakesToken stands in for the controller manager. It creates the default service account and fills in the
// gateway's token secret.
func (k *KubeCluster) MakesToken() {
	k.Does(`kubectl create serviceaccount default
		kubectl -n kube-system patch secret iapmesh-gateway \
			-p "{\"stringData\": {\"token\": \"$(kubectl -n kube-system create token iapmesh-gateway)\"}}"`)
}
