package main

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

func TestStatusWarnsOfAnExpiredCertificateFile(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	files := mesh.In("eu-west").Config().TLS.Certificates[0]

	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{NotAfter: time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	key, _ := x509.MarshalPKCS8PrivateKey(private)

	for file, block := range map[string]*pem.Block{files.CertFile: {Type: "CERTIFICATE", Bytes: cert},
		files.KeyFile: {Type: "PRIVATE KEY", Bytes: key}} {
		if err := os.WriteFile(file, pem.EncodeToMemory(block), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	line.eventually([]string{"browsers may reject a certificate on node eu-west",
		filepath.Base(files.CertFile) + ": it expired at 2020-01-01"}, "status")
}
