package e2e_test

import (
	"bytes"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// TestSAMLInteropSignsInAndOutWithRealProvider signs in and out with the SAML provider in apps/saml.mjs, which verifies the mesh's
// signatures and encrypts its own responses.
func TestSAMLInteropSignsInAndOutWithRealProvider(t *testing.T) {
	apps := os.Getenv("IAPMESH_APPS")
	if apps == "" {
		t.Skip("make e2e-apps runs this test")
	}
	m := harness.StartMesh(t)
	west := m.In("eu-west")
	client := filepath.Join(m.Dir, "client.pem")
	provider := startSAML(m, apps, client, west)

	text, err := os.ReadFile(m.MeshYAML)
	if err != nil {
		t.Fatal(err)
	}
	authority, err := os.ReadFile(m.CAFile)
	if err != nil {
		t.Fatal(err)
	}

	before, route, _ := strings.Cut(string(text), "name: billing")
	changed := before + "name: billing" + strings.NewReplacer("[dev]", "[corp]", "dev/", "corp/").Replace(route) + `
---
kind: IdentityProvider
name: corp
saml:
  metadata_url: ` + provider + `/metadata
  groups_attribute: http://schemas.passportjs.com/groups
  ca: |
    ` + strings.ReplaceAll(strings.TrimSpace(string(authority)), "\n", "\n    ") + "\n"
	if err := os.WriteFile(m.MeshYAML, []byte(changed), 0o600); err != nil {
		t.Fatal(err)
	}
	if out := m.Run("apply", "-f", m.MeshYAML, "--wait"); strings.Contains(out, "users cannot sign in") {
		t.Errorf("apply warns that users cannot sign in, want no such warning:\n%s", out)
	}

	p := m.Person("ana")
	harness.Eventually(t, harness.DoneWithin, "the mesh has a certificate for SAML", func() error {
		page, err := p.Tries(west, m.Hosts.SignIn, "/.iapmesh/saml")
		found := regexp.MustCompile(`<X509Certificate[^>]*>([^<]+)<`).FindSubmatch(page.Body)
		if err != nil || found == nil {
			return fmt.Errorf("%w: %d %s", err, page.Status, page.Body)
		}
		return os.WriteFile(client, fmt.Appendf(nil, "-----BEGIN CERTIFICATE-----\n%s\n-----END CERTIFICATE-----\n",
			found[1]), 0o600)
	})

	billing := west.URL(m.Hosts.Billing, "/invoices")
	page := p.Sends(p.Opens(billing))
	if page.StatusCode != http.StatusOK || page.Request.URL.String() != billing {
		t.Fatalf("sign-in ended at %s with status %d, want %v and 200", page.Request.URL, page.StatusCode, billing)
	}
	if a, err := harness.ReadAnswer(page); err != nil || !bytes.Contains(a.Body, []byte("eva@corp.example")) {
		t.Errorf("application response = %s, error %v; want it to name eva@corp.example", a.Body, err)
	}

	left := p.Sends(p.Opens(west.URL(m.Hosts.Billing, "/.iapmesh/sign_out")))
	_, to, _ := strings.Cut(left.Header.Get("Refresh"), "url=")
	if a, err := harness.ReadAnswer(p.Opens(to)); err != nil || !bytes.Contains(a.Body, []byte("signed out of corp, too")) {
		t.Errorf("page after the sign-out = %s, error %v; want \"signed out of corp, too\"", a.Body, err)
	}

	// This time, the sign-out starts at the identity provider.
	p.Sends(p.Opens(billing))
	p.Asks(west, m.Hosts.Billing, "/hello", http.StatusOK)
	if page := p.Opens(provider + "/sign_out"); !strings.HasPrefix(page.Request.URL.String(), provider) ||
		page.StatusCode != http.StatusOK {
		a, _ := harness.ReadAnswer(page)
		t.Errorf("provider-initiated sign-out ended at %s with status %d, want the provider's page and 200: %s",
			a.URL, a.Status, a.Body)
	}
	p.Asks(west, m.Hosts.Billing, "/hello", http.StatusUnauthorized)

	// Repeat in a real browser, which has its own rules for sending cookies with a cross-site form.
	path, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}
	b := openBrowser(t, m, path)
	b.visits(billing)
	b.arrives(billing)
	b.reads("eva@corp.example")
	b.visits(west.URL(m.Hosts.Billing, "/.iapmesh/sign_out"))
	b.does("confirm", chromedp.Click(`form button`))
	b.arrives(west.URL(m.Hosts.SignIn, "/.iapmesh/sign_out/complete"))
	b.reads("signed out of corp, too")
}

// startSAML starts the SAML identity provider and returns its URL. client is the file from which the
// provider will read the mesh's certificate.
func startSAML(m *harness.DevMesh, apps, client string, users harness.Region) string {
	m.T.Helper()
	authority, err := ca.Open(filepath.Dir(m.CAFile))
	if err != nil {
		m.T.Fatal(err)
	}
	cert, key, err := authority.WriteLeaf(m.Dir, "corp", "127.0.0.1")
	if err != nil {
		m.T.Fatal(err)
	}

	signingCert, signingKey := writeRSA(m.T, m.Dir)
	address := netip.MustParseAddrPort(harness.FreeAddress(m.T))
	config, err := json.Marshal(map[string]any{
		"port": address.Port(), "cert": cert, "key": key, "signingCert": signingCert, "signingKey": signingKey,
		"client": client, "entityID": "https://" + m.Hosts.SignIn + "/.iapmesh/saml",
		"callback": users.URL(m.Hosts.SignIn, "/.iapmesh/callback"),
		"signOut":  users.URL(m.Hosts.SignIn, "/.iapmesh/saml/sign_out"),
		"user": map[string]any{"id": "eva", "displayName": "Eva", "name": map[string]string{},
			"emails": []map[string]string{{"value": "eva@corp.example"}}, "groups": []string{"finance", "staff"}},
	})
	file := filepath.Join(m.Dir, "saml.json")
	if err = errors.Join(err, os.WriteFile(file, config, 0o600)); err != nil {
		m.T.Fatal(err)
	}

	out := harness.StartProcess(m.T.(*testing.T), m, "node", filepath.Join(apps, "saml.mjs"), file).Stdout.(*harness.Output)
	c := dev.Client(dev.Config{CA: m.Roots})
	defer c.CloseIdleConnections()
	harness.Eventually(m.T, harness.ReadyWithin, "the SAML provider answers", func() error {
		answer, err := c.Get("https://" + address.String() + "/metadata")
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return answer.Body.Close()
	})
	return "https://" + address.String()
}

// writeRSA writes an RSA key and a self-signed certificate.
func writeRSA(t testing.TB, dir string) (cert, key string) {
	t.Helper()
	private, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}

	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "corp"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour)}
	signing := certtest.SelfSignedWithKey(template, private)

	cert, key = filepath.Join(dir, "signing.pem"), filepath.Join(dir, "signing-key.pem")
	err = errors.Join(
		os.WriteFile(cert, []byte(signing.PEM), 0o600),
		os.WriteFile(key, pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY",
			Bytes: x509.MarshalPKCS1PrivateKey(private)}), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	return cert, key
}
