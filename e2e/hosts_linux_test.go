package e2e_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

// Host names in the multi-host cluster. Test clients resolve each of them to the address of one chosen
// node.
const (
	appHost    = "app.mesh.test"
	signInHost = "auth.mesh.test"
	idpAddress = "10.9.0.1"
)

// server is one node: a process on its own simulated host.
type server struct {
	name, region, roles string
	address             netip.Addr // initial address
	data                string     // its data directory
	program             string     // if set, the binary to run instead of the one under test
	env                 []string   // additional environment variables

	cluster *wideCluster
	host    *hosts.Host
	cmd     *exec.Cmd
	out     *harness.Output // output of all its processes, across restarts
	ended   chan struct{}   // closed when the process has exited
}

// wideCluster is three regions of real nodes, each on its own simulated host. It also has an identity
// provider, an application in each region, and an office host from which the administrator and users send
// requests. A test may inject faults into the network and into each host.
type wideCluster struct {
	harness.CommandLine
	network *hosts.Network
	ca      *ca.Authority
	servers []*server
	orders  orderApp
	distant atomic.Bool // whether packets between regions are delayed
}

func threeRegions() []*server {
	return []*server{
		{name: "ctl-eu", region: "eu", roles: "control, proxy", address: netip.MustParseAddr("10.1.0.1")},
		{name: "ctl-us", region: "us", roles: "control, proxy", address: netip.MustParseAddr("10.2.0.1")},
		{name: "ctl-ap", region: "ap", roles: "control, proxy", address: netip.MustParseAddr("10.3.0.1")},
		{name: "px-us", region: "us", roles: "proxy", address: netip.MustParseAddr("10.2.0.2")},
		{name: "log-eu", region: "eu", roles: "aggregator", address: netip.MustParseAddr("10.1.0.3")},
		{name: "log-us", region: "us", roles: "aggregator", address: netip.MustParseAddr("10.2.0.3")},
	}
}

// oneControlNode returns the nodes of a mesh as `iapmesh setup` creates it, plus a proxy in another region.
func oneControlNode() []*server {
	return []*server{
		{name: "ctl-eu", region: "eu", roles: "control, proxy, aggregator", address: netip.MustParseAddr("10.1.0.1")},
		{name: "px-us", region: "us", roles: "proxy", address: netip.MustParseAddr("10.2.0.2")},
	}
}

// startWideCluster starts the given nodes. It skips the test if this machine cannot create simulated hosts.
func startWideCluster(t *testing.T, servers []*server) *wideCluster {
	t.Helper()
	w := &wideCluster{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir())}
	w.Env = harness.WithProxy(w.Env, "")
	w.Profile = filepath.Join(w.Dir, "profile.json")

	places := []hosts.Place{
		{Name: "office", Region: "eu", Address: netip.MustParseAddr("10.1.0.100")},
		{Name: "provider", Region: "eu", Address: netip.MustParseAddr(idpAddress)},
	}
	// The spare host can run a clone of a node.
	places = append(places, hosts.Place{Name: "spare", Region: "us", Address: netip.MustParseAddr("10.2.0.200")})
	for i, region := range []string{"eu", "us", "ap"} {
		places = append(places, hosts.Place{Name: "app-" + region, Region: region,
			Address: netip.AddrFrom4([4]byte{10, byte(i + 1), 0, 80})})
	}
	for _, s := range servers {
		s.cluster, s.out, s.data = w, &harness.Output{}, filepath.Join(w.Dir, s.name)
		w.servers = append(w.servers, s)
		places = append(places, hosts.Place{Name: s.name, Region: s.region, Address: s.address})
	}

	var err error
	if w.network, err = hosts.New(places...); fault.Is(err, fault.Unavailable) {
		harness.Lacks(t, "root and /dev/net/tun, for hosts of their own: "+err.Error())
	}
	if err != nil {
		t.Fatal(err)
	}

	w.network.Delay = w.delay
	ctx, stop := context.WithCancel(context.WithoutCancel(t.Context()))
	networkDone := make(chan struct{})
	go func() {
		defer close(networkDone)
		_ = w.network.Run(ctx)
	}()
	t.Cleanup(func() {
		stop()
		<-networkDone
	})

	w.Start = w.network.Host("office").Start
	w.serveApplications()
	w.bootstrap()
	return w
}

// serveApplications runs the identity provider, and an application in each region, on their hosts.
func (w *wideCluster) serveApplications() {
	w.T.Helper()
	var err error
	if w.ca, err = ca.Open(filepath.Join(w.Dir, "ca"), "mesh.test", "10.0.0.0/8"); err != nil {
		w.T.Fatal(err)
	}

	var people []idp.User
	for i := range 200 {
		people = append(people, idp.User{Username: harness.UserName(i) + "@example.com", Subject: harness.UserName(i),
			Password: harness.UserSecret, Groups: []string{"staff"}})
	}
	provider, err := idp.New(idp.Config{
		Issuer: "https://" + idpAddress, ClientID: "iapmesh", ClientSecret: "of the provider", Users: people,
		RedirectURIs: []string{"https://" + signInHost + "/.iapmesh/callback"},
	})
	if err != nil {
		w.T.Fatal(err)
	}

	cert, key, err := w.ca.WriteLeaf(filepath.Join(w.Dir, "ca"), "provider", idpAddress)
	if err != nil {
		w.T.Fatal(err)
	}
	w.serve("provider", 443, provider.Handler(),
		func(s *http.Server, l net.Listener) error { return s.ServeTLS(l, cert, key) })

	for _, region := range []string{"eu", "us", "ap"} {
		hello := http.HandlerFunc(func(rw http.ResponseWriter, _ *http.Request) {
			_,
				_ = io.WriteString(rw, "hello from "+region)
		})
		w.serve("app-"+region, 8080, w.orders.before(hello), (*http.Server).Serve)
	}
}

func (w *wideCluster) serve(
	host string, port int, h http.Handler, serve func(*http.Server, net.Listener) error,
) {
	w.T.Helper()
	l, err := w.network.Host(host).Listen(port)
	if err != nil {
		w.T.Fatal(err)
	}
	s := &http.Server{Handler: h}
	go func() { _ = serve(s, l) }()
	w.T.Cleanup(func() { _ = s.Close() })
}

// bootstrap creates the mesh, joins all nodes, and applies the configuration.
func (w *wideCluster) bootstrap() {
	w.T.Helper()
	cert, key, err := w.ca.WriteLeaf(filepath.Join(w.Dir, "ca"), "users", appHost, signInHost)
	if err != nil {
		w.T.Fatal(err)
	}

	write := func(name, text string) string {
		path := filepath.Join(w.Dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			w.T.Fatal(err)
		}
		return path
	}

	var controls []string
	for _, s := range w.controls() {
		controls = append(controls, "'"+s.address.String()+":7443'")
	}
	for _, s := range w.servers {
		keep := "" // Aggregators get a retention period, so that a clock that runs ahead has records to delete.
		if strings.Contains(s.roles, "aggregator") {
			keep = ", keep: 720h"
		}
		y := fmt.Sprintf(
			"name: %s\nregion: %s\nroles: [%s]\ndata_dir: %s\nstop_delay: 0s\ncontrol: {promote_after: 2s}\naudit: {segment_bytes: "+
				"4194304%s}\n", s.name, s.region, s.roles, s.data, keep)
		// Listen on 0.0.0.0, because the host's address may change.
		y += "listen: {mesh: '0.0.0.0:7443', gossip: '0.0.0.0:7946', ops: '127.0.0.1:9464'"
		if s.isProxy() {
			y += fmt.Sprintf(", proxy: '0.0.0.0:443'}\ntls: {certificates: [{cert_file: %s, key_file: %s}]}\n",
				cert, key)
		} else {
			y += "}\n"
		}
		if s != w.servers[0] {
			y += fmt.Sprintf("join: {addresses: [%s], key: {file: %s}}\n", strings.Join(controls, ", "),
				filepath.Join(w.Dir, "bootstrap.key"))
		}
		write(s.name+".yaml", y)
		s.host = w.network.Host(s.name)
	}

	first := w.servers[0]
	init := exec.Command(harness.Binary(w.T), slices.Concat([]string{"init", "--config",
		filepath.Join(w.Dir, first.name+".yaml"), "--trust-domain", "mesh.test",
		"--bootstrap-grants", "control,proxy,aggregator", "--bootstrap-key-file", filepath.Join(w.Dir,
			"bootstrap.key"), "--profile-out", w.Profile}, first.advertise())...)
	out := &harness.Output{}
	init.Env, init.Dir, init.Stdout, init.Stderr = w.Env, w.Dir, out, out
	if err := first.host.Start(init); err != nil {
		w.T.Fatal(err)
	}
	if err := init.Wait(); err != nil {
		w.T.Fatalf("iapmesh init failed: %v\n%s", err, out)
	}

	for _, s := range w.servers {
		s.starts()
		s.endsWithTheTest()
		if s == first {
			s.isReady()
		}
	}

	w.Run("set", "secret", "provider", "--file", write("secret", "of the provider"))
	w.Run("apply", "-f", write("mesh.yaml", w.configuration()), "--wait")
	w.isHealthy()
	w.Run("renew", "admin") // the renewed profile lists all control nodes
}

// configuration returns the mesh's resources. The route app is not served from a view older than 10 s, so a
// node that is cut off refuses requests before it is counted as gone. /always is served from a view of any
// age. The application behind /far runs in only one region.
func (w *wideCluster) configuration() string {
	var upstreams strings.Builder
	for _, region := range []string{"eu", "us", "ap"} {
		if !slices.ContainsFunc(w.servers, func(s *server) bool { return s.region == region && s.isProxy() }) {
			continue // the mesh would warn about an upstream that no proxy can use
		}
		fmt.Fprintf(&upstreams, "- {url: 'http://%s:8080', region: %s}\n", w.network.Host("app-"+region).Address(),
			region)
	}
	route := `hosts: [` + appHost + `]
identity_providers: [dev]
allow:
- {groups: [dev/staff]}
upstreams:
` + upstreams.String()
	return `kind: Settings
name: mesh
issuer: https://` + signInHost + `
sign_in_host: ` + signInHost + `
regions: [eu, us, ap]
---
kind: IdentityProvider
name: dev
oidc:
  issuer: https://` + idpAddress + `
  client_id: iapmesh
  client_secret: {secret: provider}
  scopes: [openid, email, profile, groups]
  groups_claim: groups
  ca: |
    ` + strings.ReplaceAll(strings.TrimSpace(string(w.ca.CertPEM())), "\n", "\n    ") + `
---
kind: Route
name: app
max_staleness: 10s
` + route + `---
kind: Route
name: always
path: /always
` + route + `---
kind: Route
name: far
hosts: [` + appHost + `]
path: /far
identity_providers: [dev]
allow:
- {groups: [dev/staff]}
upstreams:
- {url: 'http://` + w.network.Host("app-us").Address().String() + `:8080', region: us}
`
}

func (s *server) isProxy() bool { return strings.Contains(s.roles, "proxy") }

// advertise returns the --advertise flags for the host's current address.
func (s *server) advertise() []string {
	at := s.host.Address().String()
	flags := []string{"--advertise-mesh", at + ":7443", "--advertise-gossip", at + ":7946"}
	if s.isProxy() {
		flags = append(flags, "--advertise-proxy", at+":443")
	}
	return flags
}

// starts starts the node's process and does not wait until it is ready.
func (s *server) starts() { s.launch() }

func (s *server) endsWithTheTest() {
	s.cluster.T.Cleanup(func() {
		s.stop()
		harness.Healthy(s.cluster.T, s.out.String())
		if s.cluster.T.Failed() {
			s.cluster.T.Logf("last output of %s:\n%s", s.name, harness.Tail(s.out.String(), 30))
			if err := os.WriteFile(filepath.Join(s.cluster.T.ArtifactDir(), s.name+".log"), []byte(s.out.String()),
				0o600); err != nil {
				s.cluster.T.Errorf("save the node's log: %v", err)
			}
		}
	})
}

func (s *server) launch(flags ...string) {
	s.cluster.T.Helper()
	config := filepath.Join(s.cluster.Dir, s.name+".yaml")
	cmd := exec.Command(cmp.Or(s.program, harness.Binary(s.cluster.T)),
		slices.Concat([]string{"run", "--config", config}, s.advertise(), flags)...)
	cmd.Env, cmd.Dir, cmd.Stdout, cmd.Stderr = slices.Concat(s.cluster.Env, s.env), s.cluster.Dir, s.out, s.out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // no node outlives a test that is killed
	if err := s.host.Start(cmd); err != nil {
		s.cluster.T.Fatal(err)
	}

	ended := make(chan struct{})
	s.cmd, s.ended = cmd, ended
	go func() {
		_ = cmd.Wait()
		close(ended)
	}()
}

func (s *server) runs() bool {
	select {
	case <-s.ended:
		return false
	default:
		return true
	}
}

// stop shuts the node down with SIGTERM, as an init system does.
func (s *server) stop() { s.end(syscall.SIGTERM) }

// kill simulates a power cut, except that the kernel keeps data that was written but not synced.
func (s *server) kill() { s.end(syscall.SIGKILL) }

func (s *server) end(by syscall.Signal) {
	s.cluster.T.Helper()
	_ = s.cmd.Process.Signal(syscall.SIGCONT) // it may be paused, or may have exited already
	_ = s.cmd.Process.Signal(by)
	select {
	case <-s.ended:
	case <-time.After(harness.EndWithin):
		s.cluster.T.Errorf("%s did not exit in time after it was signaled", s.name)
		_ = s.cmd.Process.Kill()
		<-s.ended
	}
}

// readyz returns nil if the node's /readyz endpoint reports that it is ready.
func (s *server) readyz() error {
	c := dev.Client(dev.Config{Dial: s.host.Dial, Timeout: 5 * time.Second})
	defer c.CloseIdleConnections()
	answer, err := c.Get("http://127.0.0.1:9464/readyz")
	if err != nil {
		return fmt.Errorf("%s: %w", s.name, err)
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		why, _ := io.ReadAll(answer.Body)
		return fmt.Errorf("%s: /readyz: %s", s.name, why)
	}
	return nil
}

func (s *server) isReady() {
	s.cluster.T.Helper()
	harness.Eventually(s.cluster.T, harness.ReadyWithin, s.name+" is ready", s.readyz)
}

// named returns the node with the given name.
func (w *wideCluster) named(name string) *server {
	i := slices.IndexFunc(w.servers, func(s *server) bool { return s.name == name })
	return w.servers[i]
}

// controls returns the control nodes.
func (w *wideCluster) controls() []*server {
	return slices.DeleteFunc(slices.Clone(w.servers), func(s *server) bool { return !strings.Contains(s.roles, "control") })
}

// isHealthy waits until every node is ready and nearly caught up with the leader, and all control nodes
// vote. It repairs nothing, except for restarting nodes that have exited.
func (w *wideCluster) isHealthy() {
	w.T.Helper()
	harness.Eventually(w.T, harness.ReadyWithin, "the cluster is healthy", func() error {
		for _, s := range w.servers {
			if !s.runs() {
				s.starts() // as a service manager does
			}
			if err := s.readyz(); err != nil {
				return err
			}
		}

		status, err := w.Status()
		if err != nil {
			return err
		}

		var problems []error
		voters := 0
		for _, n := range status.Nodes {
			if !n.Live || n.Behind > 5 {
				problems = append(problems, fmt.Errorf("%s: live %v, %d changes behind", n.Node.Name, n.Live, n.Behind))
			}
			if n.Voter {
				voters++
			}
		}
		if len(status.Nodes) != len(w.servers) || voters != len(w.controls()) {
			problems = append(problems, fmt.Errorf("%d nodes, of which %d vote; want %d and %d", len(status.Nodes),
				voters, len(w.servers), len(w.controls())))
		}
		return errors.Join(problems...)
	})
}

// leads waits for a leader and returns it.
func (w *wideCluster) leads() *server {
	w.T.Helper()
	var name string
	harness.Eventually(w.T, leadWithin, "the mesh has a leader", func() error {
		status, err := w.Status()
		if err != nil {
			return err
		}
		for _, n := range status.Nodes {
			if n.Leader {
				name = n.Node.Name
				return nil
			}
		}
		return errors.New("the status names none")
	})
	return w.named(name)
}
