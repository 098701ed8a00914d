package doctor_test

import (
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/node/doctor"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestIncompleteOrExpiringHostCertificateChainIsReported(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	now := time.Now()
	_, key, err := ed25519.GenerateKey(nil)
	must.Do(t, err)

	// issue creates a certificate, which is a CA if no hosts are given. Without a parent, it is self-signed.
	issue := func(name string, parent *x509.Certificate, left time.Duration, hosts ...string) *x509.Certificate {
		c := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-90 * day), NotAfter: now.Add(left),
			DNSNames: hosts, IsCA: len(hosts) == 0, BasicConstraintsValid: true}
		if name == "public" {
			c.IssuingCertificateURL = []string{"http://ca.test/ca.der"}
		}
		if parent == nil {
			parent = c
		}
		return certtest.Certificate{Certificate: parent, Key: key}.IssueWithKey(c, key).Certificate
	}

	root, own := issue("root", nil, 999*day), issue("own", nil, 999*day)
	middle, ending, ended := issue("middle", root, 99*day), issue("ending", root, day), issue("ended", root, -day)
	roots := x509.NewCertPool()
	roots.AddCert(root)
	all := []string{"auth.localhost", "*.wild.test"}

	type chain []*x509.Certificate
	for name, tc := range map[string]struct {
		chain        chain
		result, says string
	}{
		"good":                  {chain{issue("a", middle, 30*day, all...), middle}, "OK", "trusted chain"},
		"another name":          {chain{issue("a", root, 30*day, "other.test")}, "FINDING", "which is for other.test"},
		"expires soon":          {chain{issue("a", root, 3*day, all...)}, "FINDING", "expires at"},
		"expired":               {chain{issue("a", root, -day, all...)}, "FINDING", "expired at"},
		"self-signed":           {chain{issue("a", nil, 30*day, all...)}, "FINDING", "self-signed"},
		"no intermediate":       {chain{issue("public", middle, 30*day, all...)}, "FINDING", "lacks the certificate of its CA"},
		"wrong intermediate":    {chain{issue("a", middle, 30*day, all...), own}, "FINDING", "is not valid"},
		"expired intermediate":  {chain{issue("a", ended, 30*day, all...), ended}, "FINDING", "has expired"},
		"expiring intermediate": {chain{issue("a", ending, 30*day, all...), ending}, "FINDING", "a CA in the chain"},
		"a CA of one's own":     {chain{issue("a", own, 30*day, all...)}, "NOT_CHECKED", "does not trust its CA CN=own"},
	} {
		c := &tls.Certificate{Leaf: tc.chain[0]}
		for _, link := range tc.chain {
			c.Certificate = append(c.Certificate, link.Raw)
		}

		hosts := doctor.Hosts{NodeID: "px", Users: oneFile{c}}
		got := formatChecks(t, hosts.Check(newTestMesh(t, []string{"*.wild.test"}, "eu/px").view, now, roots))
		if len(got) != 1 || !strings.HasPrefix(got[0], tc.result) || !strings.Contains(got[0], tc.says) {
			t.Errorf("%s: checks = %q, want one %v that contains %q", name, got, tc.result, tc.says)
		}
	}
}

func TestDevelopmentCAIsTrustedOnlyInDevelopmentMesh(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	for name, tc := range map[string]struct {
		trustDomain string
		permit      []string // the CA's domains besides localhost
		after       time.Duration
		want        string
	}{
		"a development mesh":     {trustDomain: health.DevTrustDomain, want: "OK"},
		"a production mesh":      {trustDomain: "example.com", want: "NOT_CHECKED"},
		"a CA for other domains": {trustDomain: health.DevTrustDomain, permit: []string{"example.com"}, want: "NOT_CHECKED"},
		"an expired certificate": {trustDomain: health.DevTrustDomain, after: 100 * day, want: "FINDING"},
	} {
		leaf := must.Get(must.Get(ca.Open(t.TempDir(), tc.permit...)).Leaf("auth.localhost"))
		view := newTestMesh(t, nil, "eu/px").view
		view.Keyring.Mesh.TrustDomain = tc.trustDomain

		hosts := doctor.Hosts{NodeID: "px", Users: oneFile{&leaf}}
		got := formatChecks(t, hosts.Check(view, time.Now().Add(tc.after), x509.NewCertPool()))
		if len(got) != 1 || !strings.HasPrefix(got[0], tc.want) {
			t.Errorf("%s: checks = %q, want one %s", name, got, tc.want)
		}
	}
}
