package proxy_test

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"math/big"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// svids creates the SPIFFE trust domain example.com. It returns the domain's bundle, and a function that
// issues an X.509 SVID for an ID path.
func svids(t *testing.T) (bundle string, issue func(id string, from time.Time, life time.Duration) *tls.Certificate) {
	t.Helper()
	now := time.Now()
	ca := certtest.SelfSigned(&x509.Certificate{SerialNumber: big.NewInt(1), IsCA: true, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageCertSign, NotBefore: now.Add(-24 * time.Hour), NotAfter: now.Add(24 * time.Hour)})
	b, err := spiffebundle.FromX509Authorities(spiffeid.RequireTrustDomainFromString("example.com"),
		[]*x509.Certificate{ca.Certificate}).Marshal()
	if err != nil {
		t.Fatal(err)
	}

	return string(b), func(id string, from time.Time, life time.Duration) *tls.Certificate {
		return ca.Issue(&x509.Certificate{SerialNumber: big.NewInt(2), URIs: []*url.URL{{Scheme: "spiffe",
			Host: "example.com", Path: id}}, KeyUsage: x509.KeyUsageDigitalSignature, NotBefore: from,
			NotAfter: from.Add(life)}).TLS()
	}
}

func TestServiceAuthenticatesWithX509SVID(t *testing.T) {
	t.Parallel()
	bundle, issue := svids(t)
	const yaml = `---
kind: Service
name: invoicer
tokens: [{spiffe: spiffe://example.com/invoicer, keys: 'KEYS'}]
---
kind: Route
name: shop
hosts: [shop.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{services: [invoicer]}, {users: [okta/00u1]}]
assertion: {claim_headers: {X-Forwarded-User: subject}}
`

	routes := routesYAML + strings.Replace(yaml, "KEYS", bundle, 1)
	now := time.Now()
	good := issue("/invoicer", now.Add(-time.Minute), time.Hour)
	for name, tc := range map[string]struct {
		clientCert       *tls.Certificate
		expiresIn        time.Duration // if set, the client certificate is issued when the subtest starts, and expires this much later
		user             bool          // the request has a user's cookie
		fromTrustedProxy bool          // the request comes from a trusted proxy
		page             bool          // a page of another site sends the request
		want             int
		subject          string
		connected        bool // the connection stays open
	}{
		"its own":                   {clientCert: good, want: 200, subject: "service/invoicer", connected: true},
		"its own, by a page":        {clientCert: good, page: true, want: 403, connected: true},
		"its own, soon over":        {expiresIn: 2 * time.Minute, want: 200, subject: "service/invoicer"},
		"its own, expired":          {clientCert: issue("/invoicer", now.Add(-2*time.Hour), time.Hour), want: 401},
		"its own, and a cookie":     {clientCert: good, user: true, want: 200, subject: "okta/00u1", connected: true},
		"a trusted proxy's":         {clientCert: good, fromTrustedProxy: true, want: 401, connected: true},
		"of another service":        {clientCert: issue("/other", now.Add(-time.Minute), time.Hour), want: 401, connected: true},
		"none":                      {clientCert: &tls.Certificate{}, want: 401},
		"none, and a user's cookie": {clientCert: &tls.Certificate{}, user: true, want: 200, subject: "okta/00u1", connected: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: routes})
			if tc.expiresIn > 0 {
				tc.clientCert = issue("/invoicer", time.Now().Add(tc.expiresIn-time.Hour), time.Hour)
			}
			if tc.fromTrustedProxy {
				mesh.apply(strings.Replace(settingsYAML, "name: mesh", "name: mesh\ntrusted_proxies: [127.0.0.0/8]", 1) + routes)
			}

			address, _ := mesh.serve(t)
			for _, version := range []int{1, 2} {
				connections := 0
				transport := &http.Transport{ForceAttemptHTTP2: version == 2, TLSClientConfig: &tls.Config{
					InsecureSkipVerify: true, ServerName: "shop.example.com",
					GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
						connections++
						return tc.clientCert, nil
					},
				}}
				defer transport.CloseIdleConnections()

				for range 2 {
					r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+address+"/", nil)
					if err != nil {
						t.Fatal(err)
					}
					r.Host = "shop.example.com"
					if tc.user {
						r.AddCookie(mesh.ana())
					}
					if tc.page {
						r.Header.Set("Origin", "https://evil.example")
					}

					res, err := transport.RoundTrip(r)
					if err != nil {
						t.Fatal(err)
					}
					body, err := io.ReadAll(res.Body)
					res.Body.Close()
					if err != nil || res.StatusCode != tc.want || res.ProtoMajor != version {
						t.Fatalf("got %s %d, body %s, error %v; want HTTP/%d %d",
							res.Proto, res.StatusCode, body, err, version, tc.want)
					}
					if tc.subject != "" {
						if e := (response{res, string(body)}).echo(t); e.Headers.Get("X-Forwarded-User") != tc.subject {
							t.Errorf("the application got headers %v, want X-Forwarded-User %s", e.Headers, tc.subject)
						}
					}
				}

				if (connections == 1) != tc.connected {
					t.Errorf("HTTP/%d: two requests used %d connections, want the connection reused: %v",
						version, connections, tc.connected)
				}
			}
		})
	}
}
