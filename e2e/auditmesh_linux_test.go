package e2e_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/ca"
	"github.com/iapmesh/iapmesh/internal/dev/idp"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

const (
	companyUsers     = 1200
	companyRoutes    = 200
	companyConsole   = "console.localhost"
	companySegments  = 4 << 20 // of spools
	companyRouteName = "team-" // and a number
)

// company is the mesh of TestAuditScale: a control node with the console, an aggregator and three proxies,
// each in a process of its own.
type company struct {
	*mixedMesh
	control, aggregator *mixedNode
	proxies             []*mixedNode
	console             string // its address

	actors           []audit.Actor  // of the users' real sessions
	allowed, refused audit.Record   // real requests for route 0
	early            []audit.Record // all that the mesh has recorded by itself, before the log was fed
	ledger           []request      // what was fed, the oldest first
}

func companyRoute(i int) string { return fmt.Sprintf("%s%03d", companyRouteName, i) }

// startCompany has a program create the mesh and run all nodes, and signs all users in.
func startCompany(t *testing.T, program string) *company {
	t.Helper()
	c := startCompanyNodes(t, program)
	resources := []string{c.withConsole()}
	for i := range companyRoutes {
		resources = append(resources, c.routeThatRefuses(i, http.MethodDelete))
	}
	c.run("apply", "-f", c.write("mesh.yaml", strings.Join(resources, "---\n")), "--wait")
	c.signAllIn()
	return c
}

// startCompanyNodes returns a healthy mesh without a configuration.
func startCompanyNodes(t *testing.T, program string) *company {
	t.Helper()
	m := &mixedMesh{commandLine: newCommandLine(t, t.TempDir(), t.TempDir())}
	m.profile, m.executable = filepath.Join(m.dir, "profile.json"), program
	var err error
	if m.ca, err = ca.Open(filepath.Join(m.dir, "ca")); err != nil {
		t.Fatal(err)
	}
	cert, key, err := m.ca.WriteLeaf(filepath.Join(m.dir, "ca"), "all", mixedAppHost, mixedSignInHost,
		companyConsole, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	m.nodes = []*mixedNode{
		{name: "control", region: "eu", roles: "control"},
		{name: "aggregator", region: "eu", roles: "aggregator"},
		{name: "px-eu", region: "eu", roles: "proxy"},
		{name: "px-us", region: farRegion, roles: "proxy"},
		{name: "px-ap", region: "ap", roles: "proxy"},
	}
	address, bootstrapKey := nodetest.Addresses(t), filepath.Join(m.dir, "bootstrap.key")
	c := &company{mixedMesh: m, control: m.nodes[0], aggregator: m.nodes[1], proxies: m.nodes[2:],
		console: address()}
	for _, n := range m.nodes {
		n.mesh, n.out, n.data = m, &output{}, filepath.Join(m.dir, n.name)
		n.api, n.gossip, n.proxy, n.ops = address(), address(), address(), address()
		text := fmt.Sprintf("name: %s\nregion: %s\nroles: [%s]\ndata_dir: %s\naudit: {segment_bytes: %d}\n"+
			"stop_delay: 300ms\nlisten:\n  mesh: '%s'\n  gossip: '%s'\n  ops: '%s'\n",
			n.name, n.region, n.roles, n.data, companySegments, n.api, n.gossip, n.ops)
		tls := fmt.Sprintf("tls: {certificates: [{cert_file: %s, key_file: %s}]}\n", cert, key)
		join := fmt.Sprintf("join: {addresses: ['%s'], key: {file: %s}}\n", c.control.api, bootstrapKey)
		switch n {
		case c.control:
			text += "  console: '" + c.console + "'\n" + tls
		case c.aggregator:
			text += join
		default:
			text += "  proxy: '" + n.proxy + "'\n" + tls + join
		}
		n.config = m.write(n.name+".yaml", text)
	}
	c.serveOthers(cert, key)
	m.run("init", "--config", c.control.config, "--trust-domain", "mesh.test", "--bootstrap-key-file",
		bootstrapKey, "--bootstrap-grants", "proxy,aggregator", "--profile-out", m.profile)
	t.Cleanup(m.end)
	c.control.start(program)
	c.control.isReady()
	for _, n := range m.nodes[1:] {
		n.start(program)
	}
	m.run("secret", "set", "provider", "--file", m.write("secret", "of the provider"))
	m.isHealthy()
	return c
}

// withConsole is the first configuration, with a console for dev/staff.
func (c *company) withConsole() string {
	return strings.Replace(c.configuration(), "\nregions:",
		"\nconsole: {hosts: ["+companyConsole+"], viewers: [dev/staff]}\nregions:", 1)
}

func (c *company) routeThatRefuses(i int, methods string) string {
	return c.route(companyRoute(i), "/"+companyRoute(i), "") + "deny: [{methods: [" + methods + "]}]\n"
}

// serveOthers runs the identity provider and an application.
func (c *company) serveOthers(cert, key string) {
	c.t.Helper()
	application := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	c.t.Cleanup(application.Close)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		c.t.Fatal(err)
	}
	c.provider, c.app = "https://"+l.Addr().String(), application.URL
	var people []idp.User
	for i := range companyUsers {
		people = append(people, idp.User{Username: userName(i) + "@example.com", Subject: userName(i),
			Password: userSecret, Groups: []string{"staff"}})
	}
	const callback = "/.iapmesh/callback"
	p, err := idp.New(idp.Config{Issuer: c.provider, ClientID: "iapmesh", ClientSecret: "of the provider",
		Users:        people,
		RedirectURIs: []string{"https://" + mixedSignInHost + callback, "https://" + companyConsole + callback}})
	if err != nil {
		c.t.Fatal(err)
	}
	provider := &http.Server{Handler: p.Handler()}
	c.t.Cleanup(func() { _ = provider.Close() })
	go func() { _ = provider.ServeTLS(l, cert, key) }()
}

// signAllIn gives each user a real session, because `diff` skips the requests of unknown users and `explain`
// reads the groups of a session. It keeps the records after which others are made.
func (c *company) signAllIn() {
	c.t.Helper()
	var last member
	for i := range companyUsers {
		last = c.proxies[i%len(c.proxies)].signsIn()
	}
	client := dev.Client(c.clientConfig(c.proxies[0].dial))
	defer client.CloseIdleConnections()
	for _, method := range []string{http.MethodGet, http.MethodDelete} {
		r, err := http.NewRequest(method, "https://"+mixedAppHost+"/"+companyRoute(0), nil)
		if err != nil {
			c.t.Fatal(err)
		}
		r.AddCookie(last.cookie)
		response, err := client.Do(r)
		if err != nil {
			c.t.Fatal(err)
		}
		response.Body.Close()
	}
	for _, n := range c.proxies {
		n.stop()
	}
	eventually(c.t, doneWithin, "the aggregator has the real requests", func() error {
		c.early, c.actors = recordsIn(c.t, c.run("audit", "query", "--limit", "0", "-o", "json")), nil
		sessions := map[string]audit.Actor{}
		for _, r := range c.early {
			switch {
			case r.Kind != audit.KindDecision:
			case r.Route == companyRoute(0) && r.Decision == audit.Allow:
				c.allowed = r
			case r.Route == companyRoute(0):
				c.refused = r
			case r.Decision == audit.Allow:
				sessions[r.Actor.Subject] = r.Actor
			}
		}
		for i := range companyUsers {
			actor, found := sessions["dev/"+userName(i)]
			if !found {
				return fmt.Errorf("none of %s", userName(i))
			}
			c.actors = append(c.actors, actor)
		}
		if c.allowed.Decision != audit.Allow || c.refused.Decision != audit.Deny {
			return fmt.Errorf("allowed: %+v, refused: %+v", c.allowed, c.refused)
		}
		return nil
	})
}

// recordsIn reads what `audit query -o json` has printed.
func recordsIn(t testing.TB, out string) (all []audit.Record) {
	t.Helper()
	for line := range strings.Lines(out) {
		var r struct{ Record audit.Record }
		if err := json.Unmarshal([]byte(line), &r); err != nil {
			t.Fatalf("audit query: %v: %s", err, line)
		}
		all = append(all, r.Record)
	}
	return all
}

// openConsole signs in at a page that does not read the audit log.
func (c *company) openConsole() *dev.Browser {
	c.t.Helper()
	browser := dev.NewBrowser(c.clientConfig(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", c.console)
	}))
	c.t.Cleanup(browser.Client.CloseIdleConnections)
	c.bodyOf(browser.SignIn(c.t.Context(), "https://"+companyConsole+"/keys", c.actors[0].Email, userSecret))
	return browser
}

// bodyOf reads a response, whose status must be 200.
func (c *company) bodyOf(response *http.Response, err error) string {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
	defer response.Body.Close()
	a, err := read(response)
	if err != nil || a.Status != http.StatusOK {
		c.t.Fatalf("%s: status %d, %v: %s", a.URL, a.Status, err, tail(string(a.Body), 12))
	}
	return string(a.Body)
}

// unconverted is how many bytes wait to be converted. Release 0.2 lacks the metric, and converts nothing.
func (c *company) unconverted() float64 {
	c.t.Helper()
	client := dev.Client(dev.Config{Timeout: requestWithin})
	defer client.CloseIdleConnections()
	for line := range strings.Lines(c.bodyOf(client.Get("http://" + c.aggregator.ops + "/metrics"))) {
		if value, ok := strings.CutPrefix(line, "iapmesh_audit_aggregator_unconverted_bytes "); ok {
			n, err := strconv.ParseFloat(strings.TrimSpace(value), 64)
			if err != nil {
				c.t.Fatal(err)
			}
			return n
		}
	}
	if c.executable == binary(c.t) {
		c.t.Fatal("the aggregator does not say how much waits to be converted")
	}
	return 0
}

// stored is the size of the aggregator's store, and of the part that is converted, with its index.
func (c *company) stored() (all, archive float64) {
	c.t.Helper()
	dir := filepath.Join(c.aggregator.data, node.CollectDir)
	err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			if all += float64(info.Size()); strings.HasPrefix(path, filepath.Join(dir, "archive")) {
				archive += float64(info.Size())
			}
		}
		return err
	})
	if err != nil {
		c.t.Fatal(err)
	}
	return all, archive
}

// cpu is the CPU time that all threads of the node have used, in nanoseconds: see clock_getcpuclockid(3).
func (n *mixedNode) cpu() time.Duration {
	n.mesh.t.Helper()
	const scheduler = 2 // CPUCLOCK_SCHED
	var used unix.Timespec
	if err := unix.ClockGettime(int32(^n.cmd.Process.Pid<<3|scheduler), &used); err != nil {
		n.mesh.t.Fatalf("read the CPU time of %s: %v", n.name, err)
	}
	return time.Duration(used.Nano())
}
