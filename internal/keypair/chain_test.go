package keypair_test

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestChainNeedsValidMemberThatSignedCertificate(t *testing.T) {
	t.Parallel()
	const day = certtest.Day
	ca := func(name string, age, left time.Duration) *x509.Certificate {
		return &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().Add(-age),
			NotAfter: time.Now().Add(left), IsCA: true, BasicConstraintsValid: true}
	}
	server := func() *x509.Certificate {
		return &x509.Certificate{DNSNames: []string{"a.test"}, NotAfter: time.Now().Add(day)}
	}

	root, oldRoot := certtest.New("Root", day, day), certtest.New("Old root", day, day)
	issuer := root.Issue(ca("Issuing 2", day, day))
	previous, namesake := root.Issue(ca("Issuing 1", day, day)), root.Issue(ca("Issuing 2", day, day))
	expired := root.IssueWithKey(ca("Issuing 2", 2*day, -day), issuer.Key)
	future := root.IssueWithKey(ca("Issuing 2", -day, 2*day), issuer.Key)
	renamed := root.IssueWithKey(ca("Issuing 3", day, day), issuer.Key)
	crossSigned := oldRoot.IssueWithKey(ca("Root", 2*day, -day), root.Key)
	leaf, direct := issuer.Issue(server()), root.Issue(server())

	const unsigned = `no certificate in its chain signed it: use the chain of its CA "CN=Issuing 2"`
	for name, tc := range map[string]struct {
		leaf        certtest.Certificate
		chain, want string
	}{
		"full chain":               {leaf, issuer.PEM + root.PEM, ""},
		"root first":               {leaf, root.PEM + issuer.PEM, ""},
		"old and new intermediate": {leaf, previous.PEM + issuer.PEM, ""},
		"expired and renewed":      {leaf, expired.PEM + issuer.PEM, ""},
		"expired cross-signature":  {leaf, issuer.PEM + crossSigned.PEM, ""},
		"repeated certificate":     {leaf, leaf.PEM + issuer.PEM, ""},
		"signed by the root":       {direct, root.PEM, ""},
		"no chain":                 {direct, "", ""},
		"self-signed":              {certtest.Server("a", day, day, "a.test"), root.PEM, ""},

		"old intermediate":         {leaf, previous.PEM + root.PEM, unsigned},
		"same name, another key":   {leaf, namesake.PEM, unsigned},
		"same key, another name":   {leaf, renamed.PEM, unsigned},
		"only the root":            {leaf, root.PEM, unsigned},
		"expired intermediate":     {leaf, expired.PEM + root.PEM, `"CN=Issuing 2" in the chain expired at`},
		"intermediate not yet due": {leaf, future.PEM, "in the chain is not valid before"},
	} {
		pair := must.Get(keypair.Parse("secret apps", []byte(tc.leaf.PEM+tc.chain+tc.leaf.KeyPEM)))

		if got := pair.Problem(time.Now()); !strings.Contains(got, tc.want) || tc.want == "" && got != "" {
			t.Errorf("%s: Problem = %q, want %q", name, got, tc.want)
		}
	}
}

func TestReplacementNeedsChainUnlessRootSignedIt(t *testing.T) {
	t.Parallel()
	const day = certtest.Day
	root := certtest.New("Root", day, day)
	intermediate := func(name string) certtest.Certificate {
		return root.Issue(&x509.Certificate{Subject: pkix.Name{CommonName: name}, NotAfter: time.Now().Add(day),
			IsCA: true, BasicConstraintsValid: true})
	}
	server := func(ca certtest.Certificate) certtest.Certificate {
		return ca.Issue(&x509.Certificate{DNSNames: []string{"a.test"}, NotAfter: time.Now().Add(day)})
	}

	first, second := intermediate("Issuing 1"), intermediate("Issuing 2")
	withChain, fromRoot := server(first).WithKey()+first.PEM, server(root).WithKey()+root.PEM
	for name, tc := range map[string]struct {
		stored string
		issuer certtest.Certificate
		want   bool
	}{
		"same intermediate":      {withChain, first, true},
		"new intermediate":       {withChain, second, true},
		"root":                   {withChain, root, false},
		"no intermediate before": {fromRoot, second, false},
	} {
		stored := must.Get(keypair.Parse("secret apps", []byte(tc.stored)))

		if got := stored.Chain.NeedsChain(server(tc.issuer).TLS().Leaf); got != tc.want {
			t.Errorf("%s: NeedsChain = %v, want %v", name, got, tc.want)
		}
	}
}
