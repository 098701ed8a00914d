package upstream_test

import (
	"crypto"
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

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// certificate issues a certificate with the common name localhost. If issuer is nil, it is self-signed.
func certificate(issuer *tls.Certificate, change func(*x509.Certificate)) *tls.Certificate {
	c := &x509.Certificate{Subject: pkix.Name{CommonName: "localhost"}, NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true}
	change(c)
	if issuer == nil {
		return certtest.SelfSigned(c).TLS()
	}

	out := certtest.Certificate{Certificate: issuer.Leaf, Key: issuer.PrivateKey.(crypto.Signer)}.Issue(c).TLS()
	out.Certificate = append(out.Certificate, issuer.Certificate...)
	return out
}

func TestCertificateWithoutHostNameIsAcceptedOnlyIfInCABundle(t *testing.T) {
	t.Parallel()
	plain := func(*x509.Certificate) {}
	named := func(c *x509.Certificate) { c.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)} }
	own := certificate(nil, plain)
	issued := certificate(own, plain)
	expired := certificate(nil, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Hour) })
	appended := certificate(nil, plain)
	appended.Certificate = append(appended.Certificate, own.Leaf.Raw)

	for name, tc := range map[string]struct {
		presented, trusted *tls.Certificate
		failure            string
	}{
		"self-signed":              {own, own, ""},
		"issued, and itself in ca": {issued, issued, ""},
		"a host, by a chain":       {certificate(issued, named), own, ""},
		"only its issuer in ca":    {issued, own, "put this certificate itself in ca"},
		"another of the same name": {certificate(nil, plain), own, "unknown authority"},
		"another before it":        {appended, own, "unknown authority"},
		"a host, by another CA":    {certificate(nil, named), own, "unknown authority"},
		"expired":                  {expired, expired, "expired"},
		"another host": {certificate(own, func(c *x509.Certificate) { c.DNSNames = []string{"a.example"} }),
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
	ca := certificate(nil, nameless)

	for name, tc := range map[string]struct {
		presented *tls.Certificate
		failure   string
	}{
		"no host":            {certificate(ca, nameless), ""},
		"another host":       {certificate(ca, otherHost), ""},
		"another CA":         {certificate(nil, nameless), "unknown authority"},
		"expired":            {certificate(ca, expired), "expired"},
		"client certificate": {certificate(ca, forClients), "incompatible key usage"},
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
