package proxy_test

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// withRSA returns a function that reissues a certificate for an RSA key.
func withRSA() func(certtest.Certificate) certtest.Certificate {
	key := must.Get(rsa.GenerateKey(rand.Reader, 2048))
	return func(c certtest.Certificate) certtest.Certificate {
		template := *c.Certificate
		template.SignatureAlgorithm = 0
		template.PublicKey = nil
		return certtest.SelfSignedWithKey(&template, key)
	}
}

// certificatesFrom loads the certificates as "files" or as "secrets".
func certificatesFrom(t *testing.T, source string, all ...certtest.Certificate) *proxy.Certificates {
	t.Helper()
	var store certificateStore
	var files []proxy.CertificateFiles
	for _, c := range all {
		path := filepath.Join(t.TempDir(), c.Subject.CommonName)
		must.Do(t, os.WriteFile(path, []byte(c.WithKey()), 0o600))
		files = append(files, proxy.CertificateFiles{CertFile: path, KeyFile: path})
		store.put(keyring.GroupProxies, c.Subject.CommonName, c)
	}

	if source == "files" {
		return must.Get(proxy.LoadCertificates(files, nil, nil))
	}
	c := withoutFiles()
	store.deliver(c, "eu")
	return c
}

func TestClientGetsCertificateWithKeyTypeThatItSupports(t *testing.T) {
	t.Parallel()
	asRSA := withRSA()
	ec, wild := validFor("ec", "a.test"), validFor("ec", "*.test")
	rs, rsWild := asRSA(validFor("rsa", "a.test")), asRSA(validFor("rsa", "*.test"))
	old, unrelated := asRSA(expiredFor("old", "a.test")), asRSA(validFor("unrelated", "b.example"))

	type list = []certtest.Certificate
	for name, c := range map[string]struct {
		certificates list
		host         string
		want         string // for clients that support ECDSA, RSA, and both
	}{
		"ECDSA first":         {list{ec, rs}, "a.test", "ec rsa ec"},
		"RSA first":           {list{rs, ec}, "A.test.", "ec rsa rsa"},
		"wildcards":           {list{wild, rsWild}, "a.test", "ec rsa ec"},
		"exact and wildcard":  {list{rsWild, ec}, "a.test", "ec rsa ec"},
		"no server name":      {list{ec, unrelated, rs}, "", "ec rsa ec"},
		"unknown server name": {list{ec, rs}, "unknown.example", "ec rsa ec"},
		"expired and renewed": {list{old, ec, rs}, "a.test", "ec rsa ec"},
		"only RSA expired":    {list{old, ec}, "a.test", "ec old ec"},
		"none supported":      {list{unrelated, ec}, "a.test", "ec ec ec"},
	} {
		for _, source := range []string{"files", "secrets"} {
			certificates := certificatesFrom(t, source, c.certificates...)

			var got []string
			for _, schemes := range [][]tls.SignatureScheme{{tls.ECDSAWithP256AndSHA256}, {tls.PSSWithSHA256},
				{tls.PSSWithSHA256, tls.ECDSAWithP256AndSHA256}} {
				found := must.Get(certificates.GetCertificate(&tls.ClientHelloInfo{ServerName: c.host,
					SupportedVersions: []uint16{tls.VersionTLS13}, SignatureSchemes: schemes}))
				got = append(got, found.Leaf.Subject.CommonName)
			}
			if strings.Join(got, " ") != c.want {
				t.Errorf("%s, from %s: clients get %q, want %q", name, source, got, c.want)
			}
		}
	}
}

func TestExpiredCertificateOfSecondKeyTypeIsReported(t *testing.T) {
	t.Parallel()
	c := certificatesFrom(t, "secrets", validFor("ec", "a.test"), withRSA()(expiredFor("rsa", "a.test")))

	if got := c.Problem(time.Now()); !strings.HasPrefix(got, "secret rsa: it expired") {
		t.Errorf("Problem = %q, want it to report the RSA certificate", got)
	}
}

func TestSingleMatchingCertificateIsSelectedWithoutExtraAllocations(t *testing.T) {
	c := certificatesFrom(t, "files", validFor("ec", "a.test"))
	hello := &tls.ClientHelloInfo{ServerName: "a.test"} // SupportsCertificate would allocate an error for it

	if got := testing.AllocsPerRun(100, func() { _, _ = c.GetCertificate(hello) }); got > 1 {
		t.Errorf("GetCertificate made %.0f allocations, want only one, for the wildcard name", got)
	}
}
