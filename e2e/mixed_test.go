package e2e_test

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
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/app"
	"github.com/iapmesh/iapmesh/internal/dev/ca"
	"github.com/iapmesh/iapmesh/internal/dev/idp"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

// Hosts of a mixedMesh.
const (
	mixedAppHost    = "app.localhost"
	mixedSignInHost = "auth.localhost"
)

// farRegion is the only region that reaches the application at /far.
const farRegion = "us"

// mixedMesh is a mesh on this machine in which each node can run another program: the control nodes ctl-eu,
// ctl-us and ctl-ap, which are proxies too, and the proxy px-us. Its commands run the program under test;
// by(program) runs another.
type mixedMesh struct {
	commandLine
	nodes     []*mixedNode
	ca        *ca.Authority
	cert, key string // files, for all hosts
	provider  string // its issuer
	app       string // its URL
	users     int    // that have signed in so far
}

// mixedNode is one node: its files, its addresses, and the process that runs it now.
type mixedNode struct {
	name, region, roles     string
	api, gossip, proxy, ops string
	config, data            string // its node.yaml and its data directory

	mesh    *mixedMesh
	program string
	cmd     *exec.Cmd
	out     *output       // of all its processes
	ended   chan struct{} // closed when the process has ended
	drained atomic.Bool   // an operator has taken it out of the load balancer
}

// startMixedMesh has a program create the mesh, and run all nodes.
func startMixedMesh(t *testing.T, program string, initFlags ...string) *mixedMesh {
	t.Helper()
	m := &mixedMesh{commandLine: newCommandLine(t, t.TempDir(), t.TempDir())}
	m.profile = filepath.Join(m.dir, "profile.json")
	var err error
	if m.ca, err = ca.Open(filepath.Join(m.dir, "ca")); err != nil {
		t.Fatal(err)
	}
	m.cert, m.key, err = m.ca.WriteLeaf(filepath.Join(m.dir, "ca"), "all",
		mixedAppHost, mixedSignInHost, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	m.nodes = []*mixedNode{
		{name: "ctl-eu", region: "eu", roles: "control, proxy, aggregator"},
		{name: "ctl-us", region: farRegion, roles: "control, proxy"},
		{name: "ctl-ap", region: "ap", roles: "control, proxy"},
		{name: "px-us", region: farRegion, roles: "proxy"},
	}
	address := nodetest.Addresses(t) // they stay free while a node is down
	first, bootstrapKey := m.nodes[0], filepath.Join(m.dir, "bootstrap.key")
	for _, n := range m.nodes {
		m.configure(n, address, bootstrapKey)
	}
	m.serveApplications(m.cert, m.key)

	admin := m.by(program)
	admin.run(append([]string{"init", "--config", first.config, "--trust-domain", "mesh.test",
		"--bootstrap-key-file", bootstrapKey, "--profile-out", m.profile}, initFlags...)...)
	t.Cleanup(m.end)
	first.start(program)
	first.isReady()
	for _, n := range m.nodes[1:] {
		n.start(program)
	}
	admin.run("secret", "set", "provider", "--file", m.write("secret", "of the provider"))
	m.isHealthy()
	admin.run("apply", "-f", m.write("mesh.yaml", m.configuration()), "--wait")
	admin.run("admin", "renew") // from now on the profile names all control nodes
	return m
}

// configure gives a node its addresses and writes its node.yaml. All nodes but the first join with keyFile.
func (m *mixedMesh) configure(n *mixedNode, address func() string, keyFile string) {
	m.t.Helper()
	n.mesh, n.out, n.data = m, &output{}, filepath.Join(m.dir, n.name)
	n.api, n.gossip, n.proxy, n.ops = address(), address(), address(), address()
	text := fmt.Sprintf(`name: %s
region: %s
roles: [%s]
data_dir: %s
listen: {mesh: '%s', gossip: '%s', proxy: '%s', ops: '%s'}
tls: {certificates: [{cert_file: %s, key_file: %s}]}
audit: {segment_bytes: 4194304}
control: {promote_after: 1s}
stop_delay: 300ms
`, n.name, n.region, n.roles, n.data, n.api, n.gossip, n.proxy, n.ops, m.cert, m.key)
	if first := m.nodes[0]; n != first {
		text += fmt.Sprintf("join: {addresses: ['%s'], key: {file: %s}}\n", first.api, keyFile)
	}
	n.config = m.write(n.name+".yaml", text)
}

// write writes a file of the administrator, and returns its path.
func (m *mixedMesh) write(name, text string) string {
	m.t.Helper()
	path := filepath.Join(m.dir, name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		m.t.Fatal(err)
	}
	return path
}

// serveApplications runs the identity provider, and the application echo, which verifies assertions.
func (m *mixedMesh) serveApplications(cert, key string) {
	m.t.Helper()
	listen := func() (net.Listener, *http.Server) {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			m.t.Fatal(err)
		}
		s := &http.Server{}
		m.t.Cleanup(func() { _ = s.Close() })
		return l, s
	}
	forProvider, provider := listen()
	forEcho, echo := listen()
	m.provider, m.app = "https://"+forProvider.Addr().String(), "http://"+forEcho.Addr().String()
	var people []idp.User
	for i := range 200 {
		people = append(people, idp.User{Username: userName(i) + "@example.com", Subject: userName(i),
			Password: userSecret, Groups: []string{"staff"}})
	}
	p, err := idp.New(idp.Config{Issuer: m.provider, ClientID: "iapmesh", ClientSecret: "of the provider",
		Users: people, RedirectURIs: []string{"https://" + mixedSignInHost + "/.iapmesh/callback"}})
	if err != nil {
		m.t.Fatal(err)
	}
	provider.Handler = p.Handler()
	echo.Handler = app.NewEcho(app.Config{Issuer: "https://" + mixedSignInHost, Audience: mixedAppHost,
		JWKS:   []string{"https://" + mixedAppHost + "/.well-known/iapmesh/jwks.json"},
		Client: dev.Client(m.clientConfig(m.balanced(m.nodes[0])))})
	go func() { _ = provider.ServeTLS(forProvider, cert, key) }()
	go func() { _ = echo.Serve(forEcho) }()
}

func (m *mixedMesh) configuration() string {
	return `kind: Settings
name: mesh
issuer: https://` + mixedSignInHost + `
sign_in_host: ` + mixedSignInHost + `
regions: [eu, us, ap]
jwks_max_age: 2s # a rotation waits for it; echo fetches keys at most once in a second
---
kind: IdentityProvider
name: dev
oidc:
  issuer: ` + m.provider + `
  client_id: iapmesh
  client_secret: {secret: provider}
  scopes: [openid, email, profile, groups]
  groups_claim: groups
  ca: |
    ` + strings.ReplaceAll(strings.TrimSpace(string(m.ca.CertPEM())), "\n", "\n    ") + `
---
` + m.route("app", "/", "") + "---\n" + m.route("far", "/far", farRegion)
}

// route is a route to echo for all users. More fields can be appended to it.
func (m *mixedMesh) route(name, path, region string) string {
	return fmt.Sprintf(`kind: Route
name: %s
hosts: [%s]
path: %s
identity_providers: [dev]
allow: [{groups: [dev/staff]}]
upstreams: [{url: '%s', region: '%s'}]
`, name, mixedAppHost, path, m.app, region)
}

// named finds a node.
func (m *mixedMesh) named(name string) *mixedNode {
	return m.nodes[slices.IndexFunc(m.nodes, func(n *mixedNode) bool { return n.name == name })]
}

// isHealthy waits until every node is ready and up to date, and all control nodes vote.
func (m *mixedMesh) isHealthy() {
	m.t.Helper()
	for _, n := range m.nodes {
		n.isReady()
	}
	eventually(m.t, doneWithin, "the mesh is healthy", func() error {
		status, err := m.status()
		if err != nil {
			return err
		}
		if len(status.Nodes) != len(m.nodes) {
			return fmt.Errorf("%d nodes, want %d", len(status.Nodes), len(m.nodes))
		}
		for _, n := range status.Nodes {
			mustVote := m.named(n.Node.Name).isControl()
			if !n.Live || n.Behind > 0 || mustVote && !n.Voter {
				return fmt.Errorf("%s: live %v, votes %v, %d changes behind", n.Node.Name, n.Live, n.Voter, n.Behind)
			}
		}
		return nil
	})
}

// ledBy makes a node the leader and calls f. On a busy machine another one may be elected meanwhile; then it
// starts again.
func (m *mixedMesh) ledBy(n *mixedNode, f func()) {
	m.t.Helper()
	term := func() (uint64, error) {
		status, err := m.status()
		if err != nil {
			return 0, err
		}
		for _, s := range status.Nodes {
			if s.Leader && s.Node.Name == n.name {
				return status.Term, nil
			}
		}
		return 0, errors.New("another node leads")
	}
	eventually(m.t, readyWithin, n.name+" leads", func() error {
		if _, err := m.try("control", "transfer", n.name); err != nil {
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

// end kills the nodes, and looks at what they have printed.
func (m *mixedMesh) end() {
	for _, n := range m.nodes {
		if n.cmd == nil {
			continue
		}
		_ = n.cmd.Process.Kill() // it may have ended
		<-n.ended
		healthy(m.t, n.out.String())
		if m.t.Failed() {
			m.t.Logf("the last of what %s printed:\n%s", n.name, tail(n.out.String(), 30))
		}
	}
}

func (n *mixedNode) isControl() bool { return strings.Contains(n.roles, "control") }

// start runs the node with a program, and does not wait until it is ready.
func (n *mixedNode) start(program string) {
	n.mesh.t.Helper()
	fmt.Fprintf(n.out, "--- %s run\n", program)
	cmd, ended := exec.Command(program, "run", "--config", n.config), make(chan struct{})
	cmd.Env, cmd.Dir, cmd.Stdout, cmd.Stderr = n.mesh.env, n.mesh.dir, n.out, n.out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // no node outlives a test that is killed
	if err := cmd.Start(); err != nil {
		n.mesh.t.Fatal(err)
	}
	n.program, n.cmd, n.ended = program, cmd, ended
	go func() {
		_ = cmd.Wait() // exitCode has it
		close(ended)
	}()
}

// stop ends the node as an init system does.
func (n *mixedNode) stop() {
	n.mesh.t.Helper()
	if err := n.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		n.mesh.t.Fatalf("stop %s: %v", n.name, err)
	}
	if code := n.exitCode(); code != 0 {
		n.mesh.t.Fatalf("%s has stopped with exit code %d", n.name, code)
	}
}

// exitCode waits until the node's process ends.
func (n *mixedNode) exitCode() int {
	n.mesh.t.Helper()
	select {
	case <-n.ended:
	case <-time.After(endWithin):
		n.mesh.t.Fatalf("%s does not end", n.name)
	}
	return n.cmd.ProcessState.ExitCode()
}

// restart stops the node, starts it with a program, and waits until it is ready.
func (n *mixedNode) restart(program string) {
	n.mesh.t.Helper()
	n.stop()
	n.start(program)
	n.isReady()
}

// readyz is nil if the node says that it is ready.
func (n *mixedNode) readyz() error {
	c := dev.Client(dev.Config{Timeout: requestWithin})
	defer c.CloseIdleConnections()
	answer, err := c.Get("http://" + n.ops + "/readyz")
	if err != nil {
		return fmt.Errorf("%s: %w", n.name, err)
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		why, _ := io.ReadAll(answer.Body)
		return fmt.Errorf("%s: /readyz: %s", n.name, why)
	}
	return nil
}

func (n *mixedNode) isReady() {
	n.mesh.t.Helper()
	eventually(n.mesh.t, readyWithin, n.name+" is ready", func() error {
		select {
		case <-n.ended:
			n.mesh.t.Fatalf("%s has ended: %v", n.name, n.cmd.ProcessState)
		default:
		}
		return n.readyz()
	})
}
