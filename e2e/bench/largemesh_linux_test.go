package bench_test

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

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// largeMesh has three control nodes, an aggregator and three proxies, which are real processes, and any
// number of hollow (simulated) nodes. It must run under harness.InOwnNetwork, because all its addresses and
// ports are fixed.
type largeMesh struct {
	*harness.MixedMesh
	largeConfig
	proxies, controls []*harness.MixedNode
	aggregator        *harness.MixedNode
	ids               map[string]string // node IDs of the real nodes, by name
	cert, key         string            // paths of the TLS certificate and key

	pools    []*hollowPool
	poolOf   map[string]*hollowPool // the pool of each hollow node, by node name
	keyOf    map[string]string      // the name of each hollow node's provisioning key, by node name
	keyFiles map[string]string      // the file with each provisioning key's newest secret, by key name
	made     int                    // number of hollow nodes created so far

	visitors largeUsers
	began    time.Time
}

// largeConfig holds the settings that differ between the test and the benchmarks.
type largeConfig struct {
	size        int           // maximum number of hollow nodes
	quietPeriod time.Duration // time without a commit after which an event counts as finished
	patience    time.Duration // timeout of each wait
	profiles    string        // directory for CPU profiles; empty to write none

	// defaultTimeouts runs the measured commands with the CLI's default timeouts, so that they fail where a
	// user's would. The test shares its machine, and needs longer timeouts.
	defaultTimeouts bool
}

func startLargeMesh(t *testing.T, config largeConfig) *largeMesh {
	t.Helper()
	m := &largeMesh{MixedMesh: &harness.MixedMesh{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir())},
		largeConfig: config, poolOf: map[string]*hollowPool{}, ids: map[string]string{}, began: time.Now(),
		keyOf: map[string]string{}, keyFiles: map[string]string{}}
	m.Profile = filepath.Join(m.Dir, "profile.json")
	m.Env = slices.DeleteFunc(m.Env, func(v string) bool { return strings.HasPrefix(v, "GOGC=") })

	var err error
	if m.CA, err = ca.Open(filepath.Join(m.Dir, "ca")); err != nil {
		t.Fatal(err)
	}
	m.cert, m.key, err = m.CA.WriteLeaf(filepath.Join(m.Dir, "ca"), "all", harness.MixedAppHost, harness.MixedSignInHost, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}

	regions := []string{"eu", harness.FarRegion, "ap"}
	for _, region := range regions {
		m.proxies = append(m.proxies, m.configure("px-"+region, region, "proxy"))
	}
	for _, region := range regions {
		m.controls = append(m.controls, m.configure("ctl-"+region, region, "control"))
	}
	m.aggregator = m.configure("aggregator", "eu", "aggregator")

	m.ServeApplications(m.cert, m.key)
	m.Run("init", "--config", m.controls[0].Config, "--trust-domain", "mesh.test", "--bootstrap-key-file",
		m.bootstrapKey(), "--bootstrap-grants", "control,proxy,aggregator", "--profile-out", m.Profile)
	t.Cleanup(m.End)
	m.startReal(m.controls[0])
	m.controls[0].IsReady()
	for _, n := range m.Nodes {
		if n != m.controls[0] {
			m.startReal(n)
		}
	}

	m.Run("set", "secret", "provider", "--file", m.Write("secret", "of the provider"))
	m.IsHealthy()
	m.Run("apply", "-f", m.Write("mesh.yaml", m.Configuration()), "--wait")
	m.Run("renew", "admin") // the renewed profile lists all control nodes

	status, err := m.Status()
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range status.Nodes {
		m.ids[n.Node.Name] = n.Node.Id
	}

	for _, name := range []string{fleetKey, leakedKey} {
		m.Run("issue", "key", "--name", name, "--grant", "proxy", "--max-uses", "0", "--key-out", m.newKeyFile(name))
	}
	m.startPools()
	m.startUsers()
	return m
}

func (m *largeMesh) bootstrapKey() string { return filepath.Join(m.Dir, "bootstrap.key") }

// configure writes the node.yaml of another real node, which gets its own loopback address.
func (m *largeMesh) configure(name, region, role string) *harness.MixedNode {
	host := fmt.Sprintf("127.0.1.%d", len(m.Nodes)+1)
	n := &harness.MixedNode{Name: name, Region: region, Roles: role, Mesh: m.MixedMesh, Out: &harness.Output{},
		Data: filepath.Join(m.Dir, name),
		API:  host + ":7443", Gossip: host + ":7946", Proxy: host + ":8443", Ops: host + ":9090"}

	text := fmt.Sprintf("name: %s\nregion: %s\nroles: [%s]\ndata_dir: %s\naudit: {segment_bytes: 4194304}\n"+
		"control: {promote_after: 1s}\nstop_delay: 0s\nlisten:\n  mesh: '%s'\n  gossip: '%s'\n  ops: '%s'\n",
		name, region, role, n.Data, n.API, n.Gossip, n.Ops)
	if role == "proxy" {
		text += fmt.Sprintf("  proxy: '%s'\ntls: {certificates: [{cert_file: %s, key_file: %s}]}\n", n.Proxy, m.cert,
			m.key)
	}
	if name != "ctl-eu" {
		text += fmt.Sprintf("join: {addresses: ['127.0.1.4:7443', '127.0.1.5:7443'], key: {file: %s}}\n",
			m.bootstrapKey())
	}

	n.Config = m.Write(name+".yaml", text)
	m.Nodes = append(m.Nodes, n)
	return n
}

// profiled reports whether a node runs inside the test binary, which can write CPU profiles on request.
func (m *largeMesh) profiled(n *harness.MixedNode) bool {
	return m.profiles != "" && n.Roles != "proxy"
}

func (m *largeMesh) startReal(n *harness.MixedNode) {
	m.T.Helper()
	if !m.profiled(n) {
		n.Start(harness.Binary(m.T))
		return
	}
	env := m.Env
	m.Env = append(slices.Clone(env), childAddress+"="+n.Host()+childPort)
	n.Start(m.ownProgram())
	m.Env = env
}

func (m *largeMesh) ownProgram() string {
	m.T.Helper()
	program, err := os.Executable()
	if err != nil {
		m.T.Fatal(err)
	}
	return program
}

// administer runs an administrator's command that is being measured.
func (m *largeMesh) administer(args ...string) (string, error) {
	if m.defaultTimeouts {
		return m.TryWithDefaults(args...)
	}
	return m.Try(args...)
}

// say prints a progress line immediately, prefixed with the time since the start.
func (m *largeMesh) say(format string, args ...any) {
	fmt.Printf("%4.0f s  %s\n", time.Since(m.began).Seconds(), fmt.Sprintf(format, args...))
}

// await polls until missing returns nil, and prints its error every ten seconds.
func (m *largeMesh) await(what string, missing func() error) error {
	began, said := time.Now(), time.Now()
	for {
		err := missing()
		switch {
		case err == nil:
			return nil
		case time.Since(began) > m.patience || m.T.Context().Err() != nil:
			return fmt.Errorf("wait until %s: %w", what, err)
		case time.Since(said) > 10*time.Second:
			said = time.Now()
			m.say("  waiting until %s: %v", what, err)
		}
		<-time.After(harness.PollEvery + time.Duration(m.made)*50*time.Microsecond) // the cost of a poll grows with the number of nodes
	}
}

// largeUsers is one user at each real proxy, each sending two requests a second.
type largeUsers struct {
	signedIn []harness.Member
	near     atomic.Bool // if set, the users skip the application in the far region
	served   atomic.Int64

	mu       sync.Mutex
	failures []error // guarded by mu
}

func (m *largeMesh) startUsers() {
	u := &m.visitors
	ctx, cancel := context.WithCancel(m.T.Context())
	var running sync.WaitGroup
	m.T.Cleanup(func() {
		cancel()
		running.Wait()
	})

	for i, n := range m.proxies {
		user := m.proxies[(i+1)%len(m.proxies)].SignsIn() // sign in at another region
		u.signedIn = append(u.signedIn, user)
		client := dev.Client(m.ClientConfig(n.Dial))
		running.Go(func() {
			defer client.CloseIdleConnections()
			harness.Every(ctx, time.Second, func() {
				u.ask(user, client, "/")
				if !u.near.Load() {
					u.ask(user, client, "/far")
				}
			})
		})
	}
}

func (u *largeUsers) ask(user harness.Member, client *http.Client, path string) {
	_, err := user.Asks(client, http.MethodPost, path, http.StatusOK) // POST, because a client does not retry it
	if err == nil {
		u.served.Add(1)
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.failures = append(u.failures, fmt.Errorf("%s: %w", time.Now().Format(time.TimeOnly), err))
}

// count returns how many requests have been sent, and how many of them failed.
func (u *largeUsers) count() (sent, failed int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	return int(u.served.Load()) + len(u.failures), len(u.failures)
}

// failed returns the first five failures, or nil if there are none.
func (u *largeUsers) failed() error {
	u.mu.Lock()
	defer u.mu.Unlock()
	return errors.Join(u.failures[:min(len(u.failures), 5)]...)
}
