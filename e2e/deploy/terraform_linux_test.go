package deploy_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

// TestTerraformDeploysAMesh runs the local module's own Terraform tests on one host. On another host, it
// deploys three regions, rotates a key, adds a node, replaces the leader and destroys the mesh. No user
// request may fail until the mesh is destroyed.
func TestTerraformDeploysAMesh(t *testing.T) {
	t.Parallel()
	t.Run("the module's own tests", func(t *testing.T) {
		t.Parallel()
		m := newModule(t, terraformHost(t))
		if out := m.terraform("test"); !strings.Contains(out, "3 passed, 0 failed") {
			t.Errorf("output of terraform test:\n%s\nwant \"3 passed, 0 failed\"", out)
		}
		m.checkNothingLeft()
	})
	t.Run("the life of a mesh", func(t *testing.T) {
		t.Parallel()
		newModule(t, terraformHost(t)).runLifecycle()
	})
}

// terraformHost returns a network namespace for one test, in which the local module's ports are free.
func terraformHost(t *testing.T) *hosts.Host {
	t.Helper()
	if _, err := exec.LookPath("terraform"); err != nil {
		harness.Lacks(t, "terraform")
	}

	network, err := hosts.New(hosts.Place{Name: "local", Address: netip.MustParseAddr("10.0.0.1")})
	if fault.Is(err, fault.Unavailable) {
		harness.Lacks(t, "root and /dev/net/tun, for hosts of their own: "+err.Error())
	} else if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(network.Close)
	return network.Host("local")
}

// module is a copy of deploy/terraform/modules/local, for one host.
type module struct {
	harness.CommandLine
	host *hosts.Host
	data string // the module's data_dir
}

func newModule(t *testing.T, host *hosts.Host) *module {
	t.Helper()
	m := &module{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir()), host: host,
		data: filepath.Join(t.TempDir(), "my mesh")}
	m.Start, m.Profile = host.Start, filepath.Join(m.data, "admin.json")
	m.Env = append(m.Env, "CHECKPOINT_DISABLE=1", "TF_IN_AUTOMATION=1", "TF_CLI_CONFIG_FILE=/dev/null",
		"TF_CLI_ARGS_apply=-auto-approve -input=false", "TF_CLI_ARGS_destroy=-auto-approve -input=false",
		"TF_VAR_binary="+harness.Binary(t), "TF_VAR_data_dir="+m.data)
	if err := os.CopyFS(m.Dir, os.DirFS("../deploy/terraform/modules/local")); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { killProcessesOn(t, host) })
	m.terraform("init")
	return m
}

// terraform runs a command of Terraform, which must succeed.
func (m *module) terraform(args ...string) string {
	m.T.Helper()
	out, err := m.tryTerraform(args...)
	if err != nil {
		m.T.Fatal(err)
	}
	return out
}

func (m *module) tryTerraform(args ...string) (string, error) {
	m.T.Helper()

	ctx, cancel := context.WithTimeout(context.WithoutCancel(m.T.Context()), 5*time.Minute)
	defer cancel()
	cmd, out := exec.CommandContext(ctx, "terraform", append(args, "-no-color")...), &harness.Output{}
	cmd.Env, cmd.Dir, cmd.Stdout, cmd.Stderr = m.Env, m.Dir, out, out

	m.T.Logf("%s: terraform %s", timestamp(), strings.Join(args, " "))
	err := m.Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		return "", fmt.Errorf("terraform %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return out.String(), nil
}

func (m *module) runLifecycle() {
	t := m.T
	authority, err := ca.Open(t.TempDir(), "example.com")
	if err != nil {
		t.Fatal(err)
	}
	cert, key, err := authority.WriteLeaf(t.TempDir(), "apps", "apps.example.com")
	if err != nil {
		t.Fatal(err)
	}

	m.Env = append(m.Env, fmt.Sprintf("TF_VAR_certificate={cert_file=%q, key_file=%q}", cert, key))
	m.terraform("apply")
	m.printLogsOnFailure("eu-west-1", "us-east-1", "ap-south-1")
	bootstrap := filepath.Join(m.data, "bootstrap.key")
	m.checkBootstrapKeyIsPrivate(bootstrap)

	m.startEchoApp()
	stopOrders := sendOrders(t, dev.Config{CA: authority.Pool(), Dial: m.dial, Timeout: 10 * time.Second})
	defer stopOrders()
	m.awaitLiveNodes(3)

	successor := filepath.Join(m.data, "successor.key")
	m.Run("rotate", "key", "bootstrap", "--grace=0s", "--key-out", successor)
	if err := os.Rename(successor, bootstrap); err != nil {
		t.Fatal(err)
	}
	m.Env = append(m.Env, `TF_VAR_nodes={
		eu-west-1  = {region = "eu-west", port = 28400}
		us-east-1  = {region = "us-east", port = 28410}
		ap-south-1 = {region = "ap-south", port = 28420}
		eu-west-2  = {region = "eu-west", port = 28430}}`)
	if out := m.terraform("apply"); !strings.Contains(out, "1 added, 0 changed, 0 destroyed") {
		t.Errorf("the apply that adds a node printed:\n%s\nwant \"1 added, 0 changed, 0 destroyed\"", out)
	}
	m.printLogsOnFailure("eu-west-2")

	before, leader := m.awaitLiveNodes(4)
	m.terraform("apply", fmt.Sprintf("-replace=terraform_data.node[%q]", leader))
	m.printLogsOnFailure(leader)
	if after, _ := m.awaitLiveNodes(4); after[leader] == before[leader] {
		t.Errorf("%s still has the node ID %s after it was replaced, want a new ID", leader, before[leader])
	}
	if out := m.terraform("plan"); !strings.Contains(out, "No changes") {
		t.Errorf("the plan after the apply has changes, want none:\n%s", out)
	}

	stopOrders()
	m.terraform("destroy")
	m.checkNothingLeft()
}

// printLogsOnFailure prints the logs of running nodes at the end of a failed test. It opens the files now,
// because the module deletes a node's log when it replaces or destroys the node.
func (m *module) printLogsOnFailure(nodes ...string) {
	m.T.Helper()
	opened := timestamp()

	for _, name := range nodes {
		file, err := os.Open(filepath.Join(m.data, name+".log"))
		if err != nil {
			m.T.Fatal(err)
		}

		m.T.Cleanup(func() {
			defer file.Close()
			if !m.T.Failed() {
				return
			}

			text, err := io.ReadAll(file)
			if err != nil {
				m.T.Error(err)
			}
			m.T.Logf("log of the node %s, opened at %s:\n%s", name, opened, text)
		})
	}
}

// timestamp returns the current time, for comparison with the nodes' logs.
func timestamp() string { return time.Now().Format("15:04:05.000Z07:00") }

// awaitLiveNodes waits until the given number of nodes are live and three of them vote. It returns the
// nodes' IDs by name, and the leader's name.
func (m *module) awaitLiveNodes(nodes int) (ids map[string]string, leader string) {
	m.T.Helper()
	ids = map[string]string{}
	harness.Eventually(m.T, harness.ReadyWithin, fmt.Sprintf("%d nodes are live", nodes), func() error {
		status, err := m.Status()
		if err != nil {
			return err
		}
		clear(ids)
		voters := 0
		for _, n := range status.Nodes {
			if n.Live && n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE {
				ids[n.Node.Name] = n.Node.Id
			}
			if n.Leader {
				leader = n.Node.Name
			}
			if n.Voter {
				voters++
			}
		}
		if len(ids) != nodes || voters != 3 {
			return fmt.Errorf("%v are, and %d nodes vote", ids, voters)
		}
		return nil
	})
	return ids, leader
}

// checkBootstrapKeyIsPrivate checks that the bootstrap key's file has mode 0600, and that the key appears
// in no file in Terraform's directory.
func (m *module) checkBootstrapKeyIsPrivate(file string) {
	m.T.Helper()
	key, err := os.ReadFile(file)
	if err != nil {
		m.T.Fatal(err)
	}
	if info, err := os.Stat(file); err != nil || info.Mode().Perm() != 0o600 {
		m.T.Errorf("stat %s = %v (error: %v), want a file with mode 0600", file, info, err)
	}

	secret := bytes.TrimSpace(key)
	if !bytes.HasPrefix(secret, []byte("iapk_")) {
		m.T.Fatalf("%s begins with %.8q, want a key with the prefix iapk_", file, secret)
	}

	err = filepath.WalkDir(m.Dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		written, err := os.ReadFile(path)
		if bytes.Contains(written, secret) {
			m.T.Errorf("the bootstrap key leaked into %s", path)
		}
		return err
	})
	if err != nil {
		m.T.Fatal(err)
	}
}

// startEchoApp starts an application that echoes request bodies, and creates a route for it. The
// application responds slowly, so that some requests are always in flight.
func (m *module) startEchoApp() {
	m.T.Helper()
	l, err := m.host.Listen(8080)
	if err != nil {
		m.T.Fatal(err)
	}
	s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		<-time.After(20 * time.Millisecond)
		_, _ = io.Copy(w, r.Body)
	})}
	go func() { _ = s.Serve(l) }()
	m.T.Cleanup(func() { _ = s.Close() })

	route := filepath.Join(m.Dir, "route.yaml")
	err = os.WriteFile(route, []byte("{kind: Route, name: app, hosts: [apps.example.com], "+
		"upstreams: [{url: 'http://127.0.0.1:8080'}], allow: [{anyone: true}]}"), 0o600)
	if err != nil {
		m.T.Fatal(err)
	}
	m.Run("apply", "--wait", "-f", route)
}

// dial connects to any node that accepts the connection, like a browser whose DNS lookup returned several
// addresses.
func (m *module) dial(ctx context.Context, network, _ string) (net.Conn, error) {
	var refused error
	for _, i := range rand.Perm(4) {
		c, err := m.host.Dial(ctx, network, fmt.Sprintf("127.0.0.1:%d", 28402+10*i))
		if err == nil {
			return c, nil
		}
		refused = errors.Join(refused, err)
	}
	return nil, refused
}

// checkNothingLeft checks that a destroyed mesh has left no files or processes. If no process remains, no
// port is in use either, and the host's namespace disappears with the test.
func (m *module) checkNothingLeft() {
	m.T.Helper()
	if left, err := os.ReadDir(filepath.Dir(m.data)); err != nil || len(left) > 0 {
		m.T.Errorf("files after destroy = %v (error: %v), want none", left, err)
	}
	if running := processesOn(m.T, m.host); len(running) > 0 {
		m.T.Errorf("processes after destroy = %v, want none", running)
	}
}

// processesOn returns the command lines of the processes in a host's network namespace, by process ID.
func processesOn(t testing.TB, host *hosts.Host) map[int]string {
	t.Helper()
	var want string
	if err := host.Do(func() (err error) {
		want, err = os.Readlink("/proc/thread-self/ns/net")
		return err
	}); err != nil {
		t.Fatal(err)
	}

	dirs, err := filepath.Glob("/proc/[0-9]*")
	if err != nil {
		t.Fatal(err)
	}

	processes := map[int]string{}
	for _, dir := range dirs {
		pid, _ := strconv.Atoi(filepath.Base(dir))
		if namespace, err := os.Readlink(dir + "/ns/net"); err == nil && namespace == want && pid != os.Getpid() {
			command, _ := os.ReadFile(dir + "/cmdline")
			processes[pid] = strings.ReplaceAll(string(command), "\x00", " ")
		}
	}
	return processes
}

// killProcessesOn keeps the nodes of a failed test from outliving it.
func killProcessesOn(t testing.TB, host *hosts.Host) {
	t.Helper()
	for pid := range processesOn(t, host) {
		_ = syscall.Kill(pid, syscall.SIGKILL) // the process may already have exited
	}
}

// sendOrders sends requests continuously until the returned function is called, and fails the test if any
// request fails. The requests use POST, because an HTTP client does not retry those by itself when a
// connection breaks.
func sendOrders(t testing.TB, c dev.Config) (stop func()) {
	var users sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	for name, how := range map[string]struct{ http1, reconnect bool }{
		"an open HTTP/2 connection":   {},
		"an open HTTP/1.1 connection": {http1: true},
		"new connections":             {reconnect: true},
	} {
		c.NoHTTP2 = how.http1
		client := dev.Client(c)
		users.Go(func() {
			defer client.CloseIdleConnections()
			n := 0
			for ; ctx.Err() == nil; n++ {
				answer, err := client.Post("https://apps.example.com/", "text/plain", strings.NewReader("an order"))
				if err != nil {
					t.Errorf("%s: over %s, request %d failed: %v", timestamp(), name, n, err)
					return
				}
				text, err := io.ReadAll(answer.Body)
				answer.Body.Close()
				if err != nil || string(text) != "an order" {
					t.Errorf("%s: over %s, request %d: got status %s, body %.200q, error %v; want the body echoed",
						timestamp(), name, n, answer.Status, text, err)
					return
				}
				if how.reconnect {
					client.CloseIdleConnections()
				}
			}
			t.Logf("over %s: %d requests succeeded", name, n)
		})
	}
	return func() {
		cancel()
		users.Wait()
	}
}
