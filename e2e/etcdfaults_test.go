package e2e_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestMeshSurvivesEtcdFaults runs a mesh on three real etcd members. It cuts one member off from its peers,
// deletes the mesh's prefix, and restores etcd's own backup.
func TestMeshSurvivesEtcdFaults(t *testing.T) {
	etcd := startEtcdCluster(t)
	m := harness.StartMesh(t)
	etcd.adopt(m)

	proxy := harness.JoinFourthNode(t, m)
	places := []harness.Region{m.In("eu-west"), proxy}
	ana, bob := m.Person("ana"), m.Person("bob")
	ana.SignsIn(m.In("eu-west"), m.Hosts.Echo)
	bob.SignsIn(m.In("eu-west"), m.Hosts.Echo)
	onlyAnaIsServed := func() {
		t.Helper()
		for _, place := range places {
			ana.IsServed(place)
			bob.Asks(place, m.Hosts.Echo, "/hello", http.StatusUnauthorized)
		}
	}
	says := func(want string, args ...string) (out string) {
		t.Helper()
		harness.Eventually(t, harness.DoneWithin, want, func() error {
			stdout, err := m.Try(args...) // status fails without a leader
			out = fmt.Sprintln(stdout, err)
			return harness.Contains(out, want)
		})
		return out
	}

	// The client uses all members in turn, so some requests of these changes go to the member without quorum.
	etcd.ctl(1, "snapshot", "save", "backup.db")
	etcd.setCut(etcd.members[0].peerURL)
	says("etcdserver: no leader", "status")
	says("2 of 3 members of etcd answer", "status")
	for i := range 6 {
		m.Run("revoke", "user", fmt.Sprint("dev/leaver-", i), "--block")
	}
	m.Run("revoke", "user", "dev/"+bob.Subject, "--block", "--wait")
	etcd.setCut("")
	onlyAnaIsServed()

	etcd.ctl(1, "del", "--prefix", "/iapmesh/")
	says("etcd has no mesh", "status", "--timeout", "2s")
	if out := says("runbooks/etcd.md", "status", "--timeout", "2s"); strings.Contains(out, "lost-quorum.md") {
		t.Errorf("status recommends lost-quorum.md, which is for Raft; want only the etcd runbook:\n%s", out)
	}
	onlyAnaIsServed()

	etcd.restore("backup.db")
	harness.Eventually(t, harness.DoneWithin, "the block is recovered", func() error {
		onlyAnaIsServed()
		out, err := m.Try("get", "lost-changes", "--timeout", "1s")
		return errors.Join(err, harness.Contains(out, bob.Subject))
	})
	if out := m.Run("get", "lost-changes"); strings.Contains(out, "not in force") {
		t.Errorf("get lost-changes lists a revocation as not in force, want all of them recovered:\n%s", out)
	}

	m.Run("revoke", "user", "dev/last", "--wait") // afterwards, every node follows the restored etcd
	onlyAnaIsServed()
}

// etcdCluster is three etcd members on loopback. Their peer traffic passes through relays, which can block
// it.
type etcdCluster struct {
	t       *testing.T
	dir     string
	members []*etcdMember

	mu       sync.Mutex
	cut      string          // the peer URL of the member that is cut off
	requests context.Context // canceled when cut changes
	abort    context.CancelFunc
}

type etcdMember struct {
	name, clientURL, peerURL, listenURL string
	kill                                func()
}

func startEtcdCluster(t *testing.T) *etcdCluster {
	for _, program := range []string{"etcd", "etcdctl"} {
		if _, err := exec.LookPath(program); err != nil {
			harness.Lacks(t, program+" (Debian's packages etcd-server and etcd-client)")
		}
	}

	c := &etcdCluster{t: t, dir: t.TempDir()}
	c.requests, c.abort = context.WithCancel(t.Context())
	for i := range 3 {
		member := &etcdMember{name: fmt.Sprint("etcd-", i),
			clientURL: "http://" + harness.FreeAddress(t), listenURL: "http://" + harness.FreeAddress(t)}
		relay := httptest.NewUnstartedServer(c.relay(member))
		member.peerURL = "http://" + relay.Listener.Addr().String()
		relay.Start()
		t.Cleanup(relay.Close)
		c.members = append(c.members, member)
	}

	c.start()
	return c
}

// relay forwards peer requests to a member, unless the sender or the receiver is cut off.
func (c *etcdCluster) relay(to *etcdMember) http.Handler {
	proxy := httputil.NewSingleHostReverseProxy(must.Get(url.Parse(to.listenURL)))
	proxy.FlushInterval, proxy.ErrorLog = -1, log.New(&harness.Output{}, "", 0)

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c.mu.Lock()
		cut, requests := c.cut, c.requests
		c.mu.Unlock()
		if cut != "" && (cut == to.peerURL || cut == r.Header.Get("X-PeerURLs")) {
			panic(http.ErrAbortHandler)
		}

		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer context.AfterFunc(requests, cancel)()
		proxy.ServeHTTP(w, r.WithContext(ctx))
	})
}

func (c *etcdCluster) setCut(peerURL string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.abort()
	c.cut = peerURL
	c.requests, c.abort = context.WithCancel(c.t.Context())
}

// identity returns the flags that etcd and `etcdctl snapshot restore` share.
func (c *etcdCluster) identity(member *etcdMember) []string {
	var peers []string
	for _, m := range c.members {
		peers = append(peers, m.name+"="+m.peerURL)
	}
	return []string{"--name=" + member.name, "--data-dir=" + filepath.Join(c.dir, member.name),
		"--initial-cluster=" + strings.Join(peers, ","), "--initial-advertise-peer-urls=" + member.peerURL}
}

func (c *etcdCluster) start() {
	for _, member := range c.members {
		out := &harness.Output{}
		cmd := exec.Command("etcd", append(c.identity(member), "--listen-peer-urls="+member.listenURL,
			"--listen-client-urls="+member.clientURL, "--advertise-client-urls="+member.clientURL,
			"--pre-vote")...) // the default since 3.5: a returning member causes no election
		cmd.Stdout, cmd.Stderr = out, out
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		must.Do(c.t, cmd.Start())

		member.kill = sync.OnceFunc(func() {
			_ = cmd.Process.Kill()
			_ = cmd.Wait() // the error only reports the kill signal
			if c.t.Failed() {
				c.t.Logf("last output of %s:\n%s", member.name, harness.Tail(out.String(), 20))
			}
		})
		c.t.Cleanup(member.kill)
	}
}

// ctl runs etcdctl against a member until it succeeds.
func (c *etcdCluster) ctl(member int, args ...string) {
	c.t.Helper()
	harness.Eventually(c.t, harness.DoneWithin, "etcdctl "+args[0], func() error {
		cmd := exec.CommandContext(c.t.Context(), "etcdctl",
			append([]string{"--endpoints=" + c.members[member].clientURL}, args...)...)
		cmd.Dir, cmd.Env = c.dir, []string{"ETCDCTL_API=3"}
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
}

func (c *etcdCluster) restore(backup string) {
	for i, member := range c.members {
		member.kill()
		must.Do(c.t, os.RemoveAll(filepath.Join(c.dir, member.name)))
		c.ctl(i, append([]string{"snapshot", "restore", backup}, c.identity(member)...)...)
	}
	c.start()
}

// adopt moves a mesh from Raft to this cluster.
func (c *etcdCluster) adopt(m *harness.DevMesh) {
	var endpoints []string
	for i, member := range c.members {
		c.ctl(i, "endpoint", "health")
		endpoints = append(endpoints, member.clientURL)
	}

	var file string
	for _, r := range m.Regions {
		file = filepath.Join(m.Dir, r.Name, "node.yaml")
		text := fmt.Appendf(must.Get(os.ReadFile(file)), "\nstore: {engine: etcd, endpoints: [%q, %q, %q]}\n",
			endpoints[0], endpoints[1], endpoints[2])
		must.Do(c.t, os.WriteFile(file, text, 0o600))
	}

	m.Run("migrate", "store", "--config", file)
	m.Stop()
	m.Start()
}
