package main

import (
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestStatusWarnsOfAnExpiredCertificateFile(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	files := mesh.In("eu-west").Config().TLS.Certificates[0]

	cert := certtest.SelfSigned(&x509.Certificate{NotAfter: time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)})
	must.Do(t, os.WriteFile(files.CertFile, []byte(cert.PEM), 0o600),
		os.WriteFile(files.KeyFile, []byte(cert.KeyPEM), 0o600))

	line.eventually([]string{"browsers may reject a certificate on node eu-west",
		filepath.Base(files.CertFile) + ": it expired at 2020-01-01"}, "status")
}

func TestWrongChainInFileIsRefusedOnlyForNewNode(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line, config := newCommandLine(t, mesh), mesh.In("eu-west").Config()
	files := config.TLS.Certificates[0]

	server := certtest.Server("apps", time.Hour, time.Hour, nodetest.EchoHost)
	cert := certtest.New("CA", time.Hour, time.Hour).Issue(server.Certificate)
	chain := cert.PEM + certtest.New("Previous CA", time.Hour, time.Hour).PEM
	must.Do(t, os.WriteFile(files.CertFile, []byte(chain), 0o600),
		os.WriteFile(files.KeyFile, []byte(cert.KeyPEM), 0o600))

	problem := files.CertFile + ": no certificate in its chain signed it"
	line.eventually([]string{"browsers may reject a certificate on node eu-west", "in its chain signed it"}, "status")

	for dataDir, want := range map[string]string{
		config.DataDir: "warning: browsers may refuse certificate " + problem,
		t.TempDir():    "tls.certificates[0]: browsers would refuse certificate " + problem,
	} {
		text := fmt.Sprintf("{name: %s, region: eu-west, data_dir: %q, listen: {mesh: '127.0.0.1:7443', "+
			"proxy: '127.0.0.1:8443'}, tls: {certificates: [{cert_file: %q, key_file: %q}]}}", config.Name, dataDir,
			files.CertFile, files.KeyFile)
		var out strings.Builder
		run(t.Context(), []string{"check", "--config", "-"}, strings.NewReader(text), &out, &out)

		if got := out.String(); !strings.Contains(got, want) || strings.Count(got, problem) != 1 {
			t.Errorf("check of %s says %q, want %q", dataDir, got, want)
		}
	}
}
