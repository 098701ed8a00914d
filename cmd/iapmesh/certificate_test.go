package main

import (
	"crypto/x509"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/testkit/certtest"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/nodetest"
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
