//go:build linux

package harness

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// Hosts of a MixedMesh.
const (
	MixedAppHost      = "app.localhost"
	MixedSignInHost   = "auth.localhost"
	MixedConsoleHost  = "console.localhost"
	MixedDatabaseHost = "db.localhost"
)

// FarRegion is the only region that can reach the upstream of the /far route.
const FarRegion = "us"

// MixedMesh is a local mesh in which each node can run a different binary. It has the control nodes ctl-eu,
// ctl-us and ctl-ap, which are also proxies, and the proxy px-us. Its commands run the binary under test; use
// By to run another binary.
type MixedMesh struct {
	CommandLine
	Nodes     []*MixedNode
	CA        *ca.Authority
	cert, key string        // paths of the TLS certificate and key for all hosts
	Provider  string        // the identity provider's issuer URL
	Accounts  *idp.Provider // the identity provider
	App       string        // the echo application's URL
	Users     int           // number of users signed in so far
}

// MixedNode is a node of a MixedMesh, with its files, addresses and current process.
type MixedNode struct {
	Name, Region, Roles     string
	API, Gossip, Proxy, Ops string
	Config, Data            string // its node.yaml and its data directory

	Mesh    *MixedMesh
	Disk    *Disk // mounted at Data; nil unless created by StartMeshOnDisks
	Program string
	Cmd     *exec.Cmd
	Out     *Output       // combined output of all the node's processes
	ended   chan struct{} // closed when the process has exited

	Launch func(*exec.Cmd) error // if not nil, starts the process in another network namespace
}

// StartMixedMesh creates a mesh with the given binary and runs all nodes with it.
func StartMixedMesh(t *testing.T, program string) *MixedMesh {
	t.Helper()
	return startMixedMesh(t, program, func(*MixedNode) {})
}

// StartPreparedMesh is like StartMixedMesh, but uses the binary under test. Before creating the mesh, it
// calls prepare for each node, so that the test can edit the node's configuration file.
func StartPreparedMesh(t *testing.T, prepare func(*MixedNode)) *MixedMesh {
	t.Helper()
	return startMixedMesh(t, Binary(t), prepare)
}

// startMixedMesh calls prepare for each node, after writing its node.yaml and before creating the mesh.
func startMixedMesh(t *testing.T, program string, prepare func(*MixedNode)) *MixedMesh {
	t.Helper()
	m := &MixedMesh{CommandLine: NewCommandLine(t, t.TempDir(), t.TempDir())}
	m.Profile = filepath.Join(m.Dir, "profile.json")

	var err error
	if m.CA, err = ca.Open(filepath.Join(m.Dir, "ca")); err != nil {
		t.Fatal(err)
	}
	m.cert, m.key, err = m.CA.WriteLeaf(filepath.Join(m.Dir, "ca"), "all",
		MixedAppHost, MixedSignInHost, MixedConsoleHost, MixedDatabaseHost, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}

	m.Nodes = []*MixedNode{
		{Name: "ctl-eu", Region: "eu", Roles: "control, proxy, aggregator"},
		{Name: "ctl-us", Region: FarRegion, Roles: "control, proxy"},
		{Name: "ctl-ap", Region: "ap", Roles: "control, proxy"},
		{Name: "px-us", Region: FarRegion, Roles: "proxy"},
	}
	address := nodetest.Addresses(t) // these addresses stay reserved while a node is down
	first, bootstrapKey := m.Nodes[0], filepath.Join(m.Dir, "bootstrap.key")

	for _, n := range m.Nodes {
		m.Configure(n, address, bootstrapKey)
		prepare(n)
	}
	m.ServeApplications(m.cert, m.key)

	admin := m.By(program)
	admin.Run("init", "--config", first.Config, "--trust-domain", "mesh.test",
		"--bootstrap-key-file", bootstrapKey, "--profile-out", m.Profile)
	t.Cleanup(m.End)

	first.Start(program)
	first.IsReady()
	for _, n := range m.Nodes[1:] {
		n.Start(program)
	}

	admin.Run("set", "secret", "provider", "--file", m.Write("secret", "of the provider"))
	m.IsHealthy()

	admin.Run("apply", "-f", m.Write("mesh.yaml", m.Configuration()), "--wait")
	admin.Run("renew", "admin") // adds all control nodes to the profile
	return m
}

// Configure gives a node its addresses and writes its node.yaml. All nodes but the first join with keyFile.
func (m *MixedMesh) Configure(n *MixedNode, address func() string, keyFile string) {
	m.T.Helper()
	n.Mesh, n.Out, n.Data = m, &Output{}, filepath.Join(m.Dir, n.Name)
	n.API, n.Gossip, n.Proxy, n.Ops = address(), address(), address(), address()
	text := fmt.Sprintf(`name: %s
region: %s
roles: [%s]
data_dir: %s
listen: {mesh: '%s', gossip: '%s', proxy: '%s', ops: '%s'}
tls: {certificates: [{cert_file: %s, key_file: %s}]}
audit: {segment_bytes: 4194304}
control: {promote_after: 1s}
stop_delay: 300ms
`, n.Name, n.Region, n.Roles, n.Data, n.API, n.Gossip, n.Proxy, n.Ops, m.cert, m.key)
	if first := m.Nodes[0]; n != first {
		text += fmt.Sprintf("join: {addresses: ['%s'], key: {file: %s}}\n", first.API, keyFile)
	}
	n.Config = m.Write(n.Name+".yaml", text)
}

// Write writes a file in the administrator's working directory and returns its path.
func (m *MixedMesh) Write(name, text string) string {
	m.T.Helper()
	path := filepath.Join(m.Dir, name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		m.T.Fatal(err)
	}
	return path
}

// ServeApplications starts the identity provider and the echo application, which verifies assertions.
func (m *MixedMesh) ServeApplications(cert, key string) {
	m.T.Helper()
	listen := func() (net.Listener, *http.Server) {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			m.T.Fatal(err)
		}
		s := &http.Server{}
		m.T.Cleanup(func() { _ = s.Close() })
		return l, s
	}

	forProvider, provider := listen()
	forEcho, echo := listen()
	m.Provider, m.App = "https://"+forProvider.Addr().String(), "http://"+forEcho.Addr().String()

	var people []idp.User
	for i := range 200 {
		people = append(people, idp.User{Username: UserName(i) + "@example.com", Subject: UserName(i),
			Password: UserSecret, Groups: []string{"staff"}})
	}
	p, err := idp.New(idp.Config{Issuer: m.Provider, ClientID: "iapmesh", ClientSecret: "of the provider",
		Users: people, RedirectURIs: []string{"https://" + MixedSignInHost + "/.iapmesh/callback",
			"https://" + MixedConsoleHost + "/.iapmesh/callback"}})
	if err != nil {
		m.T.Fatal(err)
	}

	m.Accounts, provider.Handler = p, p.Handler()
	echo.Handler = app.NewEcho(app.Config{Issuer: "https://" + MixedSignInHost, Audience: MixedAppHost,
		JWKS:   []string{"https://" + MixedAppHost + "/.well-known/iapmesh/jwks.json"},
		Client: dev.Client(m.ClientConfig(m.Balanced(m.Nodes[0])))})
	go func() { _ = provider.ServeTLS(forProvider, cert, key) }()
	go func() { _ = echo.Serve(forEcho) }()
}

// Configuration returns the mesh's mesh.yaml.
func (m *MixedMesh) Configuration() string {
	return `kind: Settings
name: mesh
issuer: https://` + MixedSignInHost + `
sign_in_host: ` + MixedSignInHost + `
regions: [eu, us, ap]
jwks_max_age: 2s # a rotation waits for it; echo fetches keys at most once in a second
---
kind: IdentityProvider
name: dev
oidc:
  issuer: ` + m.Provider + `
  client_id: iapmesh
  client_secret: {secret: provider}
  scopes: [openid, email, profile, groups]
  groups_claim: groups
  ca: |
    ` + strings.ReplaceAll(strings.TrimSpace(string(m.CA.CertPEM())), "\n", "\n    ") + `
---
` + m.Route("app", "/", "") + "---\n" + m.Route("far", "/far", FarRegion)
}

// Route returns the YAML for a route to the echo application that allows all users. Callers can append more
// fields.
func (m *MixedMesh) Route(name, path, region string) string {
	return fmt.Sprintf(`kind: Route
name: %s
hosts: [%s]
path: %s
identity_providers: [dev]
allow: [{groups: [dev/staff]}]
upstreams: [{url: '%s', region: '%s'}]
`, name, MixedAppHost, path, m.App, region)
}

// Named returns the node with the given name.
func (m *MixedMesh) Named(name string) *MixedNode {
	return m.Nodes[slices.IndexFunc(m.Nodes, func(n *MixedNode) bool { return n.Name == name })]
}

// IsHealthy waits until every node is ready and up to date, and all control nodes are voters.
func (m *MixedMesh) IsHealthy() {
	m.T.Helper()
	for _, n := range m.Nodes {
		n.IsReady()
	}

	Eventually(m.T, DoneWithin, "the mesh is healthy", func() error {
		status, err := m.Status()
		if err != nil {
			return err
		}
		if len(status.Nodes) != len(m.Nodes) {
			return fmt.Errorf("%d nodes, want %d", len(status.Nodes), len(m.Nodes))
		}

		for _, n := range status.Nodes {
			mustVote := m.Named(n.Node.Name).IsControl() && status.GetEngine().GetName() != "etcd"
			if !n.Live || n.Behind > 0 || mustVote && !n.Voter {
				return fmt.Errorf("%s: live %v, votes %v, %d changes behind", n.Node.Name, n.Live, n.Voter, n.Behind)
			}
		}
		return nil
	})
}

// LedBy transfers leadership to n and calls f. If an election happens in the meantime, as it can on a busy
// machine, LedBy starts over.
func (m *MixedMesh) LedBy(n *MixedNode, f func()) {
	m.T.Helper()
	term := func() (uint64, error) {
		status, err := m.Status()
		if err != nil {
			return 0, err
		}
		for _, s := range status.Nodes {
			if s.Leader && s.Node.Name == n.Name {
				return status.Term, nil
			}
		}
		return 0, errors.New("another node leads")
	}

	Eventually(m.T, ReadyWithin, n.Name+" leads", func() error {
		if _, err := m.Try("transfer", "leader", n.Name); err != nil {
			return err
		}
		before, err := term()
		if err != nil {
			return err
		}

		f()
		after, err := term()
		if err == nil && after != before {
			err = errors.New("there was an election")
		}
		return err
	})
}

// End kills the nodes and checks their output for panics and data races.
func (m *MixedMesh) End() {
	for _, n := range m.Nodes {
		if n.Cmd == nil {
			continue
		}
		_ = n.Cmd.Process.Kill() // the process may have already exited
		<-n.ended
		Healthy(m.T, n.Out.String())
		if m.T.Failed() {
			m.T.Logf("last lines of the output of the node %s:\n%s", n.Name, Tail(n.Out.String(), 30))
		}
	}
}

// IsControl reports whether the node is a control node.
func (n *MixedNode) IsControl() bool { return strings.Contains(n.Roles, "control") }

// AddConsole configures the node to serve the console after its next start, and returns the console's
// address.
func (n *MixedNode) AddConsole(t *testing.T) string {
	t.Helper()
	address := nodetest.Addresses(t)()
	ReplaceInFile(t, n.Config, "listen: {", "listen: {console: '"+address+"', ")
	return address
}

// Start starts the node with the given binary and extra flags. It does not wait for the node to be ready.
func (n *MixedNode) Start(program string, flags ...string) {
	n.Mesh.T.Helper()
	fmt.Fprintf(n.Out, "--- %s run\n", program)
	cmd, ended := exec.Command(program, append([]string{"run", "--config", n.Config}, flags...)...), make(chan struct{})
	cmd.Env, cmd.Dir, cmd.Stdout, cmd.Stderr = n.Mesh.Env, n.Mesh.Dir, n.Out, n.Out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // exit if the test process is killed

	start := (*exec.Cmd).Start
	if n.Launch != nil {
		start = n.Launch
	}
	if err := start(cmd); err != nil {
		n.Mesh.T.Fatal(err)
	}

	n.Program, n.Cmd, n.ended = program, cmd, ended
	go func() {
		_ = cmd.Wait() // ExitCode reports the result
		close(ended)
	}()
}

// Stop stops the node with SIGTERM, as an init system would, and fails the test unless it exits cleanly.
func (n *MixedNode) Stop() {
	n.Mesh.T.Helper()
	if err := n.Cmd.Process.Signal(syscall.SIGTERM); err != nil {
		n.Mesh.T.Fatalf("stop %s: %v", n.Name, err)
	}
	if code := n.ExitCode(); code != 0 {
		n.Mesh.T.Fatalf("exit code of %s after SIGTERM = %d, want 0", n.Name, code)
	}
}

// ExitCode waits for the node's process to exit and returns its exit code.
func (n *MixedNode) ExitCode() int {
	n.Mesh.T.Helper()
	select {
	case <-n.ended:
	case <-time.After(EndWithin):
		n.Mesh.T.Fatalf("timed out waiting for the process of the node %s to exit", n.Name)
	}
	return n.Cmd.ProcessState.ExitCode()
}

// Restart stops the node, starts it with the given binary, and waits until it is ready.
func (n *MixedNode) Restart(program string) {
	n.Mesh.T.Helper()
	n.Stop()
	n.Start(program)
	n.IsReady()
}

// Readyz returns nil if the node's /readyz endpoint reports that it is ready.
func (n *MixedNode) Readyz() error {
	c := dev.Client(dev.Config{Timeout: RequestWithin})
	defer c.CloseIdleConnections()
	answer, err := c.Get("http://" + n.Ops + "/readyz")
	if err != nil {
		return fmt.Errorf("%s: %w", n.Name, err)
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		why, _ := io.ReadAll(answer.Body)
		return fmt.Errorf("%s: /readyz: %s", n.Name, why)
	}
	return nil
}

// IsReady waits until the node is ready, and fails the test if its process exits.
func (n *MixedNode) IsReady() {
	n.Mesh.T.Helper()
	Eventually(n.Mesh.T, ReadyWithin, n.Name+" is ready", func() error {
		select {
		case <-n.ended:
			n.Mesh.T.Fatalf("the node %s exited before it was ready: %v", n.Name, n.Cmd.ProcessState)
		default:
		}
		return n.Readyz()
	})
}

// Host returns the host of the node's API address.
func (n *MixedNode) Host() string {
	host, _, _ := strings.Cut(n.API, ":")
	return host
}

// StartControlNode creates and starts a single-node mesh with the given binary.
func StartControlNode(t *testing.T, program string) (*MixedMesh, *MixedNode) {
	t.Helper()
	m := &MixedMesh{CommandLine: NewCommandLine(t, t.TempDir(), t.TempDir())}
	m.Profile = filepath.Join(m.Dir, "profile.json")

	address := nodetest.Addresses(t)
	n := &MixedNode{Mesh: m, Name: "ctl", Out: &Output{}, Data: filepath.Join(m.Dir, "ctl"), API: address(), Ops: address()}
	n.Config = m.Write("ctl.yaml", fmt.Sprintf("name: ctl\nregion: eu\nroles: [control]\ndata_dir: %s\n"+
		"listen: {mesh: '%s', ops: '%s'}\naudit: {segment_bytes: 1048576}\n", n.Data, n.API, n.Ops))
	m.Nodes = []*MixedNode{n}

	m.By(program).Run("init", "--config", n.Config, "--trust-domain", "mesh.test",
		"--bootstrap-key-file", filepath.Join(m.Dir, "bootstrap.key"), "--profile-out", m.Profile)
	t.Cleanup(m.End)
	n.Start(program)
	n.IsReady()
	return m, n
}
