package proxy_test

import (
	"crypto/tls"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// certificateStore is a fake store of certificate secrets, whose ciphertext is the plaintext. Its views
// contain the proxies eu, us and private.
type certificateStore struct {
	settings resource.Settings
	secrets  map[string]*keyring.Secret
	opened   int
	err      error // returned by Open
}

func (s *certificateStore) Open(k *keyring.Snapshot, group, name string) ([]byte, error) {
	s.opened++
	return k.Secrets[group+"/"+name].Ciphertext, s.err
}

func (s *certificateStore) put(group, name string, c certtest.Certificate) {
	if ref := (resource.SecretRef{Secret: name}); !slices.Contains(s.settings.Certificates, ref) {
		s.settings.Certificates = append(s.settings.Certificates, ref)
	}
	if s.secrets == nil {
		s.secrets = map[string]*keyring.Secret{}
	}

	name = keyring.UserSecret(name)
	s.secrets[group+"/"+name] = &keyring.Secret{RecipientGroup: group, Name: name,
		Ciphertext: []byte(c.WithKey())}
}

func (s *certificateStore) deliver(c *proxy.Certificates, node string) {
	nodes := map[string]*keyring.Node{"eu": {ID: "eu", Region: "eu"}, "us": {ID: "us", Region: "us"},
		"private": {ID: "private", Region: "plant", Private: true}}
	keys := keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Secrets: s.secrets, Nodes: nodes})
	c.Follow(&state.View{Config: &resource.Configuration{Settings: &s.settings}, Keyring: keys}, node, s)
}

func validFor(name string, hosts ...string) certtest.Certificate {
	return certtest.Server(name, time.Hour, time.Hour, hosts...)
}

func expiredFor(name string, hosts ...string) certtest.Certificate {
	return certtest.Server(name, 2*time.Hour, -time.Hour, hosts...)
}

func withoutFiles() *proxy.Certificates {
	return must.Get(proxy.LoadCertificates(nil, func(string) *tls.Certificate { return nil }, nil))
}

// commonNameFor returns the common name of the certificate for a host, or "" if there is none.
func commonNameFor(c *proxy.Certificates, host string) string {
	found, err := c.GetCertificate(&tls.ClientHelloInfo{ServerName: host})
	if err != nil {
		return ""
	}
	return found.Leaf.Subject.CommonName
}

func TestStoredCertificatesRankAfterFilesAndBeforeACME(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	acmeFiles := writePair(t, dir, "acme", "acme.test")
	acme := must.Get(tls.LoadX509KeyPair(acmeFiles.CertFile, acmeFiles.KeyFile))
	c := must.Get(proxy.LoadCertificates([]proxy.CertificateFiles{
		writePair(t, dir, "file", "*.file.test"),
		writePairAt(t, time.Now().Add(-24*time.Hour), filepath.Join(dir, "expired-file"), "moved.test"),
	}, func(name string) *tls.Certificate {
		return map[string]*tls.Certificate{"acme.test": &acme, "a.apps.test": &acme}[name]
	}, nil))

	var store certificateStore
	store.put(keyring.GroupProxies, "old", expiredFor("old", "acme.test", "b.apps.test", "alone.test"))
	store.put(keyring.GroupProxies, "apps", validFor("apps", "*.apps.test", "a.file.test", "Moved.test"))
	store.put(keyring.GroupProxies, "exact", validFor("exact", "c.apps.test", "moved.test"))
	store.deliver(c, "eu")

	for host, want := range map[string]string{
		"a.file.test": "file", "moved.test": "apps", "a.apps.test": "apps", "b.apps.test": "apps",
		"c.apps.test": "exact", "acme.test": "acme", "alone.test": "old", "unknown.test": "file",
	} {
		if got := commonNameFor(c, host); got != want {
			t.Errorf("certificate for %s = %q, want %q", host, got, want)
		}
	}

	if _, source := c.Shown("a.apps.test"); source != "secret apps" {
		t.Errorf("source = %q, want secret apps", source)
	}
	want := []string{"*.apps.test", "*.file.test", "a.file.test", "acme.test", "alone.test", "b.apps.test",
		"c.apps.test", "moved.test"}
	if got := c.Names(); !slices.Equal(got, want) {
		t.Errorf("names = %q, want %q", got, want)
	}
}

func TestClientWithoutSNIGetsValidStoredCertificate(t *testing.T) {
	t.Parallel()
	var store certificateStore
	store.put(keyring.GroupProxies, "old", expiredFor("old", "old.test"))
	store.put(keyring.GroupProxies, "apps", validFor("apps", "app.test"))
	store.settings.Console.Hosts = []string{"console.test"}
	files := []proxy.CertificateFiles{writePair(t, t.TempDir(), "console", "console.test")}
	c := must.Get(proxy.LoadCertificates(files, nil, nil))
	store.deliver(c, "eu")

	if got := commonNameFor(c, ""); got != "apps" {
		t.Errorf("certificate = %q, want apps", got)
	}
}

func TestExpiredStoredCertificateWithReplacementRaisesNoWarning(t *testing.T) {
	t.Parallel()
	var store certificateStore
	store.put(keyring.GroupProxies, "old", expiredFor("old", "app.test"))
	store.put(keyring.GroupProxies, "new", validFor("new", "app.test"))
	c := withoutFiles()
	store.deliver(c, "eu")

	if got := c.Problem(time.Now()); got != "" {
		t.Errorf("Problem() = %q, want none", got)
	}
}

func TestRegionalStoredCertificateOverridesGlobalCertificate(t *testing.T) {
	t.Parallel()
	var store certificateStore
	store.put(keyring.GroupProxies, "apps", validFor("global", "app.test"))
	store.put(keyring.AssertionGroup("us", ""), "apps", validFor("regional", "app.test"))
	store.put(keyring.AssertionGroup("eu", "other"), "apps", validFor("other selector", "app.test"))
	store.put(keyring.AssertionGroup("plant", ""), "apps", validFor("private", "app.test"))

	for node, want := range map[string]string{"eu": "global", "us": "regional", "private": ""} {
		c := withoutFiles()
		store.deliver(c, node)
		if got := commonNameFor(c, "app.test"); got != want {
			t.Errorf("%s serves %q, want %q", node, got, want)
		}
	}
}

func TestStoredCertificatesAreReloadedWhenStateChanges(t *testing.T) {
	t.Parallel()
	store, c := certificateStore{err: errors.New("wrong key")}, withoutFiles()
	store.put(keyring.GroupProxies, "apps", validFor("apps", "app.test"))

	store.deliver(c, "eu")
	if got := c.Problem(time.Now()); !strings.Contains(got, "secret apps: wrong key") {
		t.Errorf("problem = %q, want the decryption error", got)
	}

	store.err = nil
	store.deliver(c, "eu")
	store.deliver(c, "eu")
	if got := commonNameFor(c, "app.test"); got != "apps" || c.Problem(time.Now()) != "" || store.opened != 2 {
		t.Errorf("certificate = %q after %d decryptions, want apps after exactly one retry", got, store.opened)
	}

	store.settings.Certificates = nil
	store.deliver(c, "eu")
	if got := commonNameFor(c, "app.test"); got != "" {
		t.Errorf("certificate after its removal from Settings = %q, want none", got)
	}
}
