package upstream_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/upstream"
)

// certificate issues a certificate with the common name localhost. If issuer is nil, it is self-signed.
func certificate(t *testing.T, issuer *tls.Certificate, change func(*x509.Certificate)) *tls.Certificate {
	t.Helper()
	public, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	c := &x509.Certificate{Subject: pkix.Name{CommonName: "localhost"}, NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true}
	change(c)
	out := &tls.Certificate{Leaf: c, PrivateKey: key}
	if issuer == nil {
		issuer = out
	}

	der, err := x509.CreateCertificate(rand.Reader, c, issuer.Leaf, public, issuer.PrivateKey)
	if err == nil {
		out.Leaf, err = x509.ParseCertificate(der)
	}
	if err != nil {
		t.Fatal(err)
	}

	out.Certificate = append([][]byte{der}, issuer.Certificate...)
	return out
}

func TestCertificateWithoutHostNameIsAcceptedOnlyIfInCABundle(t *testing.T) {
	t.Parallel()
	plain := func(*x509.Certificate) {}
	named := func(c *x509.Certificate) { c.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)} }
	own := certificate(t, nil, plain)
	issued := certificate(t, own, plain)
	expired := certificate(t, nil, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Hour) })
	appended := certificate(t, nil, plain)
	appended.Certificate = append(appended.Certificate, own.Leaf.Raw)

	for name, tc := range map[string]struct {
		presented, trusted *tls.Certificate
		failure            string
	}{
		"self-signed":              {own, own, ""},
		"issued, and itself in ca": {issued, issued, ""},
		"a host, by a chain":       {certificate(t, issued, named), own, ""},
		"only its issuer in ca":    {issued, own, "put this certificate itself in ca"},
		"another of the same name": {certificate(t, nil, plain), own, "unknown authority"},
		"another before it":        {appended, own, "unknown authority"},
		"a host, by another CA":    {certificate(t, nil, named), own, "unknown authority"},
		"expired":                  {expired, expired, "expired"},
		"another host": {certificate(t, own, func(c *x509.Certificate) { c.DNSNames = []string{"a.example"} }),
			own, "127.0.0.1"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := httptest.NewUnstartedServer(http.HandlerFunc(writeProtocol))
			s.TLS, s.Config.ErrorLog = &tls.Config{Certificates: []tls.Certificate{*tc.presented}}, log.New(io.Discard, "", 0)
			s.StartTLS()
			defer s.Close()

			m := member(s.URL, "")
			m.CA = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: tc.trusted.Leaf.Raw}))
			_, _, err := send(t, newPool(t).Group("", []upstream.Member{m}), http.MethodGet, "")
			if (err == nil) != (tc.failure == "") || err != nil && !strings.Contains(err.Error(), tc.failure) {
				t.Errorf("request: got error %v, want %q (empty means no error)", err, tc.failure)
			}
		})
	}
}

func TestVerifyCAModeSkipsOnlyHostNameVerification(t *testing.T) {
	t.Parallel()
	nameless := func(*x509.Certificate) {}
	otherHost := func(c *x509.Certificate) { c.DNSNames = []string{"a.example"} }
	expired := func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Hour) }
	forClients := func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth} }
	ca := certificate(t, nil, nameless)

	for name, tc := range map[string]struct {
		presented *tls.Certificate
		failure   string
	}{
		"no host":            {certificate(t, ca, nameless), ""},
		"another host":       {certificate(t, ca, otherHost), ""},
		"another CA":         {certificate(t, nil, nameless), "unknown authority"},
		"expired":            {certificate(t, ca, expired), "expired"},
		"client certificate": {certificate(t, ca, forClients), "incompatible key usage"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := httptest.NewUnstartedServer(http.HandlerFunc(writeProtocol))
			s.TLS = &tls.Config{Certificates: []tls.Certificate{*tc.presented}}
			s.Config.ErrorLog = log.New(io.Discard, "", 0)
			s.StartTLS()
			defer s.Close()

			m := member(s.URL, "")
			m.CA, m.Verify = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Leaf.Raw})), "ca"
			_, _, err := send(t, newPool(t).Group("", []upstream.Member{m}), http.MethodGet, "")
			if (err == nil) != (tc.failure == "") || err != nil && !strings.Contains(err.Error(), tc.failure) {
				t.Errorf("request: got error %v, want %q (empty means no error)", err, tc.failure)
			}
		})
	}
}
