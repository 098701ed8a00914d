package certlist_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/review/coverage"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/certlist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// mesh is a fake mesh whose secrets are not encrypted.
type mesh struct {
	certlist.Mesh
	settings resource.Settings
	secrets  map[string]*keyring.Secret
	nodes    map[string]*keyring.Node
	reports  map[string]*iapmeshv1.CertificateFiles
}

func newMesh() *mesh {
	return &mesh{secrets: map[string]*keyring.Secret{}, nodes: map[string]*keyring.Node{},
		reports: map[string]*iapmeshv1.CertificateFiles{}}
}

func (*mesh) Open(k *keyring.Snapshot, group, name string) ([]byte, error) {
	return k.Secrets[group+"/"+name].Ciphertext, nil
}

func (m *mesh) put(group, name, value string) {
	m.secrets[group+"/"+name] = &keyring.Secret{RecipientGroup: group, Name: name, Ciphertext: []byte(value)}
}

func (m *mesh) addProxy(name string, report *iapmeshv1.CertificateFiles) *keyring.Node {
	m.nodes[name] = &keyring.Node{ID: name, Name: name, State: keyring.NodeActive,
		Roles: []keyring.Role{keyring.RoleProxy}}
	m.reports[name] = report
	return m.nodes[name]
}

func (m *mesh) list() *iapmeshv1.ListCertificatesResponse {
	m.View = &state.View{Config: &resource.Configuration{Settings: &m.settings},
		Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Secrets: m.secrets, Nodes: m.nodes})}
	m.Now = time.Now()
	m.Secrets = m
	m.Files = func(id string) *iapmeshv1.CertificateFiles { return m.reports[id] }
	return m.List()
}

// reportOf returns a proxy's report about files that are named after their certificates.
func reportOf(certificates ...certtest.Certificate) *iapmeshv1.CertificateFiles {
	var pairs []*keypair.Pair
	var names []string
	for _, c := range certificates {
		pair := must.Get(keypair.Parse("/etc/iapmesh/"+c.Subject.CommonName+".crt", []byte(c.WithKey())))
		pairs = append(pairs, &pair)
		names = append(names, pair.Names()...)
	}

	slices.Sort(names)
	report := coverage.Report(slices.Compact(names))
	certlist.Describe(report, pairs, time.Now())
	return report
}

func valid(name string, hosts ...string) certtest.Certificate {
	return certtest.Server(name, time.Hour, time.Hour, hosts...)
}

func wantRows(t *testing.T, resp *iapmeshv1.ListCertificatesResponse, want ...string) {
	t.Helper()
	var got []string
	for _, c := range resp.Certificates {
		row := fmt.Sprintln(c.Name, c.Region, c.Source, c.State, c.Hosts, c.Proxies, c.ExpiresAt != nil)
		row = strings.NewReplacer("CERTIFICATE_SOURCE_", "", "CERTIFICATE_STATE_", "").Replace(row)
		got = append(got, strings.Join(strings.Fields(row), " "))
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("certificates (-want +got):\n%s", diff)
	}
}

func TestStoredCertificatesAreListedInEveryState(t *testing.T) {
	t.Parallel()
	m := newMesh()
	for name, value := range map[string]string{
		"apps":    valid("apps", "*.Apps.test").WithKey(),
		"broken":  "not PEM",
		"chain":   certtest.New("CA", 0, time.Hour).Issue(valid("chain", "c.test").Certificate).WithKey() + certtest.New("Other CA", 0, time.Hour).PEM,
		"early":   certtest.Server("early", -time.Hour, 2*time.Hour, "e.test").WithKey(),
		"old":     certtest.Server("old", 2*time.Hour, -time.Hour, "o.test").WithKey(),
		"unnamed": valid("unnamed", "u.test").WithKey(),
	} {
		m.put(keyring.GroupProxies, keyring.UserSecret(name), value)
	}
	m.put(keyring.AssertionGroup("eu", ""), keyring.UserSecret("apps"), valid("eu", "eu.test").WithKey())
	for _, name := range []string{"unset", "apps", "broken", "chain", "early", "old"} {
		m.settings.Certificates = append(m.settings.Certificates, resource.SecretRef{Secret: name})
	}

	wantRows(t, m.list(),
		"apps SECRET VALID [*.apps.test] [] true",
		"apps eu SECRET VALID [eu.test] [] true",
		"broken SECRET INVALID [] [] false",
		"chain SECRET INVALID [c.test] [] true",
		"early SECRET INVALID [e.test] [] true",
		"old SECRET EXPIRED [o.test] [] true",
		"unset SECRET PENDING [] [] false")
}

func TestACMECertificatesAreListedWithTheirFailures(t *testing.T) {
	t.Parallel()
	m := newMesh()
	c := valid("wild", "*.a.test")
	m.put(keyring.GroupProxies, "acme:certificates:ca:wildcard_.a.test:wildcard_.a.test.crt", c.PEM)
	m.put(keyring.GroupProxies, "acme:certificates:ca:wildcard_.a.test:wildcard_.a.test.key", c.KeyPEM)
	m.ACMEHosts = []string{"*.a.test", "b.test", "c.test"}
	m.ACMEFailures = []*iapmeshv1.Warning{{Subject: "*.a.test", Text: "no renewal"}, {Subject: "b.test", Text: "NXDOMAIN"}}

	resp := m.list()
	wantRows(t, resp, "*.a.test ACME VALID [*.a.test] [] true", "b.test ACME PENDING [b.test] [] false",
		"c.test ACME PENDING [c.test] [] false")
	for i, want := range []string{"no renewal", "NXDOMAIN", ""} {
		if got := resp.Certificates[i].Problem; got != want {
			t.Errorf("problem of %s = %q, want %q", resp.Certificates[i].Name, got, want)
		}
	}
}

func TestListNamesProxiesWhoseFilesAreNotKnown(t *testing.T) {
	t.Parallel()
	m := newMesh()
	shared := valid("shared", "b.test", "a.test")
	m.addProxy("one", reportOf(shared))
	m.addProxy("two", reportOf(certtest.Server("old", 2*time.Hour, -time.Hour, "0.test"), shared))
	m.addProxy("without-files", reportOf())
	m.addProxy("previous", &iapmeshv1.CertificateFiles{Names: []string{"p.test"}})
	m.addProxy("down", nil)
	m.addProxy("private", nil).Private = true
	m.addProxy("behind-nat", nil).Addresses.DialOut = true

	resp := m.list()
	wantRows(t, resp, "FILE UNKNOWN [p.test] [previous] false",
		"/etc/iapmesh/old.crt FILE EXPIRED [0.test] [two] true",
		"/etc/iapmesh/shared.crt FILE VALID [a.test b.test] [one two] true")
	if got := fmt.Sprint(resp.UnreportedProxies, resp.PartlyReportedProxies); got != "[down] [previous]" {
		t.Errorf("unreported and partly reported proxies = %s, want [down] [previous]", got)
	}
}

func TestMalformedReportIsNotTrusted(t *testing.T) {
	t.Parallel()
	report := reportOf(valid("a", "a.test"))
	report.Files[0].Hosts = []uint32{0, 0, 1 << 31}
	report.Files = append(report.Files, make([]*iapmeshv1.CertificateFile, 1000)...)
	certlist.Limit(report)
	if len(report.Files) > 256 {
		t.Errorf("the leader keeps %d files, want at most 256", len(report.Files))
	}

	m := newMesh()
	m.addProxy("px", report)
	wantRows(t, m.list(), "/etc/iapmesh/a.crt FILE VALID [a.test] [px] true")
}

func TestReportStaysSmall(t *testing.T) {
	t.Parallel()
	var many []certtest.Certificate
	for i := range 200 {
		many = append(many, valid(fmt.Sprint("app", i), fmt.Sprintf("app%d.test", i)))
	}

	if size := proto.Size(reportOf(many[0])); size > 150 {
		t.Errorf("a report with one file has %d bytes, want at most 150", size)
	}
	report := reportOf(many...)
	if size := proto.Size(report); size > 12<<10 {
		t.Errorf("a report with 200 files has %d bytes, want at most 12 KiB", size)
	}

	m := newMesh()
	m.addProxy("px", report)
	if got := m.list().PartlyReportedProxies; len(got) != 1 {
		t.Errorf("partly reported proxies = %q, want px", got)
	}
}

func TestResponseForThousandsOfProxiesFitsIntoOneMessage(t *testing.T) {
	t.Parallel()
	shared := reportOf(valid("shared", "a.test"))
	same, different := newMesh(), newMesh()
	for i := range 3000 {
		own := proto.CloneOf(shared)
		own.Names[0] = fmt.Sprint(strings.Repeat("a", 2000), i)
		same.addProxy(fmt.Sprint("px-", i), shared)
		different.addProxy(fmt.Sprint("px-", i), own)
	}

	if got := same.list().Certificates; len(got) != 1 || got[0].ProxyCount != 3000 || len(got[0].Proxies) != 100 {
		t.Errorf("got %d certificates, want one that counts 3000 proxies and names 100", len(got))
	}
	resp := different.list()
	if size := proto.Size(resp); size > 4<<20 || len(resp.Certificates)+int(resp.Omitted) != 3000 {
		t.Errorf("got %d bytes with %d certificates and %d omitted, want at most 4 MiB and 3000 in total", size,
			len(resp.Certificates), resp.Omitted)
	}
}
