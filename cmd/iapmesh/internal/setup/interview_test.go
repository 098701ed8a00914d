package setup_test

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func freeAddress(t *testing.T) string {
	t.Helper()
	return nodetest.Addresses(t)()
}

// goodPlan returns a complete, valid plan whose identity provider and application are running.
func goodPlan(t *testing.T) setup.Plan {
	t.Helper()
	return planWithProvider(t, false)
}

// planWithProvider returns a complete plan with a running identity provider. Unless lax is set, the
// provider checks the client secret before it looks at the authorization code.
func planWithProvider(t *testing.T, lax bool, rejectedScopes ...string) setup.Plan {
	t.Helper()
	authority, err := ca.Open(t.TempDir(), "example.com")
	must.Do(t, err)
	leaf, err := authority.Leaf("127.0.0.1")
	must.Do(t, err)

	sso := httptest.NewUnstartedServer(nil)
	p := withTempDirs(t, setup.Plan{Provider: "oidc", Issuer: "https://" + sso.Listener.Addr().String(),
		ProviderCA: string(authority.CertPEM()), Host: "app.example.com", SignInHost: "auth.example.com",
		ClientID: "iapmesh", ClientSecret: "the-secret", Allow: "example.com", Name: "ctl-1", Region: "main",
		ListenProxy: freeAddress(t), ListenMesh: freeAddress(t)})

	_, port, _ := net.SplitHostPort(p.ListenProxy)
	provider, err := idp.New(idp.Config{Issuer: p.Issuer, ClientID: p.ClientID, ClientSecret: p.ClientSecret,
		Logger: slog.New(slog.DiscardHandler),
		RedirectURIs: []string{"https://auth.example.com:" + port + "/.iapmesh/callback",
			"https://console.example.com:18443/.iapmesh/callback"}})
	must.Do(t, err)

	sso.TLS = &tls.Config{Certificates: []tls.Certificate{leaf}}
	sso.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, scope := range rejectedScopes {
			if query := r.URL.Query(); strings.Contains(query.Get("scope"), scope) {
				http.Redirect(w, r, query.Get("redirect_uri")+"?error=invalid_scope", http.StatusFound)
				return
			}
		}

		_, secret, _ := r.BasicAuth()
		if !lax && r.Method == http.MethodPost && secret != "the-secret" && r.FormValue("client_secret") != "the-secret" {
			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(http.StatusUnauthorized)
			_, _ = io.WriteString(w, `{"error": "invalid_client"}`)
			return
		}
		provider.Handler().ServeHTTP(w, r)
	})
	sso.StartTLS()
	t.Cleanup(sso.Close)

	application := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(application.Close)
	p.Upstream = application.URL
	p.CertFile, p.KeyFile, err = authority.WriteLeaf(t.TempDir(), "apps", "app.example.com", "auth.example.com")
	must.Do(t, err)
	return p
}

// withTempDirs returns a copy of the plan with fresh directories, all under the parent of ConfigDir.
func withTempDirs(t *testing.T, p setup.Plan) setup.Plan {
	t.Helper()
	dir := t.TempDir()
	p.ConfigDir, p.DataDir = filepath.Join(dir, "etc"), filepath.Join(dir, "data")
	p.Profile = filepath.Join(dir, "home", "admin.json")
	return p
}

func newInterview(said io.StringWriter) setup.Interview {
	return setup.Interview{
		Say: func(line string) { _, _ = said.WriteString(line + "\n") },
		LookupHost: func(_ context.Context, host string) ([]string, error) {
			if strings.HasPrefix(host, "new.") {
				return nil, errors.New("no such host")
			}
			return []string{"127.0.0.1"}, nil
		},
	}
}

func TestInterviewValidatesEachAnswer(t *testing.T) {
	t.Parallel()
	good, other := goodPlan(t), planWithProvider(t, true)
	down := freeAddress(t)
	reversed := filepath.Join(t.TempDir(), "reversed.pem") // the CA, then the server's certificate
	must.Do(t, os.WriteFile(reversed, append([]byte(good.ProviderCA), must.Get(os.ReadFile(good.CertFile))...), 0o600))

	for _, c := range []struct {
		name                   string
		change                 func(*setup.Plan)
		ignore                 bool
		fails, warns           string
		reports, doesNotReport string
	}{
		{name: "missing answers", change: func(p *setup.Plan) { p.Issuer, p.ClientSecret, p.CertFile, p.KeyFile = "", "", "", "" },
			fails: "specify --issuer, --client-secret-file, and --tls-cert with --tls-key, or --acme"},
		{name: "unknown provider", change: func(p *setup.Plan) { p.Provider = "okto" }, fails: `did you mean "okta"`},
		{name: "provider without a preset", change: func(p *setup.Plan) { p.Provider = "authentik" }, fails: `use "oidc" for any other`},
		{name: "provider like another", change: func(p *setup.Plan) { p.Provider = "gitlab" }, fails: `use "oidc" for any other`},
		{name: "issuer without TLS", change: func(p *setup.Plan) { p.Issuer = "http://127.0.0.1" }, ignore: true,
			fails: "must be an https URL"},
		{name: "issuer of another path", change: func(p *setup.Plan) { p.Issuer += "/x" }, fails: "check the issuer URL"},
		{name: "a provider that is down is never ok", change: func(p *setup.Plan) { p.Issuer = "https://" + down },
			ignore: true, warns: "connection refused", doesNotReport: "ok: the provider"},
		{name: "host with a port", change: func(p *setup.Plan) { p.Host += ":8443" }, fails: "--host"},
		{name: "one name for both", change: func(p *setup.Plan) { p.SignInHost = p.Host }, fails: "a separate host name"},
		{name: "no DNS record", change: func(p *setup.Plan) { p.Host = "new.example.com" }, ignore: true,
			warns: "new.example.com needs a DNS record"},
		{name: "redirect URI", change: func(p *setup.Plan) { p.SignInHost = "login.example.com" },
			fails: "register it with the provider"},
		{name: "wrong secret", change: func(p *setup.Plan) { p.ClientSecret = "wrong" }, fails: "the client secret"},
		{name: "right secret", change: func(*setup.Plan) {}, reports: "ok: the provider accepts the secret"},
		{name: "a provider that refuses no secret", change: func(p *setup.Plan) { *p = other },
			reports: "not checked", doesNotReport: "ok: the provider accepts the secret"},
		{name: "application is down", change: func(p *setup.Plan) { p.Upstream = down },
			warns: "http://" + down + " is not responding"},
		{name: "https for a plain application", warns: "not with TLS: use " + good.Upstream, doesNotReport: "not responding",
			change: func(p *setup.Plan) { p.Upstream = strings.Replace(p.Upstream, "http:", "https:", 1) }},
		{name: "upstream is the listener", change: func(p *setup.Plan) { p.Upstream = "https://" + p.ListenProxy },
			warns: "forwarding loop"},
		{name: "upstream is the host", warns: "forwarding loop", change: func(p *setup.Plan) {
			_, port, _ := net.SplitHostPort(p.ListenProxy)
			p.Host, p.Upstream = "app.localhost", "https://app.localhost:"+port
		}, ignore: true},
		{name: "password in the upstream", change: func(p *setup.Plan) { p.Upstream = "http://a:the-secret@b" },
			fails: "must not contain a user name or password"},
		{name: "group without its prefix in a list", change: func(p *setup.Plan) { p.Allow = "example.com, staff" }, fails: "group:NAME"},
		{name: "certificate for another name", change: func(p *setup.Plan) { p.Host = "wiki.example.com" },
			fails: "not wiki.example.com"},
		{name: "reversed chain", change: func(p *setup.Plan) { p.CertFile = reversed },
			fails: "the order is wrong: certificate 2 in the file is the server's"},
		{name: "key of another certificate", change: func(p *setup.Plan) { p.KeyFile = other.KeyFile }, ignore: true,
			fails: "--tls-key"},
		{name: "ACME for a private name", change: func(p *setup.Plan) { p.CertFile, p.Host = setup.ACME, "app.corp.internal" },
			fails: "not a public name"},
		{name: "a CA that is down", fails: "the CA is not responding",
			change: func(p *setup.Plan) { p.CertFile, p.ACMEDirectory = setup.ACME, "https://"+down+"/dir" }},
		{name: "port in use", change: func(p *setup.Plan) { p.ListenOps = strings.TrimPrefix(p.Upstream, "http://") },
			warns: "address already in use"},
		{name: "name of the node", change: func(p *setup.Plan) { p.Name = "My Node" }, fails: "lower-case"},
	} {
		t.Run(c.name, func(t *testing.T) {
			p, said := good, &strings.Builder{}
			c.change(&p)
			in := newInterview(said)
			in.IgnoreChecks = c.ignore

			warnings, err := in.Complete(t.Context(), &p)
			if err != nil {
				said.WriteString(err.Error())
			}

			if (err != nil) != (c.fails != "") || err != nil && !strings.Contains(err.Error(), c.fails) {
				t.Errorf("Complete error = %v, want one containing %q (empty means success)", err, c.fails)
			}
			if !strings.Contains(strings.Join(warnings, "\n"), c.warns) {
				t.Errorf("warnings = %q, want one containing %q", warnings, c.warns)
			}
			if !strings.Contains(said.String(), c.reports) {
				t.Errorf("interview output does not contain %q:\n%s", c.reports, said)
			}
			for _, text := range []string{"the-secret", c.doesNotReport} {
				if text != "" && strings.Contains(said.String(), text) {
					t.Errorf("interview output contains %q, want it absent:\n%s", text, said)
				}
			}
		})
	}
}

func TestInterviewRepeatsPromptAfterInvalidAnswer(t *testing.T) {
	t.Parallel()
	p, down := goodPlan(t), freeAddress(t)
	script := [][2]string{
		{"Host name of the application: ", "app"},
		{"Host name of the application: ", " https://App.example.com/ "},
		{"Host name for sign-in [auth.example.com]: ", ""},
		{"Address of the application: ", down},
		{"Continue anyway? [y/N]: ", ""},
		{"Address of the application [http://" + down + "]: ", ""},
		{"Continue anyway? [y/N]: ", "y"},
		{"Allowed users: ", ""},
		{"Allowed users: ", `@example.com, bob@example.org, group:R&D: "x" #1`},
	}

	p.Host, p.SignInHost, p.Upstream, p.Allow = "", "", "", ""
	in := newInterview(&strings.Builder{})
	in.Ask = func(prompt string, _ bool) (string, error) {
		if len(script) == 0 || script[0][0] != prompt {
			t.Fatalf("prompt = %q, want the first of the remaining script %q", prompt, script)
		}
		answer := script[0][1]
		script = script[1:]
		return answer, nil
	}

	warnings, err := in.Complete(t.Context(), &p)
	must.Do(t, err)
	if len(script) > 0 || !strings.Contains(strings.Join(warnings, "\n"), "is not responding") {
		t.Errorf("unused prompts = %q, warnings = %q; want all prompts used and an \"is not responding\" warning",
			script, warnings)
	}

	c, _, err := p.Compile()
	must.Do(t, err)
	allow := c.Match("app.example.com", "/").Allow
	got := [][]string{allow[0].Domains, allow[1].Emails, allow[2].Groups, c.Providers["sso"].OIDC.Scopes}
	want := [][]string{{"example.com"}, {"bob@example.org"}, {`sso/R&D: "x" #1`}, {"openid", "email", "profile", "groups"}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("allowed domains, emails, groups and OIDC scopes (-want +got):\n%s", diff)
	}
}

func TestAllowEveryoneIsRefusedForPublicProviders(t *testing.T) {
	t.Parallel()
	p := goodPlan(t)
	p.Provider, p.Issuer, p.Allow = "github", "https://"+freeAddress(t), setup.Everyone
	in := newInterview(&strings.Builder{})
	in.IgnoreChecks = true
	if _, err := in.Complete(t.Context(), &p); err != nil {
		t.Errorf("--allow everyone with a self-hosted GitHub server: got error %v, want success", err)
	}

	for _, open := range []setup.Plan{{Provider: "github"}, {Provider: "google"}, {Provider: "oidc", Issuer: "https://gitlab.com"},
		{Provider: "entra", Issuer: "https://login.microsoftonline.com/common/v2.0"}} {
		open.Allow = setup.Everyone
		if err := setup.CheckAllow(t.Context(), &open); err == nil || !strings.Contains(err.Error(), "anyone can create an account") {
			t.Errorf("--allow everyone with provider %s, issuer %q: got error %v, want \"anyone can create an account\"",
				open.Provider, open.Issuer, err)
		}
	}
}

func TestUnprefixedAllowValueIsDescribedAsGroup(t *testing.T) {
	t.Parallel()
	found, err := setup.DescribeAllow(t.Context(), offlinePlan("ana"))
	if err != nil || !strings.Contains(found, "the group okta/ana") {
		t.Errorf("DescribeAllow(ana) = %q, %v; want it to mention the group okta/ana", found, err)
	}
}

func TestGroupsScopeIsRequestedOnlyIfProviderAcceptsIt(t *testing.T) {
	t.Parallel()
	accepts, rejects := goodPlan(t), planWithProvider(t, false, "groups")

	must.Do(t, setup.CheckAllow(t.Context(), &accepts))
	must.Do(t, setup.CheckAllow(t.Context(), &rejects))
	if !slices.Contains(accepts.Details.Scopes, "groups") || rejects.Details.Scopes != nil {
		t.Errorf("scopes = %q when the provider accepts groups and %q when it rejects it; want groups in the first and nil for the second",
			accepts.Details.Scopes, rejects.Details.Scopes)
	}

	rejects.Allow = "group:staff"
	if err := setup.CheckAllow(t.Context(), &rejects); err == nil {
		t.Error("CheckAllow accepted a group rule although the provider rejects the groups scope, want an error")
	}
}
