package bench_test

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

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const (
	companyUsers     = 1200
	companyRoutes    = 200
	companyConsole   = "console.localhost"
	companySegments  = 4 << 20 // size of a spool segment
	companyRouteName = "team-" // prefix, followed by a number
)

// company is the mesh of TestAuditScale: a control node with the console, an aggregator and three proxies,
// each in its own process.
type company struct {
	*harness.MixedMesh
	control, aggregator *harness.MixedNode
	proxies             []*harness.MixedNode
	console             string // the console's address

	actors           []audit.Actor  // taken from the users' real sessions
	allowed, refused audit.Record   // records of real requests for route 0, used as templates
	early            []audit.Record // everything that the mesh recorded by itself before the feed
	ledger           []request      // the generated requests, oldest first
}

func companyRoute(i int) string { return fmt.Sprintf("%s%03d", companyRouteName, i) }

// startCompany creates a mesh whose nodes all run the given program, and signs all users in.
func startCompany(t *testing.T, program string) *company {
	t.Helper()
	c := startCompanyNodes(t, program)
	resources := []string{c.withConsole()}
	for i := range companyRoutes {
		resources = append(resources, c.routeThatRefuses(i, http.MethodDelete))
	}
	c.Run("apply", "-f", c.Write("mesh.yaml", strings.Join(resources, "---\n")), "--wait")
	c.signAllIn()
	return c
}

// startCompanyNodes returns a healthy mesh without a configuration.
func startCompanyNodes(t *testing.T, program string) *company {
	t.Helper()
	m := &harness.MixedMesh{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir())}
	m.Profile, m.Executable = filepath.Join(m.Dir, "profile.json"), program
	var err error
	if m.CA, err = ca.Open(filepath.Join(m.Dir, "ca")); err != nil {
		t.Fatal(err)
	}
	cert, key, err := m.CA.WriteLeaf(filepath.Join(m.Dir, "ca"), "all", harness.MixedAppHost, harness.MixedSignInHost,
		companyConsole, "*."+harness.MixedAppHost, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}

	m.Nodes = []*harness.MixedNode{
		{Name: "control", Region: "eu", Roles: "control"},
		{Name: "aggregator", Region: "eu", Roles: "aggregator"},
		{Name: "px-eu", Region: "eu", Roles: "proxy"},
		{Name: "px-us", Region: harness.FarRegion, Roles: "proxy"},
		{Name: "px-ap", Region: "ap", Roles: "proxy"},
	}
	address, bootstrapKey := nodetest.Addresses(t), filepath.Join(m.Dir, "bootstrap.key")
	c := &company{MixedMesh: m, control: m.Nodes[0], aggregator: m.Nodes[1], proxies: m.Nodes[2:],
		console: address()}

	for _, n := range m.Nodes {
		n.Mesh, n.Out, n.Data = m, &harness.Output{}, filepath.Join(m.Dir, n.Name)
		n.API, n.Gossip, n.Proxy, n.Ops = address(), address(), address(), address()
		text := fmt.Sprintf("name: %s\nregion: %s\nroles: [%s]\ndata_dir: %s\naudit: {segment_bytes: %d}\n"+
			"stop_delay: 300ms\nlisten:\n  mesh: '%s'\n  gossip: '%s'\n  ops: '%s'\n",
			n.Name, n.Region, n.Roles, n.Data, companySegments, n.API, n.Gossip, n.Ops)
		tls := fmt.Sprintf("tls: {certificates: [{cert_file: %s, key_file: %s}]}\n", cert, key)
		join := fmt.Sprintf("join: {addresses: ['%s'], key: {file: %s}}\n", c.control.API, bootstrapKey)
		switch n {
		case c.control:
			text += "  console: '" + c.console + "'\n" + tls
		case c.aggregator:
			text += join
		default:
			text += "  proxy: '" + n.Proxy + "'\n" + tls + join
		}
		n.Config = m.Write(n.Name+".yaml", text)
	}

	c.startProviderAndApp(cert, key)
	m.Run("init", "--config", c.control.Config, "--trust-domain", "mesh.test", "--bootstrap-key-file",
		bootstrapKey, "--bootstrap-grants", "control,proxy,aggregator", "--profile-out", m.Profile)
	t.Cleanup(m.End)

	c.control.Start(program)
	c.control.IsReady()
	for _, n := range m.Nodes[1:] {
		n.Start(program)
	}
	m.Run("set", "secret", "provider", "--file", m.Write("secret", "of the provider"))
	m.IsHealthy()
	return c
}

// withConsole returns the initial configuration, with a console that dev/staff may view.
func (c *company) withConsole() string {
	return strings.Replace(c.Configuration(), "\nregions:",
		"\nconsole: {hosts: ["+companyConsole+"], viewers: [dev/staff]}\nregions:", 1)
}

func (c *company) routeThatRefuses(i int, methods string) string {
	return c.Route(companyRoute(i), "/"+companyRoute(i), "") + "deny: [{methods: [" + methods + "]}]\n"
}

// startProviderAndApp runs the identity provider and an application.
func (c *company) startProviderAndApp(cert, key string) {
	c.T.Helper()
	application := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	c.T.Cleanup(application.Close)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		c.T.Fatal(err)
	}
	c.Provider, c.App = "https://"+l.Addr().String(), application.URL

	var people []idp.User
	for i := range companyUsers {
		people = append(people, idp.User{Username: harness.UserName(i) + "@example.com", Subject: harness.UserName(i),
			Password: harness.UserSecret, Groups: []string{"staff"}})
	}
	const callback = "/.iapmesh/callback"
	p, err := idp.New(idp.Config{Issuer: c.Provider, ClientID: "iapmesh", ClientSecret: "of the provider",
		Users:        people,
		RedirectURIs: []string{"https://" + harness.MixedSignInHost + callback, "https://" + companyConsole + callback}})
	if err != nil {
		c.T.Fatal(err)
	}

	provider := &http.Server{Handler: p.Handler()}
	c.T.Cleanup(func() { _ = provider.Close() })
	go func() { _ = provider.ServeTLS(l, cert, key) }()
}

// signAllIn gives each user a real session, because `diff` skips the requests of unknown users and
// `explain` reads the groups of a session. It keeps the real records that serve as templates for generated
// ones.
func (c *company) signAllIn() {
	c.T.Helper()
	var last harness.Member
	for i := range companyUsers {
		last = c.proxies[i%len(c.proxies)].SignsIn()
	}

	client := dev.Client(c.ClientConfig(c.proxies[0].Dial))
	defer client.CloseIdleConnections()
	for _, method := range []string{http.MethodGet, http.MethodDelete} {
		r, err := http.NewRequest(method, "https://"+harness.MixedAppHost+"/"+companyRoute(0), nil)
		if err != nil {
			c.T.Fatal(err)
		}
		r.AddCookie(last.Cookie)
		response, err := client.Do(r)
		if err != nil {
			c.T.Fatal(err)
		}
		response.Body.Close()
	}

	for _, n := range c.proxies {
		n.Stop()
	}
	harness.Eventually(c.T, harness.DoneWithin, "the aggregator has the real requests", func() error {
		c.early, c.actors = recordsIn(c.T, c.Run("query", "audit", "--limit", "0", "-o", "json")), nil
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
			actor, found := sessions["dev/"+harness.UserName(i)]
			if !found {
				return fmt.Errorf("none of %s", harness.UserName(i))
			}
			c.actors = append(c.actors, actor)
		}
		if c.allowed.Decision != audit.Allow || c.refused.Decision != audit.Deny {
			return fmt.Errorf("allowed: %+v, refused: %+v", c.allowed, c.refused)
		}
		return nil
	})
}

// recordsIn parses the output of `query audit -o json`.
func recordsIn(t testing.TB, out string) (all []audit.Record) {
	t.Helper()
	for line := range strings.Lines(out) {
		var r struct{ Record audit.Record }
		if err := json.Unmarshal([]byte(line), &r); err != nil {
			t.Fatalf("parse the output of audit query: %v: %s", err, line)
		}
		all = append(all, r.Record)
	}
	return all
}

// openConsole signs in to the console, at a page that does not read the audit log.
func (c *company) openConsole() *dev.Browser {
	c.T.Helper()
	browser := dev.NewBrowser(c.ClientConfig(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", c.console)
	}))
	c.T.Cleanup(browser.Client.CloseIdleConnections)
	c.bodyOf(browser.SignIn(c.T.Context(), "https://"+companyConsole+"/keys", c.actors[0].Email, harness.UserSecret))
	return browser
}

// bodyOf reads a response, whose status must be 200.
func (c *company) bodyOf(response *http.Response, err error) string {
	c.T.Helper()
	if err != nil {
		c.T.Fatal(err)
	}
	defer response.Body.Close()
	a, err := harness.ReadAnswer(response)
	if err != nil || a.Status != http.StatusOK {
		c.T.Fatalf("GET %s: status = %d, error %v; want 200: %s", a.URL, a.Status, err, harness.Tail(string(a.Body), 12))
	}
	return string(a.Body)
}

// unconverted returns how many bytes the aggregator has yet to convert.
func (c *company) unconverted() float64 {
	c.T.Helper()
	client := dev.Client(dev.Config{Timeout: harness.RequestWithin})
	defer client.CloseIdleConnections()
	for line := range strings.Lines(c.bodyOf(client.Get("http://" + c.aggregator.Ops + "/metrics"))) {
		if value, ok := strings.CutPrefix(line, "iapmesh_audit_aggregator_unconverted_bytes "); ok {
			n, err := strconv.ParseFloat(strings.TrimSpace(value), 64)
			if err != nil {
				c.T.Fatal(err)
			}
			return n
		}
	}

	if c.Executable == harness.Binary(c.T) {
		c.T.Fatal("the aggregator does not export iapmesh_audit_aggregator_unconverted_bytes")
	}
	return 0
}

// stored returns the size in bytes of the aggregator's whole store, and of its converted part including the
// index.
func (c *company) stored() (all, archive float64) {
	c.T.Helper()
	dir := filepath.Join(c.aggregator.Data, node.CollectDir)
	err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			if all += float64(info.Size()); strings.HasPrefix(path, filepath.Join(dir, "archive")) {
				archive += float64(info.Size())
			}
		}
		return err
	})
	if err != nil {
		c.T.Fatal(err)
	}
	return all, archive
}
