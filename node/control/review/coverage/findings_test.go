package coverage_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/review/coverage"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// plainSecrets treats a secret's ciphertext as its value.
type plainSecrets struct{}

func (plainSecrets) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	return s.Secrets[group+"/"+name].Ciphertext, nil
}

// mesh has the proxies eu-1 and us-1, whose certificate files cover the sign-in host and
// *.files.example.com.
type mesh struct {
	keyring.Contents
	files map[string]*iapmeshv1.CertificateFiles
}

func newMesh() *mesh {
	m := &mesh{files: map[string]*iapmeshv1.CertificateFiles{}}
	m.Nodes = map[string]*keyring.Node{}
	m.Secrets = map[string]*keyring.Secret{}

	for _, region := range []string{"eu", "us"} {
		id := region + "-1"
		m.Nodes[id] = &keyring.Node{ID: id, Name: id, Region: region, State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleProxy}}
		m.files[id] = coverage.Report([]string{"auth.example.com", "*.files.example.com"})
	}
	return m
}

// store sets the secret "apps" of a recipient group to a certificate for host.
func (m *mesh) store(group, host string) {
	name := keyring.UserSecret("apps")
	m.Secrets[group+"/"+name] = &keyring.Secret{RecipientGroup: group, Name: name,
		Ciphertext: []byte(certtest.Server(host, time.Hour, time.Hour, host).WithKey())}
}

// findings returns the findings for a change. before and after are each appended to a minimal Settings
// document.
func (m *mesh) findings(t *testing.T, before, after string) finding.List {
	t.Helper()
	compile := func(yaml string) *resource.Configuration {
		const settings = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\n" +
			"sign_in_host: auth.example.com\n"
		docs, err := resource.Parse("mesh.yaml", []byte(settings+yaml))
		must.Do(t, err)
		config, err := resource.Compile(docs, nil)
		must.Do(t, err)
		return config
	}

	change := coverage.Change{Before: compile(before), After: compile(after),
		Stored: coverage.Stored{Keyring: keyring.NewSnapshot(store.Revision{}, m.Contents), Secrets: plainSecrets{}},
		Files:  func(id string) *iapmeshv1.CertificateFiles { return m.files[id] }}
	return change.Findings()
}

func route(name, host string) string {
	return fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%q]\nupstreams: [{url: 'http://10.0.0.1'}]\n",
		name, host)
}

func TestFindingsReportNewHostsWithoutCertificate(t *testing.T) {
	t.Parallel()
	const (
		stored = "certificates: [{secret: apps}]\n"
		both   = "Route/wiki: no certificate covers wiki.example.com on eu-1, us-1"
		onlyEU = "Route/wiki: no certificate covers wiki.example.com on eu-1"
	)
	wiki := route("wiki", "wiki.example.com")
	storeWiki := func(m *mesh) { m.store(keyring.GroupProxies, "WIKI.example.com") }
	advice := regexp.MustCompile(`, so browsers .*iapmesh set secret NAME.*`)

	for _, c := range []struct {
		name, before, after string
		prepare             func(*mesh)
		want                string
	}{
		{name: "new host", after: wiki, want: both},
		{name: "existing host", before: wiki, after: wiki},
		{name: "new return host", after: "sign_in_return_hosts: [auth.example.org]\n",
			want: "Settings/mesh: no certificate covers auth.example.org on eu-1, us-1"},
		{name: "wildcard certificate", after: route("wiki", "wiki.files.example.com")},
		{name: "too deep for the wildcard", after: route("wiki", "a.b.files.example.com"),
			want: "Route/wiki: no certificate covers a.b.files.example.com on eu-1, us-1"},
		{name: "wildcard host", after: route("wiki", "*.wiki.example.com"),
			want: "Route/wiki: no certificate covers *.wiki.example.com on eu-1, us-1"},
		{name: "wildcard host and certificate", after: route("wiki", "*.files.example.com")},
		{name: "wildcard host with one covered subdomain", after: stored + route("wiki", "*.wiki.example.com"),
			prepare: func(m *mesh) { m.store(keyring.GroupProxies, "en.wiki.example.com") }},
		{name: "forward authentication",
			after: "ingresses: [10.0.0.0/24]\n---\nkind: Route\nname: wiki\nhosts: [wiki.example.com]\n"},
		{name: "TCP route", want: both, after: "---\nkind: Route\nname: wiki\nhosts: [wiki.example.com]\n" +
			"upstreams: [{url: 'tcp://10.0.0.1:5432'}]\n"},

		{name: "ACME", after: "acme: {}\n" + wiki + route("all", "*.apps.example.com")},
		{name: "ACME for other hosts", after: "acme: {hosts: [auth.example.com]}\n" + wiki, want: both},
		{name: "load balancer", after: "trusted_proxies: [10.0.0.0/24]\n" + wiki},

		{name: "certificate named by the same change", after: stored + wiki, prepare: storeWiki},
		{name: "secret that Settings does not name", after: wiki, prepare: storeWiki, want: both},
		{name: "secret that is not set yet", after: stored + wiki},
		{name: "certificate removed", before: stored + wiki, after: wiki, prepare: storeWiki, want: both},
		{name: "certificate replaced by a missing secret", before: stored + wiki, prepare: storeWiki, want: both,
			after: "certificates: [{secret: aps}]\n" + wiki},
		{name: "certificate for one region", after: stored + wiki, want: onlyEU,
			prepare: func(m *mesh) { m.store(keyring.AssertionGroup("us", ""), "wiki.example.com") }},

		{name: "no proxies", after: wiki, prepare: func(m *mesh) { clear(m.Nodes) }},
		{name: "no report", after: wiki, want: onlyEU, prepare: func(m *mesh) { delete(m.files, "us-1") }},
		{name: "private proxy", after: wiki, want: onlyEU,
			prepare: func(m *mesh) { m.Nodes["us-1"].Private = true }},
		{name: "selector", after: wiki, want: onlyEU,
			prepare: func(m *mesh) { m.Nodes["us-1"].RouteSelector = "shop-*" }},
		{name: "truncated report", after: wiki, want: onlyEU, prepare: func(m *mesh) {
			m.files["us-1"] = coverage.Report(strings.Fields(strings.Repeat("host.example.com ", 1000)))
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			m := newMesh()
			if c.prepare != nil {
				c.prepare(m)
			}

			got := strings.Join(finding.Texts(m.findings(t, c.before, c.after)), "\n")
			if diff := cmp.Diff(c.want, advice.ReplaceAllString(got, "")); diff != "" {
				t.Errorf("findings (-want +got):\n%s", diff)
			}
		})
	}
}

func TestUncoveredHostFindingsAreCappedAt20(t *testing.T) {
	t.Parallel()
	var routes strings.Builder
	for i := range 25 {
		routes.WriteString(route(fmt.Sprint("app-", i), fmt.Sprintf("app-%d.example.com", i)))
	}

	texts := finding.Texts(newMesh().findings(t, "", routes.String()))
	if len(texts) != 21 || !strings.HasSuffix(texts[20], "5 more resources") {
		t.Errorf("findings = %q, want 20 and a count of the rest", texts)
	}
}
