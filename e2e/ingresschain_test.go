package e2e_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// sendsTwoIntermediates gives the nodes a certificate chain like Let's Encrypt's: the development CA is
// cross-signed by an intermediate CA, which a new root has signed. It returns the path of that root.
// newHost is the host most recently added to a route; iapmesh dev replaces the chain for it, so the
// function waits for that first.
func sendsTwoIntermediates(m *harness.DevMesh, newHost string) (roots string) {
	t := m.T
	t.Helper()
	file := filepath.Join(m.Dir, "tls.pem")
	var pair tls.Certificate
	harness.Eventually(t, harness.DoneWithin, "dev has issued a certificate for "+newHost, func() (err error) {
		if pair, err = tls.LoadX509KeyPair(file, filepath.Join(m.Dir, "tls-key.pem")); err != nil {
			return err
		}
		return pair.Leaf.VerifyHostname(newHost)
	})

	own, err := x509.ParseCertificate(pair.Certificate[1])
	if err != nil {
		t.Fatal(err)
	}

	root := certtest.SelfSigned(authorityTemplate("root"))
	middle := root.Issue(authorityTemplate("intermediate"))
	// certtest cannot cross-sign: it needs the subject's private key.
	crossSigned := must.Get(x509.CreateCertificate(rand.Reader, own, middle.Certificate, own.PublicKey, middle.Key))

	write := func(path string, chain ...[]byte) (text []byte) {
		for _, der := range chain {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
		}
		if err := os.WriteFile(path, text, 0o600); err != nil {
			t.Fatal(err)
		}
		return text
	}

	roots, pool := filepath.Join(m.Dir, "ingress-roots.pem"), x509.NewCertPool()
	pool.AppendCertsFromPEM(write(roots, root.Raw))
	write(file, pair.Certificate[0], crossSigned, middle.Raw)

	dialer := tls.Dialer{Config: &tls.Config{ServerName: m.Hosts.SignIn, RootCAs: pool}}
	for _, r := range m.Regions {
		harness.Eventually(t, harness.DoneWithin, r.Name+" sends the longer chain", func() error {
			c, err := dialer.DialContext(t.Context(), "tcp", r.Proxy)
			if err != nil {
				return err
			}
			return c.Close()
		})
	}
	return roots
}

// authorityTemplate returns the template of a CA certificate.
func authorityTemplate(name string) *x509.Certificate {
	return &x509.Certificate{SerialNumber: big.NewInt(time.Now().UnixNano()), Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true, IsCA: true, SubjectKeyId: []byte(name)}
}
