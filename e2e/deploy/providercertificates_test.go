package deploy_test

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const settingsWithCertificate = `
import {
  to = iapmesh_settings.mesh
  id = "mesh"
}

resource "iapmesh_settings" "mesh" {
  issuer       = "https://auth.example.com"
  sign_in_host = "auth.example.com"
  certificates = [{ secret = iapmesh_secret.apps_certificate.name }]
}
`

// TestTerraformAddsAndRenewsCertificate applies the example in docs/certificates.md.
func TestTerraformAddsAndRenewsCertificate(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)
	tf := newTerraform(t, append(m.Env, "IAPMESH_PROFILE="+m.Profile))

	page := must.Get(os.ReadFile("../docs/certificates.md"))
	secret := regexp.MustCompile("(?s)```hcl\n(.*?)```").FindSubmatch(page)[1]
	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"),
		usesProvider+string(secret)+settingsWithCertificate+routeWith("shop", ""))
	tf.run("init")

	for _, summary := range []string{"2 added, 1 changed", "0 added, 1 changed"} {
		cert := certtest.Server("shop", time.Hour, 90*certtest.Day, "auth.example.com", "shop.example.com")
		harness.WriteFile(t, filepath.Join(tf.dir, "fullchain.pem"), cert.PEM)
		harness.WriteFile(t, filepath.Join(tf.dir, "privkey.pem"), cert.KeyPEM)
		tf.run("apply -auto-approve", summary)

		dialer := tls.Dialer{Config: &tls.Config{ServerName: "shop.example.com", RootCAs: x509.NewCertPool()}}
		dialer.Config.RootCAs.AddCert(cert.Certificate)
		for _, region := range m.Regions {
			harness.Eventually(t, 30*time.Second, region.Name+" serves the certificate", func() error {
				conn, err := dialer.DialContext(t.Context(), "tcp", region.Proxy)
				if err != nil {
					return err
				}
				return conn.Close()
			})
		}
	}
	tf.run("plan -detailed-exitcode", "No changes")
}
