package e2e_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/ca"
)

// largeMesh has three control nodes, an aggregator and three proxies, which are real processes, and any number
// of hollow nodes. It needs inOwnNetwork: all its addresses and ports are fixed.
type largeMesh struct {
	*mixedMesh
	largeConfig
	proxies, controls []*mixedNode
	aggregator        *mixedNode
	ids               map[string]string // of the real nodes, by name
	cert, key         string            // files

	pools      []*hollowPool
	poolOf     map[string]*hollowPool // by the name of a hollow node
	regionKeys []string               // the provisioning keys of the regions of hollow nodes
	made       int                    // hollow nodes so far

	visitors largeUsers
	began    time.Time
}

// largeConfig is how a test and a benchmark differ.
type largeConfig struct {
	size     int           // hollow ones, at most
	calm     time.Duration // without a commit, after which an event counts as over
	patience time.Duration // of each wait
	profiles string        // a directory; empty: none are written
}

func startLargeMesh(t *testing.T, config largeConfig) *largeMesh {
	t.Helper()
	m := &largeMesh{mixedMesh: &mixedMesh{commandLine: newCommandLine(t, t.TempDir(), t.TempDir())},
		largeConfig: config, poolOf: map[string]*hollowPool{}, ids: map[string]string{}, began: time.Now()}
	m.profile = filepath.Join(m.dir, "profile.json")
	m.env = slices.DeleteFunc(m.env, func(v string) bool { return strings.HasPrefix(v, "GOGC=") })
	var err error
	if m.ca, err = ca.Open(filepath.Join(m.dir, "ca")); err != nil {
		t.Fatal(err)
	}
	m.cert, m.key, err = m.ca.WriteLeaf(filepath.Join(m.dir, "ca"), "all", mixedAppHost, mixedSignInHost, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	regions := []string{"eu", farRegion, "ap"}
	for _, region := range regions {
		m.proxies = append(m.proxies, m.configure("px-"+region, region, "proxy"))
	}
	for _, region := range regions {
		m.controls = append(m.controls, m.configure("ctl-"+region, region, "control"))
	}
	m.aggregator = m.configure("aggregator", "eu", "aggregator")
	m.serveApplications(m.cert, m.key)
	m.run("init", "--config", m.controls[0].config, "--trust-domain", "mesh.test", "--bootstrap-key-file",
		m.bootstrapKey(), "--bootstrap-grants", "control,proxy,aggregator", "--profile-out", m.profile)
	t.Cleanup(m.end)
	m.startReal(m.controls[0])
	m.controls[0].isReady()
	for _, n := range m.nodes {
		if n != m.controls[0] {
			m.startReal(n)
		}
	}
	m.run("secret", "set", "provider", "--file", m.write("secret", "of the provider"))
	m.isHealthy()
	m.run("apply", "-f", m.write("mesh.yaml", m.configuration()), "--wait")
	m.run("admin", "renew") // from now on the profile names all control nodes
	status, err := m.status()
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range status.Nodes {
		m.ids[n.Node.Name] = n.Node.Id
	}
	m.startPools()
	m.startUsers()
	return m
}

func (m *largeMesh) bootstrapKey() string { return filepath.Join(m.dir, "bootstrap.key") }

// configure writes the node.yaml of another real node, which gets an address of its own.
func (m *largeMesh) configure(name, region, role string) *mixedNode {
	host := fmt.Sprintf("127.0.1.%d", len(m.nodes)+1)
	n := &mixedNode{name: name, region: region, roles: role, mesh: m.mixedMesh, out: &output{},
		data: filepath.Join(m.dir, name),
		api:  host + ":7443", gossip: host + ":7946", proxy: host + ":8443", ops: host + ":9090"}
	text := fmt.Sprintf("name: %s\nregion: %s\nroles: [%s]\ndata_dir: %s\naudit: {segment_bytes: 4194304}\n"+
		"control: {promote_after: 1s}\nstop_delay: 0s\nlisten:\n  mesh: '%s'\n  gossip: '%s'\n  ops: '%s'\n",
		name, region, role, n.data, n.api, n.gossip, n.ops)
	if role == "proxy" {
		text += fmt.Sprintf("  proxy: '%s'\ntls: {certificates: [{cert_file: %s, key_file: %s}]}\n", n.proxy, m.cert,
			m.key)
	}
	if name != "ctl-eu" {
		text += fmt.Sprintf("join: {addresses: ['127.0.1.4:7443', '127.0.1.5:7443'], key: {file: %s}}\n",
			m.bootstrapKey())
	}
	n.config = m.write(name+".yaml", text)
	m.nodes = append(m.nodes, n)
	return n
}

func (n *mixedNode) host() string {
	host, _, _ := strings.Cut(n.api, ":")
	return host
}

// profiled reports whether a node runs in the program of the tests, which has a profiler.
func (m *largeMesh) profiled(n *mixedNode) bool { return m.profiles != "" && n.roles != "proxy" }

func (m *largeMesh) startReal(n *mixedNode) {
	m.t.Helper()
	if !m.profiled(n) {
		n.start(binary(m.t))
		return
	}
	env := m.env
	m.env = append(slices.Clone(env), childAddress+"="+n.host()+childPort)
	n.start(m.ownProgram())
	m.env = env
}

func (m *largeMesh) ownProgram() string {
	m.t.Helper()
	program, err := os.Executable()
	if err != nil {
		m.t.Fatal(err)
	}
	return program
}

// say prints at once, with the time since the start.
func (m *largeMesh) say(format string, args ...any) {
	fmt.Printf("%4.0f s  %s\n", time.Since(m.began).Seconds(), fmt.Sprintf(format, args...))
}

// await polls until a condition holds, and says every ten seconds what is missing.
func (m *largeMesh) await(what string, missing func() error) error {
	began, said := time.Now(), time.Now()
	for {
		err := missing()
		switch {
		case err == nil:
			return nil
		case time.Since(began) > m.patience || m.t.Context().Err() != nil:
			return fmt.Errorf("wait until %s: %w", what, err)
		case time.Since(said) > 10*time.Second:
			said = time.Now()
			m.say("  waiting until %s: %v", what, err)
		}
		<-time.After(pollEvery + time.Duration(m.made)*50*time.Microsecond) // a poll takes time for each node
	}
}

// largeUsers are one user at each real proxy, who sends two requests a second.
type largeUsers struct {
	signedIn []member
	near     atomic.Bool // they do not use the application in farRegion
	served   atomic.Int64

	mu       sync.Mutex
	failures []error // guarded by mu
}

func (m *largeMesh) startUsers() {
	u := &m.visitors
	ctx, cancel := context.WithCancel(m.t.Context())
	var running sync.WaitGroup
	m.t.Cleanup(func() {
		cancel()
		running.Wait()
	})
	for i, n := range m.proxies {
		user := m.proxies[(i+1)%len(m.proxies)].signsIn() // in another region
		u.signedIn = append(u.signedIn, user)
		client := dev.Client(m.clientConfig(n.dial))
		running.Go(func() {
			defer client.CloseIdleConnections()
			every(ctx, time.Second, func() {
				u.ask(user, client, "/")
				if !u.near.Load() {
					u.ask(user, client, "/far")
				}
			})
		})
	}
}

func (u *largeUsers) ask(user member, client *http.Client, path string) {
	_, err := user.asks(client, http.MethodPost, path, http.StatusOK) // a client does not repeat a POST
	if err == nil {
		u.served.Add(1)
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.failures = append(u.failures, fmt.Errorf("%s: %w", time.Now().Format(time.TimeOnly), err))
}

// count is how many requests were sent and how many have failed so far.
func (u *largeUsers) count() (sent, failed int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	return int(u.served.Load()) + len(u.failures), len(u.failures)
}

// failed has the first failures.
func (u *largeUsers) failed() error {
	u.mu.Lock()
	defer u.mu.Unlock()
	return errors.Join(u.failures[:min(len(u.failures), 5)]...)
}
