package service_test

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// trustDomain signs SVIDs as SPIRE does.
type trustDomain struct {
	*platform
	name string
	ca   certtest.Certificate
}

func newTrustDomain(t testing.TB, name string, now time.Time) *trustDomain {
	t.Helper()
	d := &trustDomain{platform: newPlatform(t, "authority"), name: name}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, IsCA: true,
		URIs: []*url.URL{{Scheme: "spiffe", Host: name}}, KeyUsage: x509.KeyUsageCertSign, BasicConstraintsValid: true,
		NotBefore: now.Add(-time.Hour), NotAfter: now.Add(24 * time.Hour)}
	d.ca = certtest.SelfSignedWithKey(template, d.key)
	return d
}

func (d *trustDomain) bundle() string {
	d.t.Helper()
	b := spiffebundle.New(spiffeid.RequireTrustDomainFromString(d.name))
	b.AddX509Authority(d.ca.Certificate)
	if err := b.AddJWTAuthority(d.id, d.key.Public()); err != nil {
		d.t.Fatal(err)
	}

	text, err := b.Marshal()
	if err != nil {
		d.t.Fatal(err)
	}
	return string(text)
}

// svid issues an X509-SVID that is valid for life, starting at from.
func (d *trustDomain) svid(id string, from time.Time, life time.Duration) *tls.Certificate {
	d.t.Helper()
	uri, err := url.Parse(id)
	if err != nil {
		d.t.Fatal(err)
	}

	return d.ca.Issue(&x509.Certificate{SerialNumber: big.NewInt(2), URIs: []*url.URL{uri},
		KeyUsage: x509.KeyUsageDigitalSignature, NotBefore: from, NotAfter: from.Add(life)}).TLS()
}

func invoicer(d *trustDomain, id string) string {
	return "kind: Service\nname: invoicer\ntokens:\n- spiffe: " + id + "\n  keys: '" + d.bundle() + "'\n"
}

func TestJWTSVIDMustMatchServiceIDAndTrustDomain(t *testing.T) {
	t.Parallel()
	now := time.Date(2026, 12, 1, 12, 0, 0, 0, time.UTC)
	d, other := newTrustDomain(t, "example.com", now), newTrustDomain(t, "example.org", now)
	const id = "spiffe://example.com/billing/invoicer"

	for name, tc := range map[string]struct {
		configured, token string
		ok                bool
	}{
		"its ID":            {id, d.sign(svidClaims(t, now, id)), true},
		"one of several":    {"spiffe://example.com/billing/*", d.sign(svidClaims(t, now, id)), true},
		"any of the domain": {"spiffe://example.com/*", d.sign(svidClaims(t, now, id)), true},
		"another ID":        {id, d.sign(svidClaims(t, now, id+"s")), false},
		"a longer ID":       {id, d.sign(svidClaims(t, now, id+"/x")), false},
		"by another domain": {id, other.sign(svidClaims(t, now, id)), false},
		"of another domain": {id, other.sign(svidClaims(t, now, "spiffe://example.org/billing/invoicer")), false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMesh(t, invoicer(d, tc.configured))
			s, err := m.verify(m.verifier(), host, tc.token)
			if tc.ok && (err != nil || s.Identity.Subject != "service/invoicer") || !tc.ok && err == nil {
				t.Errorf("Verify = %+v, error %v; want accepted as service/invoicer: %v", s, err, tc.ok)
			}
		})
	}
}

// svidClaims returns the claims that SPIRE puts into a JWT-SVID.
func svidClaims(t testing.TB, now time.Time, id string) string {
	t.Helper()
	return claimsAt(t, now, `{"aud": ["https://shop.example.com"], "sub": "`+id+`"}`, map[string]any{"nbf": nil})
}

// handshake connects a TLS client to a server. It returns the server's connection state, and the
// certificate request that the client received, if any.
func handshake(t *testing.T, server, client *tls.Config) (state tls.ConnectionState, asked *tls.CertificateRequestInfo) {
	t.Helper()
	client = client.Clone()
	certificates := client.Certificates
	client.Certificates, client.InsecureSkipVerify = nil, true
	client.GetClientCertificate = func(r *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		asked = r
		for i := range certificates {
			if r.SupportsCertificate(&certificates[i]) == nil {
				return &certificates[i], nil
			}
		}
		return &tls.Certificate{}, nil
	}

	l, err := tls.Listen("tcp", "127.0.0.1:0", server)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	served := make(chan tls.ConnectionState, 1)
	go func() {
		defer close(served)
		conn, err := l.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		if _, err := conn.Write([]byte("x")); err == nil {
			served <- conn.(*tls.Conn).ConnectionState()
		}
	}()

	conn, err := tls.Dial("tcp", l.Addr().String(), client)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := conn.Read(make([]byte, 1)); err != nil { // the session ticket arrives before this byte
		t.Fatal(err)
	}
	return <-served, asked
}

func TestX509SVIDAuthenticatesService(t *testing.T) {
	t.Parallel()
	m := newMesh(t, "")
	const id = "spiffe://example.com/invoicer"
	d, impostor := newTrustDomain(t, "example.com", m.now), newTrustDomain(t, "example.com", m.now)
	m.apply(invoicer(d, id))
	v := m.verifier()
	server := &tls.Config{Certificates: []tls.Certificate{*d.svid(id, m.now, time.Hour)}, Time: m.clock}
	base := server.Clone()
	server.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		return v.AskForCertificate(m.view, base), nil
	}

	for name, tc := range map[string]struct {
		clientCert *tls.Certificate
		want       string // part of the expected error; empty if the service is authenticated
	}{
		"its own":             {d.svid(id, m.now, time.Hour), ""},
		"of another service":  {d.svid(id+"s", m.now, time.Hour), "fits no service"},
		"of no trust domain":  {d.svid("https://example.com/x", m.now, time.Hour), "belongs to no service"},
		"of another domain":   {d.svid("spiffe://example.org/x", m.now, time.Hour), "belongs to no service"},
		"expired":             {d.svid(id, m.now.Add(-2*time.Hour), time.Hour), "expired"},
		"from the future":     {d.svid(id, m.now.Add(time.Hour), time.Hour), "not yet valid"},
		"by another CA":       {impostor.svid(id, m.now, time.Hour), "unknown authority"},
		"the CA's own":        {d.ca.TLS(), "CA flag"},
		"counts for too long": {d.svid(id, m.now, 1000*24*time.Hour), "are allowed"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, err := x509.ParseCertificate(tc.clientCert.Certificate[0])
			if err != nil {
				t.Fatal(err)
			}
			for range 2 {
				s, err := v.ByCertificate(m.view, &tls.ConnectionState{PeerCertificates: []*x509.Certificate{c}})
				switch {
				case tc.want == "" && (err != nil || s.Identity.Subject != "service/invoicer" || v.Holds(m.view, s) != nil):
					t.Errorf("ByCertificate = %+v, error %v; want a valid session of service/invoicer", s, err)
				case tc.want != "" && (!fault.Is(err, fault.Unauthenticated) || !strings.Contains(err.Error(), tc.want)):
					t.Errorf("ByCertificate: got error %v, want an Unauthenticated error with %q", err, tc.want)
				}
			}
		})
	}

	client := &tls.Config{Certificates: []tls.Certificate{*d.svid(id, m.now, time.Hour)},
		ClientSessionCache: tls.NewLRUClientSessionCache(1), ServerName: host, Time: m.clock}
	m.apply("")
	if conn, asked := handshake(t, server, client); asked != nil || len(conn.PeerCertificates) > 0 {
		t.Error("the server requested a client certificate although no service has a SPIFFE ID")
	}
	if conn, _ := handshake(t, server, client); !conn.DidResume {
		t.Error("the second connection without a client certificate did not resume its TLS session")
	}
	if _, err := v.ByCertificate(m.view, nil); !errors.Is(err, service.ErrNotOurs) {
		t.Errorf("ByCertificate without a certificate: got error %v, want ErrNotOurs", err)
	}

	m.apply(invoicer(d, id))
	for i := range 2 {
		conn, asked := handshake(t, server, client)
		if conn.DidResume != (i == 1) || i == 0 && (asked == nil || len(asked.AcceptableCAs) != 1) {
			t.Errorf("connection %d: resumed %t, certificate request %+v; want a full handshake that names one CA first, then a resumption",
				i, conn.DidResume, asked)
		}
		if s, err := v.ByCertificate(m.view, &conn); err != nil || s.Identity.Subject != "service/invoicer" {
			t.Errorf("connection %d: ByCertificate = %+v, error %v; want service/invoicer", i, s, err)
		}
	}
}
