package oauth2proxy_test

import (
	"cmp"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup/oauth2proxy"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	client = `client_id = "app"
client_secret = "the-secret"
redirect_url = "https://app.example.com/oauth2/callback"
`
	rootUpstream   = "upstreams = [\"http://127.0.0.1:8080/\"]\n"
	issuer         = "oidc_issuer_url = \"https://sso.example.com\"\n"
	oidc           = "provider = \"oidc\"\n" + issuer
	anyEmailDomain = "email_domains = [\"*\"]\n"
)

func convert(t *testing.T, text string, environ ...string) (*setup.Plan, []oauth2proxy.Note) {
	t.Helper()
	p := &setup.Plan{SignInHost: "auth.example.com"}
	notes, err := oauth2proxy.Convert([]byte(client+text), environ, p)
	if err != nil {
		t.Fatal(err)
	}
	return p, notes
}

func compile(t *testing.T, p *setup.Plan) *resource.Configuration {
	t.Helper()
	c, _, err := p.Compile()
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// allows reports whether a proxy would allow and forward a request of the form "METHOD /path". An identity
// without a subject is anonymous.
func allows(c *resource.Configuration, who identity.Identity, request string) bool {
	method, uri, _ := strings.Cut(request, " ")
	prediction, err := target.Predict(c, policy.Request{Principal: who, Anonymous: who.Subject == "", Method: method,
		Host: "app.example.com", SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "main", Now: time.Now()},
		uri, target.EveryRegion)
	return err == nil && prediction.Allow && len(prediction.Route.Upstreams) > 0
}

func TestConvertedConfigAllowsSameUsersAsOAuth2Proxy(t *testing.T) {
	t.Parallel()
	emails := filepath.Join(t.TempDir(), "emails")
	if err := os.WriteFile(emails, []byte("# guests\r\n Eve@Example.org ,Eve\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	file := "authenticated_emails_file = " + strconv.Quote(emails) + "\n"
	users := []struct {
		name, email, unverified string
		groups                  []string
	}{
		{name: "ana", email: "Ana@example.com", groups: []string{"acme", "acme/ops", "eng"}},
		{name: "bob", email: "bob@example.com", groups: []string{"acme"}},
		{name: "sub", email: "sub@eu.example.com"},
		{name: "eve", email: "eve@example.org", groups: []string{"eng"}},
		{name: "mal", email: "mal@evilexample.com", groups: []string{"eng"}},
		{name: "unverified", unverified: "ana@example.com", groups: []string{"eng"}},
		{name: "no-address", groups: []string{"eng"}},
	}

	for text, want := range map[string]string{
		oidc + anyEmailDomain:                               "ana bob sub eve mal",
		oidc + `email_domains = ["EXAMPLE.com"]`:            "ana bob",
		oidc + `EMAIL_DOMAINS = ".example.com"`:             "sub",
		oidc + `email_domains = ["*.example.com"]`:          "sub",
		oidc + `email_domains = "example.com,example.org"`:  "ana bob eve",
		oidc + `email_domains = "example.com, example.org"`: "ana bob",
		oidc + file: "eve",
		oidc + file + `email_domains = ["example.com", "@evilexample.com"]`:                     "ana bob eve",
		oidc + anyEmailDomain + `allowed_groups = ["eng"]`:                                      "ana eve mal",
		oidc + "email_domains = 'example.com'\nallowed_groups = ['eng', 'x\"y']":                "ana",
		oidc + file + "email_domains = ['example.com']\nallowed_groups = ['eng']":               "ana eve",
		`email_domains = ["example.org"]`:                                                       "eve",
		anyEmailDomain + "provider = 'github'\ngithub_org = 'Acme'":                             "ana bob",
		anyEmailDomain + "provider = 'github'\ngithub_org = 'acme'\ngithub_team = 'dev, ops'":   "ana",
		anyEmailDomain + "provider = 'github'\ngithub_team = 'acme:ops'":                        "ana",
		anyEmailDomain + issuer + "provider = 'gitlab'\ngitlab_groups = ['acme/ops']":           "ana",
		anyEmailDomain + issuer + "provider = 'keycloak-oidc'\nallowed_roles = ['acme', 'a:b']": "ana bob",
		anyEmailDomain + issuer + "provider = 'entra-id'\nallowed_groups = ['acme']":            "ana bob",
	} {
		p, _ := convert(t, rootUpstream+text)
		c := compile(t, p)

		var got []string
		for _, u := range users {
			who := identity.Identity{Subject: p.ProviderName() + "/" + u.name, Email: u.email, UnverifiedEmail: u.unverified}
			for _, group := range u.groups {
				who.Groups = append(who.Groups, p.ProviderName()+"/"+group)
			}
			if allows(c, who, "GET /") {
				got = append(got, u.name)
			}
		}

		if strings.Join(got, " ") != want {
			t.Errorf("config:\n%s\nallowed users = %s, want %s", text, got, want)
		}
		if allows(c, identity.Identity{}, "GET /") || allows(c, identity.Identity{Subject: "service/job"}, "GET /") {
			t.Errorf("config:\n%s\nallows an anonymous or service request, want both denied", text)
		}
	}
}

func TestConvertNotesThatGitHubTeamIncludesChildTeams(t *testing.T) {
	t.Parallel()
	for teams, want := range map[string]bool{"github_team = 'ops'": true, "": false} {
		_, notes := convert(t, anyEmailDomain+"provider = 'github'\ngithub_org = 'acme'\n"+teams)
		got := slices.ContainsFunc(notes, func(n oauth2proxy.Note) bool { return strings.Contains(n.Why, "child teams") })
		if got != want {
			t.Errorf("with %q, the notes are %v; want one about child teams = %t", teams, notes, want)
		}
	}
}

func TestConvertWarnsWhenGitHubProviderPointsToGitea(t *testing.T) {
	t.Parallel()
	for path, want := range map[string]bool{"/api/v1": true, "/api/v1/user/emails": true, "/api/v3": false} {
		_, notes := convert(t, anyEmailDomain+"provider = 'github'\ngithub_org = 'acme'\n"+
			"validate_url = 'https://git.example.com"+path+"'")

		got := slices.ContainsFunc(notes, func(n oauth2proxy.Note) bool {
			return n.Option == "validate_url" && strings.Contains(n.Why, "OpenID Connect")
		})
		if got != want {
			t.Errorf("%s: notes = %+v, want a note about Gitea: %t", path, notes, want)
		}
	}
}

func TestUnconvertibleRestrictionYieldsNoAllowRule(t *testing.T) {
	t.Parallel()
	for text, option := range map[string]string{
		anyEmailDomain + `google_groups = ["eng@example.com"]`:                     "google_groups",
		anyEmailDomain + `allowed_groups = ["eng"]`:                                "allowed_groups",
		anyEmailDomain + "provider = 'github'\ngithub_repo = 'acme/app'":           "github_repo",
		anyEmailDomain + "provider = 'github'\ngithub_users = ['ana']":             "github_users",
		anyEmailDomain + "provider = 'github'\ngithub_team = 'ops'":                "github_team",
		anyEmailDomain + "provider = 'gitlab'\ngitlab_projects = ['a/b']":          "gitlab_projects",
		anyEmailDomain + "provider = 'keycloak-oidc'\nallowed_roles = 'a:b'":       "allowed_roles",
		anyEmailDomain + "provider = 'entra-id'\nentra_id_allowed_tenants = ['a']": "entra_id_allowed_tenants",
		anyEmailDomain + "provider = 'bitbucket'":                                  "provider",
		anyEmailDomain + oidc + `acr_values = "mfa"`:                               "acr_values",
		anyEmailDomain + oidc + `skip_oidc_discovery = "true"`:                     "skip_oidc_discovery",
		anyEmailDomain + oidc + `allowed_group = ["eng"]`:                          "allowed_group",
		anyEmailDomain + oidc + "[config]\nallowed_groups = ['eng']":               "config",
		oidc + `htpasswd_file = "users"`:                                           "email_domains",
		anyEmailDomain + oidc:                                                      "OAUTH2_PROXY_ALLOWED_GROUPS",
	} {
		p, notes := convert(t, rootUpstream+text, option+"=eng")
		if p.Details.Access != nil ||
			!slices.ContainsFunc(notes, func(n oauth2proxy.Note) bool { return n.Option == option && n.Restricts }) {
			t.Errorf("config:\n%s\nallow rule = %v, notes = %v; want no rule and a restricting note about %s",
				text, p.Details.Access, notes, option)
		}
	}
}

func TestNoAllowRuleIsImportedIfIngressMayRestrictAccess(t *testing.T) {
	t.Parallel()
	for text, option := range map[string]string{
		"":                                   "upstreams",
		`upstreams = []`:                     "upstreams",
		`upstreams = [""]`:                   "upstreams",
		`upstreams = "static://202"`:         "upstreams",
		`upstreams = ["STATIC://200"]`:       "upstreams",
		`upstreams = ["file:///dev/null"]`:   "upstreams",
		`upstreams = ["file:///srv/empty/"]`: "upstreams",
		`upstreams = ["static://202", "http://127.0.0.1:1/app/"]`:     "upstreams",
		`upstreams = ["file:///dev/null", "http://127.0.0.1:1/app/"]`: "upstreams",
		rootUpstream + "set_xauthrequest = true":                      "set_xauthrequest",
		rootUpstream + `set_authorization_header = "true"`:            "set_authorization_header",
		rootUpstream + "set_basic_auth = true":                        "set_basic_auth",
		rootUpstream + "# by a variable":                              "OAUTH2_PROXY_SET_XAUTHREQUEST",
	} {
		for _, rule := range []string{anyEmailDomain, "email_domains = 'example.com'\n", anyEmailDomain + "allowed_groups = 'eng'\n"} {
			p, notes := convert(t, oidc+rule+text, option+"=true")
			if p.Details.Access != nil ||
				!slices.ContainsFunc(notes, func(n oauth2proxy.Note) bool { return n.Option == option && n.Restricts }) {
				t.Errorf("config:\n%s%s\nallow rule = %v, notes = %v; want no rule and a restricting note about %s",
					rule, text, p.Details.Access, notes, option)
			}
		}
	}

	for _, text := range []string{rootUpstream + "reverse_proxy = true\nset_xauthrequest = false",
		`upstreams = ["unix:///run/app.sock", "file:///srv#/files/"]`} {
		if p, notes := convert(t, oidc+anyEmailDomain+text); p.Details.Access == nil {
			t.Errorf("config:\n%s\nyields no allow rule, want one; notes: %v", text, notes)
		}
	}
}

func TestSkipAuthOptionsAllowOnlyMatchingAnonymousRequests(t *testing.T) {
	t.Parallel()
	p, _ := convert(t, oidc+anyEmailDomain+`upstreams = ["http://127.0.0.1:1", "file:///srv#/files/", "http://127.0.0.1:2/one"]
trusted_ips = ["0.0.0.0/0"]
skip_auth_preflight = true
skip_auth_regex = ['^/favicon.ico$', '^/files/', '^/one']
skip_auth_routes = ['get=^/health$', '^/static/.*', '!=^/admin', 'GET!=^/admin', '/loose', '^/a|/b', '(?i)^/case']`)
	c := compile(t, p)

	for request, want := range map[string]bool{
		"GET /health": true, "POST /health": false, "HEAD /health": false, "GET /health/": false, "GET /healthy": false,
		"GET /static/a.css": true, "GET /static": false, "GET /static/../admin": false, "GET /Static/a": false,
		"GET /favicon.ico": true, "GET /": false, "OPTIONS /": false, "GET /admin": false, "GET /loose": false,
		"GET /files/a": false, "GET /one/two": false,
	} {
		if got := allows(c, identity.Identity{}, request); got != want {
			t.Errorf("anonymous %s: allowed = %t, want %t", request, got, want)
		}
	}
}

func TestOptionsAreConvertedOrReportedInNotes(t *testing.T) {
	t.Parallel()
	p, notes := convert(t, oidc+anyEmailDomain+`upstreams = ["unix:///run/app.sock", "https://10.0.0.6/api/"]
allowed_groups = ["eng"]
oidc_groups_claim = "roles"
user_id_claim = "upn"
pass_host_header = "false"
prefer_email_to_user = true
upstream_timeout = "2m"
cookie_expire = "8h"
cookie_refresh = "5m"
cookie_secret = "the-secret"
redis_password = "the-secret"
htpasswd_file = "users"
github_org = ""
tls_cert_file = "a.crt"
tls_key_file = "a.key"
https_address = "10.0.0.1:8443"`)
	compile(t, p)

	mesh, _ := p.MeshYAML()
	for _, want := range []string{"max: 8h0m0s", "recheck: 5m0s", "groups_claim: roles", "email_claim: upn",
		"scopes: [openid, email, profile, groups]", "groups_separator", "host: upstream", "timeout: 2m0s", "path: /api",
		`"unix:/run/app.sock"`, `"https://10.0.0.6"`, "X-Forwarded-User: email", "auth.example.com:8443"} {
		if !strings.Contains(mesh, want) {
			t.Errorf("mesh.yaml does not contain %q:\n%s", want, mesh)
		}
	}

	var named []string
	for _, n := range notes {
		named, mesh = append(named, n.Option), mesh+n.Why
	}
	if got := strings.Join(named, " "); got !=
		"cookie_secret htpasswd_file pass_user_headers redirect_url redis_password user_id_claim" {
		t.Errorf("options with notes = %s, want cookie_secret htpasswd_file pass_user_headers redirect_url redis_password user_id_claim",
			got)
	}
	if p.ClientSecret != "the-secret" || p.KeyFile != "a.key" || strings.Contains(mesh, "the-secret") {
		t.Errorf("want the client secret and TLS key file in the plan, and no secret in mesh.yaml or the notes:\n%s", mesh)
	}

	if p, _ := convert(t, anyEmailDomain+"provider = 'github'\nlogin_url = 'https://git.example.com/login'"); p.Issuer !=
		"https://git.example.com" {
		t.Errorf("issuer for GitHub Enterprise Server = %q, want https://git.example.com", p.Issuer)
	}
}

func TestConvertedProviderAlwaysQueriesUserInfo(t *testing.T) {
	t.Parallel()
	p, _ := convert(t, anyEmailDomain+oidc+rootUpstream)
	if !compile(t, p).Providers[p.ProviderName()].OIDC.AlwaysAskUserInfo {
		t.Error("AlwaysAskUserInfo = false, want true so that an email that only the userinfo endpoint marks as unverified is noticed")
	}
}

func TestConvertWarnsAboutOptionsWhoseBehaviorDiffers(t *testing.T) {
	t.Parallel()
	const unverified = "insecure_oidc_allow_unverified_email"
	for text, want := range map[string]string{
		oidc:                                           "http_address",
		oidc + unverified + " = false":                 "http_address",
		oidc + unverified + " = true":                  "http_address " + unverified,
		oidc + "oidc_email_claim = 'sub'":              "http_address oidc_email_claim",
		"provider = 'github'\ntls_cert_file = 'a.crt'": "",
	} {
		_, notes := convert(t, rootUpstream+anyEmailDomain+text)
		var named []string
		for _, n := range notes {
			if !slices.Contains([]string{"email_domains", "pass_user_headers", "redirect_url"}, n.Option) {
				named = append(named, n.Option)
			}
		}

		if got := strings.Join(named, " "); got != want {
			t.Errorf("config:\n%s\noptions with notes = %q, want %q", text, got, want)
		}
	}
}

func TestGitLabGetsNoDefaultIssuerOrCustomClaims(t *testing.T) {
	t.Parallel()
	p, _ := convert(t, anyEmailDomain+"provider = 'gitlab'\noidc_email_claim = 'name'\noidc_groups_claim = 'nickname'")
	if d := p.Details; p.Issuer+d.EmailClaim+d.GroupsClaim != "" {
		t.Errorf("issuer %q, claims %q and %q; want none", p.Issuer, d.EmailClaim, d.GroupsClaim)
	}
}

func TestSkipAuthRoutesOverriddenByEnvironmentRequireSignIn(t *testing.T) {
	t.Parallel()
	p, _ := convert(t, rootUpstream+oidc+anyEmailDomain+"skip_auth_routes = ['^/api/']",
		"OAUTH2_PROXY_SKIP_AUTH_ROUTES=^/health$")
	p.Allow = "example.com"
	if allows(compile(t, p), identity.Identity{}, "GET /api/users") {
		t.Error("anonymous GET /api/users is allowed, want sign-in required because the environment overrides skip_auth_routes")
	}
}

func TestConvertRejectsInvalidFilesWithoutLeakingSecrets(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"\nclient_secret = the-secret":             "line 2 is not TOML",
		"providers:\n- clientSecret: the-secret":   "alpha configuration",
		"# nothing":                                "no option",
		"client_id = 'a'\nCLIENT_ID = 'b'":         "set twice",
		"client_secret = ['the-secret']":           "client_secret: expected a quoted string",
		oidc + "allowed_groups = [['the-secret']]": "allowed_groups: expected a list",
		oidc + "allowed_groups = true":             "allowed_groups: expected",
		"cookie_expire = '7d'":                     "expected a duration",
		strings.Repeat("#", oauth2proxy.MaxFile+1): "bytes",
	} {
		_, err := oauth2proxy.Convert([]byte(text), nil, &setup.Plan{})
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "the-secret") {
			t.Errorf("Convert(%.60q): got error %v, want one that contains %q and no secret", text, err, want)
		}
	}
}

// FuzzSkipAuth looks for a path that requires sign-in under oauth2-proxy but is public after conversion.
func FuzzSkipAuth(f *testing.F) {
	f.Add("^/static/", "/static")
	f.Add("^/a.b.*$", "/a.bc")
	f.Add("^/health$", "/health/")
	f.Fuzz(func(t *testing.T, pattern, path string) {
		re, err := regexp.Compile(pattern)
		if err != nil {
			return
		}

		p := &setup.Plan{SignInHost: "auth.example.com"}
		text := client + rootUpstream + oidc + anyEmailDomain + "skip_auth_regex = [" + strconv.Quote(pattern) + "]"
		if _, err := oauth2proxy.Convert([]byte(text), nil, p); err != nil {
			return
		}

		c, _, err := p.Compile()
		parsed, err2 := target.Parse(path)
		if cmp.Or(err, err2) == nil && allows(c, identity.Identity{}, "GET "+path) && !re.MatchString(parsed.Clean) {
			t.Errorf("skip_auth_regex %q: the converted config allows anonymous access to %q, which the pattern does not match",
				pattern, path)
		}
	})
}
