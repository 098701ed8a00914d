package setup_test

import (
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// consoleListen has a fixed port so that the test provider can know the redirect URI in advance. No test
// listens on it.
const consoleListen = "127.0.0.1:18443"

func consolePlan(t *testing.T) setup.Plan {
	t.Helper()
	p := goodPlan(t)
	p.Console = setup.Console{Enabled: true, Admin: "ana@example.com", Listen: consoleListen}
	return p
}

func certificateFor(t *testing.T, host string) (cert, key string) {
	t.Helper()
	cert, key, err := must.Get(ca.Open(t.TempDir(), "example.com")).WriteLeaf(t.TempDir(), "leaf", host)
	must.Do(t, err)
	return cert, key
}

func TestInterviewValidatesConsoleAnswers(t *testing.T) {
	t.Parallel()
	good := consolePlan(t)
	cert, key := certificateFor(t, "console.example.com")
	wildcard, wildcardKey := certificateFor(t, "*.example.com")
	other, otherKey := certificateFor(t, "other.example.com")

	for want, change := range map[string]func(*setup.Plan){
		"accepts the console's redirect URI": func(*setup.Plan) {},
		"specify --console-admin, and --tls": func(p *setup.Plan) { p.Console.Admin, p.CertFile = "", "" },
		`"example.com": expected an email`:   func(p *setup.Plan) { p.Console.Admin = "example.com" },
		`"everyone": expected an email`:      func(p *setup.Plan) { p.Console.Admin = setup.Everyone },
		`"ana": expected an email`:           func(p *setup.Plan) { p.Console.Admin = "ana" },
		`"user:sso/1": expected an email`:    func(p *setup.Plan) { p.Console.Admin = "user:sso/1" },
		"the console needs a separate host":  func(p *setup.Plan) { p.Console.Host = p.SignInHost },
		"register it with the provider":      func(p *setup.Plan) { p.Console.Host = "admin.example.com" },
		"expected HOST:PORT":                 func(p *setup.Plan) { p.Console.Listen = "8443" },
		"two listeners on one port":          func(p *setup.Plan) { p.ListenOps = consoleListen },
		"a second OAuth application":         func(p *setup.Plan) { p.Provider = "github" },
		"specify --console-key":              func(p *setup.Plan) { p.Console.CertFile = cert },
		"belongs to --console-key":           func(p *setup.Plan) { p.Console.KeyFile = key },
		"valid for console.example.com":      func(p *setup.Plan) { p.Console.CertFile, p.Console.KeyFile = cert, key },
		"https://console.admin.example.com":  func(p *setup.Plan) { p.CertFile, p.KeyFile = wildcard, wildcardKey },
		"not console.example.com": func(p *setup.Plan) {
			p.Console.CertFile, p.Console.KeyFile = other, otherKey
		},
		"has the applications' key": func(p *setup.Plan) {
			p.Console.CertFile, p.Console.KeyFile = p.CertFile, p.KeyFile
		},
		"any proxy could impersonate": func(p *setup.Plan) {
			p.CertFile, p.KeyFile, p.Console.Host = wildcard, wildcardKey, "console.example.com"
		},
	} {
		p, said := good, &strings.Builder{}
		change(&p)

		in := newInterview(said)
		_, err := in.Complete(t.Context(), &p)
		if got := fmt.Sprint(said, err); !strings.Contains(got, want) {
			t.Errorf("interview output and error do not contain %q:\n%s", want, got)
		}
	}
}

func TestConsoleGetsSeparateCertificateWhenACMEIsUsed(t *testing.T) {
	t.Parallel()
	p := consolePlan(t)
	p.CertFile, p.ACMEDirectory = setup.ACME, "https://"+freeAddress(t)+"/directory"
	p.Console.Admin = "ana@example.com, email:sso/bob@example.com, group:platform"

	in := newInterview(&strings.Builder{})
	in.IgnoreChecks = true // the CA is down
	must.Get(in.Complete(t.Context(), &p))
	must.Do(t, create(t.Context(), &p))

	leaf := must.Get(tls.LoadX509KeyPair(p.ConsoleCertificate())).Leaf
	must.Do(t, leaf.VerifyHostname("console.example.com"))
	if leaf.IsCA || p.Console.Fingerprint != fmt.Sprintf("%x", sha256.Sum256(leaf.Raw)) {
		t.Errorf("console certificate: IsCA = %t, fingerprint = %s; want a non-CA certificate and its SHA-256 fingerprint",
			leaf.IsCA, p.Console.Fingerprint)
	}

	c, _, err := p.Compile()
	must.Do(t, err)
	console, owners := c.Settings.Console, []string{"email:sso/ana@example.com", "email:sso/bob@example.com", "sso/platform"}
	if !slices.Equal(console.Owners, owners) || console.CommandLine || console.Port != 18443 {
		t.Errorf("console settings = %+v, want owners %v, CommandLine off and port 18443", console, owners)
	}
	if slices.Contains(c.ACMEHosts(true), p.Console.Host) {
		t.Error("ACME hosts include the console host, want proxies to get no certificate for the console")
	}
}

func TestJoiningProxyCannotServeConsole(t *testing.T) {
	t.Parallel()
	s := newJoinFixture(t)
	s.enableACME("")

	j := s.joining(s.key("proxy"))
	j.Console.Enabled = true
	j.Console.CertFile, j.Console.KeyFile = certificateFor(t, "console.example.com")
	s.refuses(j, "only control nodes serve the console")
}

func TestInvalidConsoleAdminErrorDoesNotMentionRouteRule(t *testing.T) {
	t.Parallel()
	good := consolePlan(t)
	for admin, want := range map[string]string{
		"email:ana@example.com": "write only the address",
		"group:sso/eng":         "the provider appears twice",
		"ana@example.com;":      "ana@example.com;",
	} {
		p := good
		p.Console.Admin = admin

		in := newInterview(&strings.Builder{})
		_, err := in.Complete(t.Context(), &p)
		if got := fmt.Sprint(err); !strings.Contains(got, want) || strings.Contains(got, "allow[0]") {
			t.Errorf("--console-admin %s: error = %s, want it to contain %q and not allow[0]", admin, got, want)
		}
	}
}
