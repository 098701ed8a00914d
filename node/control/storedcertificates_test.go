package control_test

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const appsCertificate = "certificates: [{secret: apps}]"

func serverCertificate(hosts ...string) certtest.Certificate {
	return certtest.Server("apps", certtest.Day, 90*certtest.Day, hosts...)
}

func consoleAt(host string) string { return "console: {hosts: [" + host + "], owners: [sso/admins]}" }

func (w *regionFixture) settingsRequest(fields ...string) *iapmeshv1.ApplyRequest {
	fields = append(fields, `kind: Settings, name: mesh, issuer: "https://auth.test", sign_in_host: auth.test`)
	return apply(w.t, "{"+strings.Join(fields, ", ")+"}\n---\n"+ssoProvider)
}

func (w *regionFixture) applySettings(fields ...string) (*control.Applied, error) {
	return w.Apply(w.t.Context(), "admin/ana", w.settingsRequest(fields...))
}

func wantWarningWith(t *testing.T, applied *control.Applied, text string) {
	t.Helper()
	if !strings.Contains(strings.Join(applied.Warnings, "\n"), text) {
		t.Errorf("warnings = %q, want %q", applied.Warnings, text)
	}
}

func TestInvalidCertificateIsRejectedByApplyAndSetSecret(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	good, other := serverCertificate("app.test"), serverCertificate("other.test")
	block := func(kind string) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: []byte("not DER")}))
	}
	client := certtest.SelfSigned(&x509.Certificate{DNSNames: []string{"app.test"}, NotAfter: good.NotAfter,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}})
	valid := func(age, left time.Duration) string {
		return certtest.Server("apps", age, left, "app.test").WithKey()
	}
	issued := certtest.New("CA", time.Hour, time.Hour).Issue(good.Certificate)
	previousCA := certtest.New("Previous CA", time.Hour, time.Hour)
	console := consoleAt("console.admin.test")

	for name, c := range map[string]struct{ value, says string }{
		"password":         {"hunter2", "no PEM certificate found: convert other formats, such as PFX"},
		"no key":           {good.PEM, "no complete PRIVATE KEY"},
		"mismatched key":   {good.PEM + other.KeyPEM, "does not match"},
		"encrypted key":    {good.PEM + block("ENCRYPTED PRIVATE KEY"), "it is encrypted"},
		"two keys":         {good.WithKey() + other.WithKey(), "2 private keys"},
		"wrong order":      {other.PEM + good.WithKey(), "the order is wrong"},
		"malformed chain":  {good.WithKey() + block("CERTIFICATE"), "certificate 2 in secret apps"},
		"truncated chain":  {good.WithKey() + other.PEM[:200], "incomplete or damaged"},
		"wrong chain":      {issued.WithKey() + previousCA.PEM, "no certificate in its chain signed it"},
		"expired":          {valid(2*certtest.Day, -certtest.Day), "it expired at"},
		"not yet valid":    {valid(-certtest.Day, 2*certtest.Day), "not valid before"},
		"no names":         {serverCertificate().WithKey(), "no subjectAltName"},
		"only for clients": {client.WithKey(), "serverAuth"},
		"console":          {serverCertificate("Console.admin.test").WithKey(), "impersonate the console"},
		"console wildcard": {serverCertificate("*.admin.test").WithKey(), "impersonate the console"},
	} {
		must.Get(w.applySettings(console))
		must.Do(t, w.setSecret("apps", []byte(c.value)))
		wantKind(t, name+", newly named", errOf2(w.applySettings(console, appsCertificate)), fault.Invalid, c.says)

		must.Do(t, w.setSecret("apps", []byte(good.KeyPEM+good.PEM)))
		must.Get(w.applySettings(console, appsCertificate))
		before := w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret("apps")]
		err := w.setSecret("apps", []byte(c.value))
		wantKind(t, name+", replaced", err, fault.Invalid, c.says)

		if w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret("apps")] != before {
			t.Errorf("%s: the refused value was stored", name)
		}
		if text := fmt.Sprint(err); strings.Contains(text, "hunter2") || strings.Contains(text, "-----") {
			t.Errorf("%s: the error contains the value: %s", name, text)
		}
	}
}

func TestClientCertificateMustBeKeyPair(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.proxyIn("eu-west", "eu-1")
	good, other := serverCertificate(), serverCertificate()
	block := func(kind string) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: []byte("not DER")}))
	}
	must.Do(t, w.setSecret("cli", []byte(good.WithKey())))
	must.Get(w.applySettings())
	must.Get(w.Apply(t.Context(), "admin/ana", apply(t, `{kind: Route, name: api, hosts: [api.test], `+
		`identity_providers: [sso], allow: [{groups: [sso/admins]}], `+
		`upstreams: [{url: "https://10.0.0.1", region: eu-west, client_certificate: {secret: cli}}]}`)))

	for name, c := range map[string]struct{ value, says string }{
		"PFX":            {"0\x82\x0a\x01", "PFX"},
		"PKCS #7":        {block("PKCS7") + good.KeyPEM, "PFX"},
		"no key":         {good.PEM, "no complete PRIVATE KEY"},
		"mismatched key": {good.PEM + other.KeyPEM, "does not match"},
		"encrypted key":  {good.PEM + block("ENCRYPTED PRIVATE KEY"), "Route/api uses this secret"},
	} {
		wantKind(t, name, w.setSecret("cli", []byte(c.value)), fault.Invalid, c.says)
		wantKind(t, name+", in the upstream's region", errOf2(w.set("cli", "eu-west", c.value)), fault.Invalid,
			c.says)
	}

	for name, value := range map[string]string{
		"no host names": other.WithKey(),
		"expired":       certtest.Server("cli", 2*certtest.Day, -certtest.Day).WithKey(),
		"no chain":      certtest.New("CA", time.Hour, time.Hour).Issue(good.Certificate).WithKey(),
		"two keys":      good.WithKey() + other.KeyPEM,
	} {
		if err := w.setSecret("cli", []byte(value)); err != nil {
			t.Errorf("%s: %v, want the value accepted", name, err)
		}
	}
	if _, err := w.set("cli", "us-east", "hunter2"); err != nil {
		t.Errorf("copy for a region without the upstream: %v, want the value accepted", err)
	}
}

func TestRenewalThatLosesHostOrIntermediateNeedsForce(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.proxyIn("eu-west", "eu-1")
	ca := certtest.New("Root", time.Hour, time.Hour).Issue(certtest.New("CA", time.Hour, time.Hour).Certificate)
	leaf := ca.Issue(serverCertificate("auth.test").Certificate)
	stored := func() *keyring.Secret {
		return w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret("apps")]
	}
	must.Get(w.applySettings(appsCertificate))

	for says, value := range map[string]string{
		"does not cover auth.test":                serverCertificate("other.test").WithKey(),
		`lacks the certificate of its CA "CN=CA"`: leaf.WithKey(),
	} {
		must.Do(t, w.setSecret("apps", []byte(leaf.WithKey()+ca.PEM)))
		before := stored()

		wantKind(t, "for all regions", w.setSecret("apps", []byte(value)), fault.Invalid, says)
		wantKind(t, "for one region", errOf2(w.set("apps", "eu-west", value)), fault.Invalid, says)
		if stored() != before {
			t.Errorf("%s: the refused value was stored", says)
		}

		forced := secrets.Value{Secret: secrets.Name{Group: keyring.GroupProxies, Name: "apps"},
			Bytes: []byte(value), Force: true}
		must.Get(w.Secrets.SetValue(t.Context(), "admin/ana", forced))
		if stored() == before {
			t.Errorf("%s: the forced value was not stored", says)
		}
	}
}

func TestSettingsCanReferenceCertificateBeforeItIsStored(t *testing.T) {
	t.Parallel()
	w := startRegions(t)

	wantWarningWith(t, must.Get(w.applySettings(appsCertificate)), "there is no secret apps")
	wantKind(t, "an invalid value", w.setSecret("apps", []byte("x")), fault.Invalid, "Settings/mesh lists")
	must.Do(t, w.setSecret("apps", []byte(serverCertificate("app.test").WithKey())))
}

func TestConsoleHostCoveredByStoredCertificateIsRejected(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	must.Get(w.set("apps", "us-east", serverCertificate("*.apps.test").WithKey()))
	must.Get(w.applySettings(appsCertificate))

	_, err := w.applySettings(appsCertificate, consoleAt("console.apps.test"))
	wantKind(t, "a covered host", err, fault.Invalid, "secret apps --region us-east covers console.apps.test")
	if got := diag.Secret.Names(fault.InfoOf(err).Objects); !slices.Equal(got, []string{"apps"}) {
		t.Errorf("the error is about secrets %q, want apps", got)
	}

	must.Get(w.applySettings(appsCertificate, consoleAt("console.admin.apps.test")))
}

func TestExpiredCertificateDoesNotBlockUnrelatedChanges(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	must.Do(t, w.setSecret("apps", []byte(certtest.Server("apps", certtest.Day, time.Hour, "a.test").WithKey())))
	must.Do(t, w.setSecret("next", []byte(serverCertificate("b.test").WithKey())))
	must.Get(w.applySettings(appsCertificate))
	w.pass(2 * time.Hour)

	applied := must.Get(w.applySettings("certificates: [{secret: next}, {secret: apps}]", consoleAt("c.test")))
	wantWarningWith(t, applied, "secret apps: it expired at")

	must.Get(w.applySettings())
	wantKind(t, "naming it again", errOf2(w.applySettings(appsCertificate)), fault.Invalid, "it expired at")

	undo := w.settingsRequest(appsCertificate)
	undo.Via = confighistory.ViaUndo
	wantWarningWith(t, must.Get(w.Apply(t.Context(), "admin/ana", undo)), "secret apps: it expired at")
}

func TestLastCopyOfCertificateCannotBeDeleted(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	value := serverCertificate("app.test").WithKey()
	deleteGlobal := func() error { return errOf2(w.DeleteSecret(t.Context(), "admin/ana", "apps")) }
	must.Do(t, w.setSecret("apps", []byte(value)))
	must.Get(w.applySettings(appsCertificate))

	wantKind(t, "the only copy", deleteGlobal(), fault.Conflict, "Settings/mesh refers to it")

	must.Get(w.set("apps", "us-east", value))
	must.Do(t, deleteGlobal())
	if warnings := must.Get(w.applySettings(appsCertificate)).Warnings; slices.ContainsFunc(warnings,
		func(text string) bool { return strings.Contains(text, "secret apps") }) {
		t.Errorf("warnings = %q, want none about a regional certificate", warnings)
	}
	wantKind(t, "the regional copy", w.unset("apps", "us-east"), fault.Conflict, "Settings/mesh refers to it")

	must.Get(w.applySettings())
	must.Do(t, w.unset("apps", "us-east"))
}

func TestCertificateForPrivateRegionIsRefused(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	value := serverCertificate("app.test").WithKey()
	must.Get(w.set("early", "plant", value))
	must.Get(w.applySettings("certificates: [{secret: early}]"))
	w.issue(private)

	wantKind(t, "replaced", errOf2(w.set("early", "plant", value)), fault.Invalid, "private region")
	wantWarningWith(t, must.Get(w.applySettings("certificates: [{secret: early}]")), "private region")

	must.Get(w.set("apps", "plant", value))
	wantKind(t, "newly named", errOf2(w.applySettings(appsCertificate)), fault.Invalid, "private region")
}

func TestRevocationNamesExposedCertificates(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	eu, us := w.proxyIn("eu-west", "eu-1"), w.proxyIn("us-east", "us-1")
	plant := w.inPlant(w.issue(private), "plant-1")
	aggregator := newJoiner(t, w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	}), "audit-1", "eu-west", iapmeshv1.Role_ROLE_AGGREGATOR)
	aggregator.body.Features = feature.All().Names()
	must.Get(w.Provision.Join(t.Context(), aggregator.attempt()))
	must.Get(w.Provision.Confirm(t.Context(), aggregator.id()))

	must.Do(t, w.setSecret("apps", []byte(serverCertificate("*.apps.test").WithKey())))
	must.Do(t, w.setSecret("password", []byte("not a certificate")))
	must.Get(w.set("us", "us-east", serverCertificate("us.test").WithKey()))
	must.Get(w.applySettings("certificates: [{secret: apps}, {secret: us}]"))

	exposed := func(findings []*iapmeshv1.Finding) (secrets []string) {
		for _, f := range findings {
			if f.Code == diag.FindingCertificateExposed {
				secrets = append(secrets, diag.Secret.Names(f.Objects)...)
			}
		}
		return secrets
	}

	snapshot := must.Get(w.Provision.Snapshot())
	for j, want := range map[*joiner][]string{
		eu: {"apps"}, us: {"apps", "us"}, w.firstNode: {"apps", "us"}, plant: nil, aggregator: nil,
	} {
		n := *w.node(j)
		n.State = keyring.NodeRevoked
		if got := exposed(snapshot.Blast([]keyring.Node{n}).Findings); !slices.Equal(got, want) {
			t.Errorf("the dry run for %s lists the exposed certificates %q, want %q", n.Name, got, want)
		}
	}

	revoked := must.Get(w.revocations.Revoke(t.Context(),
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "eu-1"}))
	want := []string{"a revoked node may have read the private key of the certificate for *.apps.test in " +
		`secret apps: get a certificate with a new key, store it with "iapmesh set secret apps --file FILE", and ` +
		"revoke the old certificate at its CA"}
	if !slices.Equal(revoked.Warnings, want) {
		t.Errorf("warnings = %q, want %q", revoked.Warnings, want)
	}
}

func TestEditorCannotUseStoredCertificate(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	must.Do(t, w.setSecret("apps", []byte(serverCertificate("app.test").WithKey())))
	w.ownerApplies(strings.Replace(settingsWith(""), "name: mesh,", "name: mesh, "+appsCertificate+",", 1))
	if len(w.view().Config.Settings.Certificates) != 1 {
		t.Fatal("the owner's Settings name no certificate")
	}

	w.wantOutOfBounds(errOf2(w.applies(shopRoute("web", "secret_headers: {X-Key: apps}"))), "secret_headers")
	wantKind(t, "Settings", errOf2(w.applies(settingsWith(""))), fault.Denied, "Settings")

	_, err := asEditor(w, iapmeshv1.ConfigService_SetSecret_FullMethodName, w.api.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: "apps", Value: []byte(serverCertificate("shop.test").WithKey())})
	wantKind(t, "set secret", err, fault.Denied, "owner")
}

// Proxies of release 0.8 cannot separate blocks that have a BOM between them.
func TestCertificateSecretIsStoredAsWellFormedPEM(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	c := serverCertificate("app.test")

	for value, want := range map[string]string{
		"\uFEFF" + strings.TrimSpace(c.PEM) + "\uFEFF" + c.KeyPEM: c.WithKey(),
		"\xff\x00binary\r": "\xff\x00binary\r",
	} {
		must.Do(t, w.setSecret("apps", []byte(value)))

		keys := must.Get(w.Controller.View()).Keyring
		got := must.Get(w.Secrets.Member.Open(keys, keyring.GroupProxies, keyring.UserSecret("apps")))
		if string(got) != want {
			t.Errorf("stored value = %q, want %q", got, want)
		}
	}
}
