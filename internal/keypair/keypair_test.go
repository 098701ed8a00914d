package keypair_test

import (
	"crypto/x509"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// expired returns a certificate that expired in 2020, and its key, both as PEM.
func expired() (cert, key string) {
	c := certtest.SelfSigned(&x509.Certificate{NotAfter: time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)})
	return c.PEM, c.KeyPEM
}

func TestLoadErrorsNameFileAndCause(t *testing.T) {
	t.Parallel()
	cert, key := expired()
	other, _ := expired()

	for _, c := range []struct{ cert, key, says string }{
		{"\ufeff" + cert + other, key, "it expired at 2020-01-01"},
		{other + cert, key, "tls.crt: the order is wrong"},
		{cert, strings.ReplaceAll(key, "PRIVATE KEY", "ENCRYPTED PRIVATE KEY"), "tls.key: it is encrypted"},
		{"\x30\x82\xff\x01", key, "tls.crt: no PEM certificate found: convert other formats, such as PFX"},
		{cert, cert, "tls.key: no complete PRIVATE KEY PEM block"},
		{other, key, "does not match"},
		{cert + other[:100], key, "certificate 2 cannot be read: it is incomplete"},
		{cert + " " + other, key, "certificate 2 cannot be read: -----BEGIN CERTIFICATE----- must be at"},
		{strings.TrimSpace(cert) + "\ufeff" + other, key, "it expired at 2020-01-01"},
		{cert, "0\x82\x01S\x00h\x00o\x00p\x00", "tls.key: no complete PRIVATE KEY PEM block found: convert other formats"},
	} {
		dir := t.TempDir()
		certFile, keyFile := filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")
		for file, text := range map[string]string{certFile: c.cert, keyFile: c.key} {
			if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}

		var problem string
		if pair, err := keypair.Load(certFile, keyFile); err != nil {
			problem = err.Error()
		} else {
			problem = pair.Problem(time.Now()) + pair.Problem(pair.Leaf.NotAfter)
		}
		if !strings.Contains(problem, c.says) {
			t.Errorf("reported problem = %q, want it to contain %q", problem, c.says)
		}
	}
}

// Release 0.8 took the first key of a client certificate's secret, so such stored secrets must still load.
func TestDecodeTakesFirstOfSeveralKeys(t *testing.T) {
	t.Parallel()
	cert, key := expired()
	_, otherKey := expired()
	text := []byte(cert + key + otherKey)

	if _, err := keypair.Decode("secret own", text, text); err != nil {
		t.Errorf("Decode: %v", err)
	}
	if _, err := keypair.Parse("secret own", text); err == nil {
		t.Error("Parse accepted two private keys, want an error")
	}
}
