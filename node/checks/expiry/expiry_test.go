package expiry_test

import (
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/expiry"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	day  = certtest.Day
	year = 365 * day

	soon    = "certificate_expires "
	expired = "certificate_file "
)

// cert returns a PEM certificate that was issued a year ago and expires after left.
func cert(name string, left time.Duration) string { return certtest.New(name, year, left).PEM }

// expect checks that there is one warning per pattern. A pattern is the warning's kind, a space, and a part
// of its text.
func expect(t *testing.T, got []*iapmeshv1.Warning, patterns ...string) {
	t.Helper()
	if len(patterns) == 1 && patterns[0] == "" {
		patterns = nil
	}
	if len(got) != len(patterns) {
		t.Fatalf("warnings = %v, want %q", got, patterns)
	}

	for i, pattern := range patterns {
		kind, text, _ := strings.Cut(pattern, " ")
		if warn.DefaultCode(got[i].Kind) != kind || !strings.Contains(got[i].Text, text) {
			t.Errorf("warning = %v, want %q", got[i], pattern)
		}
	}
}

// watchFile returns a function that replaces a certificate file's content, and returns the file's warnings
// at the given time from now.
func watchFile(t *testing.T, use expiry.Use, forHost bool) func(string, time.Duration) []*iapmeshv1.Warning {
	path := filepath.Join(t.TempDir(), "tls.crt")
	local := &expiry.Local{Files: []expiry.File{{Field: "tls", Path: path, Use: use}}}
	var hostFiles []string
	if forHost {
		hostFiles = []string{path}
	}

	return func(content string, after time.Duration) []*iapmeshv1.Warning {
		must.Do(t, os.WriteFile(path, []byte(content), 0o600))
		return local.FileWarnings(time.Now().Add(after), hostFiles)
	}
}

func TestExpiringCAInBundleWarnsUnlessItHasSuccessor(t *testing.T) {
	t.Parallel()
	var roots string
	for i := range 20 {
		roots += cert(fmt.Sprint("root ", i), time.Duration(i-5)*4*day)
	}

	for name, tc := range map[string]struct{ bundle, want string }{
		"far from expiry":       {cert("a", 31*day), ""},
		"expires soon":          {cert("a", 29*day), soon + `"a" expires at`},
		"issued for one day":    {certtest.New("a", 0, day).PEM, soon + `"a" expires at`},
		"expired long ago":      {cert("a", -100*day), expired + `"a" expired at`},
		"all expired":           {cert("a", -day) + cert("b", -2*day), expired + `"a" expired at`},
		"beside its successor":  {cert("a", day) + cert("a", year), ""},
		"expired, with one":     {cert("a", -day) + cert("a", year), ""},
		"successor expires too": {cert("a", day) + cert("a", 2*day), soon + `"a" expires at`},
		"successor starts late": {cert("a", day) + certtest.New("a", -3*day, year).PEM, soon + `"a" expires at`},
		"beside another CA":     {cert("b", year) + cert("a", day), soon + `"a" expires at`},
		"just expired, beside":  {cert("b", year) + cert("a", -day), soon + `"a" expired at`},
		"long expired, beside":  {cert("b", year) + cert("a", -8*day), ""},
		"a system's roots":      {roots, ""},
		"no certificate":        {"nonsense", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			expect(t, watchFile(t, expiry.Trusted, false)(tc.bundle, 0), tc.want)
		})
	}
}

func TestExpiringClientOrServerCertificateChainCausesWarning(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		use         expiry.Use
		forHost     bool
		chain, want string
	}{
		"far from expiry":      {expiry.Client, false, cert("a", 15*day), ""},
		"expires soon":         {expiry.Client, false, cert("a", 13*day) + cert("ca", year), soon + `"a" expires`},
		"expired":              {expiry.Client, false, cert("a", -day) + cert("ca", year), expired + `"a" expired`},
		"its CA expires first": {expiry.Client, false, cert("a", year) + cert("ca", day), soon + `"ca" in its chain`},
		"valid for an hour":    {expiry.Client, false, certtest.New("a", 30*time.Minute, 30*time.Minute).PEM, ""},
		"and not renewed":      {expiry.Client, false, certtest.New("a", 55*time.Minute, 5*time.Minute).PEM, soon},
		"reported for a host":  {expiry.Server, true, cert("a", day), ""},
		"its chain is not":     {expiry.Server, true, cert("a", year) + cert("ca", day), soon + `"ca" in its chain`},
		"for no route":         {expiry.Server, false, cert("a", day), soon + `"a" expires`},
		"six days, renewed":    {expiry.Server, false, certtest.New("a", 4*day, 2*day).PEM, ""},
		"six days, overdue":    {expiry.Server, false, certtest.New("a", 6*day-time.Hour, time.Hour).PEM, soon},
		"reported as expired":  {expiry.Server, false, cert("a", -day), ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			expect(t, watchFile(t, tc.use, tc.forHost)(tc.chain, 0), tc.want)
		})
	}
}

func TestRenewedCertificateWarnsOnlyWhenOverdue(t *testing.T) {
	t.Parallel()
	for _, use := range []expiry.Use{expiry.Client, expiry.Trusted} {
		check := watchFile(t, use, false)
		expect(t, check(certtest.New("a", 2*day, day).PEM, 0), soon)

		renewed := certtest.New("a", 0, 3*day).PEM
		expect(t, check(renewed, 0))
		expect(t, check(renewed, 2*day))
		expect(t, check(renewed, 3*day-time.Hour), soon)
	}
}

func TestExpiryWarningForFileLoadedAtStartupPersistsUntilRestart(t *testing.T) {
	t.Parallel()
	check := watchFile(t, expiry.TrustedAtStart, false)
	expect(t, check(cert("a", day), 0), soon+"restart the node")
	expect(t, check(cert("a", year), 0), soon+"restart the node")
}

func viewOf(t *testing.T, yaml string, contents keyring.Contents) *state.View {
	t.Helper()
	yaml = "{kind: Settings, name: mesh, issuer: 'https://auth.test', sign_in_host: auth.test}\n" + yaml
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	must.Do(t, err)
	config, err := resource.Compile(docs, nil)
	must.Do(t, err)
	return &state.View{Config: config, Keyring: keyring.NewSnapshot(revision.Revision{}, contents)}
}

func route(name, upstreamFields string) string {
	return fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%[1]s.test], allow: [{anyone: true}], "+
		"upstreams: [{url: 'https://app.test', %s}]}\n", name, upstreamFields)
}

func samlProvider(attributes string, left time.Duration) string {
	der := base64.StdEncoding.EncodeToString(certtest.New("idp", year, left).Raw)
	return fmt.Sprintf("---\n{kind: IdentityProvider, name: corp, saml: {metadata: %q}}\n",
		`<EntityDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata" entityID="idp" `+attributes+`>`+
			`<IDPSSODescriptor><KeyDescriptor><KeyInfo><X509Data><X509Certificate>`+der+
			`</X509Certificate></X509Data></KeyInfo></KeyDescriptor><SingleSignOnService Location="https://idp.test" `+
			`Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-Redirect"/></IDPSSODescriptor></EntityDescriptor>`)
}

func TestExpiringSAMLMetadataOrSigningCertificateCausesWarning(t *testing.T) {
	t.Parallel()
	until := func(left time.Duration) string {
		return `validUntil="` + time.Now().Add(left).UTC().Format(time.RFC3339) + `"`
	}
	for name, tc := range map[string]struct{ provider, want string }{
		"current":                 {samlProvider(until(year), year), ""},
		"validUntil is near":      {samlProvider(until(day), year), soon + "the metadata expires at"},
		"validUntil has passed":   {samlProvider(until(-day), year), expired + "the metadata expired at"},
		"signer expires":          {samlProvider("", day), soon + `"idp" expires at`},
		"signer has just expired": {samlProvider("", -day), soon + `"idp" expired at`},
		"signer expired long ago": {samlProvider("", -100*day), ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			expect(t, new(expiry.Resources).Warnings(viewOf(t, tc.provider, keyring.Contents{}), time.Now()), tc.want)
		})
	}
}

func TestExpiryWarningsForManyRoutesAreCappedAt20(t *testing.T) {
	t.Parallel()
	var shared, separate string
	ca := cert("shared", day)
	for i := range 25 {
		name := fmt.Sprintf("r%02d", i)
		shared += route(name, fmt.Sprintf("ca: %q", ca))
		separate += route(name, fmt.Sprintf("ca: %q", cert(name, day)))
	}

	var watch expiry.Resources
	expect(t, watch.Warnings(viewOf(t, shared, keyring.Contents{}), time.Now()),
		soon+"It is also in Route/r01, Route/r02, Route/r03 and 21 more")

	got := watch.Warnings(viewOf(t, separate, keyring.Contents{}), time.Now())
	if len(got) != 21 || !strings.Contains(got[20].Text, "5 more certificates") {
		t.Errorf("warnings = %v, want 20 and one that counts the rest", got)
	}
}

func TestApplyWarnsOfExpiryOnlyForChangedResources(t *testing.T) {
	t.Parallel()
	v := viewOf(t, route("new", fmt.Sprintf("ca: %q", cert("a", day)))+
		route("old", fmt.Sprintf("ca: %q", cert("b", day))), keyring.Contents{})

	got := expiry.OfChanges(v.Config, []*iapmeshv1.ResourceChange{{Kind: "Route", Name: "new", Action: "created"},
		{Kind: "Route", Name: "old", Action: "unchanged"}, {Kind: "Route", Name: "gone", Action: "deleted"}}, time.Now())
	if len(got) != 1 || !strings.HasPrefix(got[0].Text, `Route/new: upstreams[0].ca: the certificate "a" expires`) {
		t.Errorf("OfChanges = %v, want one warning, about the created route", got)
	}
}

func TestExpiringTokenIssuerCAWarnsForActiveKey(t *testing.T) {
	t.Parallel()
	token, later := &keyring.TokenRule{CA: cert("a", day)}, time.Now().Add(year)
	v := viewOf(t, "", keyring.Contents{Keys: map[string]*keyring.Key{
		"1": {Name: "fleet", State: keyring.KeyActive, Token: token, ExpiresAt: later},
		"2": {Name: "former", State: keyring.KeyRevoked, Token: &keyring.TokenRule{CA: cert("b", day)}},
	}})
	expect(t, new(expiry.Resources).Warnings(v, time.Now()), soon+"key fleet: the CA of its token issuer")
}

// plainSecrets treats a secret's ciphertext as its value, and counts the calls of Open.
type plainSecrets struct{ opened int }

func (p *plainSecrets) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	p.opened++
	return s.Secrets[group+"/"+name].Ciphertext, nil
}

func TestCertificatesInUsedSecretsWarnOfExpiry(t *testing.T) {
	t.Parallel()
	contents := keyring.Contents{Secrets: map[string]*keyring.Secret{}, Nodes: map[string]*keyring.Node{
		"px": {ID: "px", Region: "eu", State: keyring.NodeActive, Roles: []keyring.Role{keyring.RoleProxy}}}}
	for name, left := range map[string]time.Duration{"client": -day, "saml": day, "unused": day} {
		c := certtest.New(name, year, left)
		contents.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret(name)] = &keyring.Secret{
			Ciphertext: []byte(c.KeyPEM + c.PEM)}
	}
	v := viewOf(t, route("app", "client_certificate: {secret: client}")+
		route("other", "client_certificate: {secret: missing}")+samlProvider("", year), contents)

	secrets := &plainSecrets{}
	local := &expiry.Local{NodeID: "px", Secrets: secrets}
	for range 2 {
		expect(t, local.SecretWarnings(v, time.Now()), expired+"secret client (client_certificate of route app)",
			soon+"secret saml (the mesh's SAML key)")
	}
	if secrets.opened != 2 {
		t.Errorf("Open was called %d times, want 2: once for each secret in use", secrets.opened)
	}
}

func TestStoredCertificateWarnsOfIssuerExpiryButNotLeafExpiry(t *testing.T) {
	t.Parallel()
	secret := &keyring.Secret{}
	v := viewOf(t, "", keyring.Contents{
		Secrets: map[string]*keyring.Secret{keyring.GroupProxies + "/" + keyring.UserSecret("apps"): secret},
		Nodes:   map[string]*keyring.Node{"px": {ID: "px", Roles: []keyring.Role{keyring.RoleProxy}}}})
	v.Config.Settings.Certificates = []resource.SecretRef{{Secret: "apps"}}
	local := &expiry.Local{NodeID: "px", Secrets: &plainSecrets{}}

	secret.Ciphertext = []byte(cert("leaf", day) + cert("issuer", year))
	expect(t, local.SecretWarnings(v, time.Now()))

	secret.Ciphertext = []byte(cert("leaf", year) + cert("issuer", day))
	expect(t, local.SecretWarnings(v, time.Now()), soon+"secret apps (certificates in Settings)")
}
