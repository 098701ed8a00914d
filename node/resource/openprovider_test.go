package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// openProviderRefusals returns the open_provider refusals of a change. Both configurations get Settings.
func openProviderRefusals(t *testing.T, before, after string) []string {
	t.Helper()
	mesh := hazardSettings + authority("laptops", deviceCA(1))
	return refusalsOf(t, mesh+before, mesh+after)[diag.FindingOpenProvider]
}

func providerAt(name, preset, issuer string) string {
	return fmt.Sprintf("--- {kind: IdentityProvider, name: %s, preset: %q, oidc: {issuer: %q, client_id: mesh,\n"+
		"  client_secret: {secret: s}}}\n", name, preset, issuer)
}

func TestAnyAccountOfProviderWithPublicSignUpIsRefused(t *testing.T) {
	t.Parallel()
	const (
		open = "Route/app: allow[0]: any account of the identity provider corp would get in, and anyone can create one. " +
			"To correct this, allow a group instead, such as allow: [{groups: [corp/GROUP]}]. If it is intended, an " +
			"owner can add tags: {accept: open_provider} to the Route"
		signUp = "anyone can sign up there unless"
	)
	saml := func(url string) string {
		return fmt.Sprintf("--- {kind: IdentityProvider, name: corp, saml: {metadata_url: %q}}\n", url)
	}

	for provider, want := range map[string]string{
		providerAt("corp", "github", ""):                                                                      open,
		providerAt("corp", "", "https://gitlab.com"):                                                          open,
		providerAt("corp", "entra", "https://login.microsoftonline.com/common/v2.0"):                          open,
		providerAt("corp", "", "https://login.microsoftonline.us/organizations/v2.0"):                         open,
		providerAt("corp", "", "https://login.microsoftonline.com/9188040d-6c67-4c5b-b112-36a304b66dad/v2.0"): open,
		providerAt("corp", "google", ""):                                                                      "audience is Internal",
		providerAt("corp", "", "https://accounts.google.com"):                                                 "audience is Internal",
		providerAt("corp", "auth0", "https://login.example.com/"):                                             signUp,
		providerAt("corp", "", "https://acme.eu.auth0.com/"):                                                  signUp,
		saml("https://acme.auth0.com/samlp/metadata/abc"):                                                     signUp,
		saml("https://accounts.google.com/o/saml2/idp"):                                                       "",
		providerAt("corp", "github", "https://github.example.com"):                                            "",
		providerAt("corp", "okta", "https://acme.okta.com"):                                                   "",
		providerAt("corp", "entra", "https://login.microsoftonline.com/1234/v2.0"):                            "",
	} {
		route := appRoute("identity_providers: [corp]\nallow: [{authenticated: true}]")
		wantWarning(t, openProviderRefusals(t, "", provider+route), want)
	}
}

func TestAnyAccountIsRefusedOnlyIfChangeWidensAccess(t *testing.T) {
	t.Parallel()
	const (
		all           = "(principal, action, resource)"
		authenticated = "allow: [{authenticated: true}]"
		accepted      = authenticated + "\ntags: {accept: 'deny_typo, open_provider'}"
	)
	auth0 := providerAt("corp", "", "https://acme.auth0.com/")
	github, okta := providerAt("corp", "github", ""), providerAt("corp", "okta", "https://acme.okta.com")
	route := func(rest string) string { return appRoute("identity_providers: [corp]\n" + rest) }
	closed, open := github+route("allow: [{groups: [corp/acme]}]"), github+route(authenticated)
	permit := func(rest string) string { return closed + cedarPolicy("p", "permit "+rest) }
	membersOnly := cedarPolicy("f", "forbid "+all+` unless { principal in Group::"corp/acme" }`)
	second := func(providers string) string {
		return okta + providerAt("gh", "github", "") + appRoute("identity_providers: "+providers+"\n"+authenticated)
	}

	for name, c := range map[string]struct{ before, after, want string }{
		"new rule":                {closed, open, "app: allow[0]:"},
		"rule for a path":         {closed, github + route("allow: [{authenticated: true, paths: [/a/]}]"), "app: allow[0]:"},
		"rule with MFA":           {closed, github + route("allow: [{authenticated: true, mfa: 1h}]"), "app: allow[0]:"},
		"wider rule":              {github + route("allow: [{authenticated: true, methods: [read]}]"), open, "app: allow[0]:"},
		"sign-in replaces anyone": {github + route("allow: [{anyone: true}]"), open, "app: allow[0]:"},
		"beside a public path": {closed,
			github + route("allow: [{anyone: true, paths: [/a/]}, {authenticated: true}]"), "app: allow[1]:"},
		"deny for one group":     {closed, github + route(authenticated+"\ndeny: [{groups: [corp/x]}]"), "app: allow[0]:"},
		"permit for users":       {closed, permit("(principal is User, action, resource)"), "the Cedar permit p:"},
		"permit for any address": {closed, permit(all + " when { principal has email }"), "the Cedar permit p:"},
		"forbid for anonymous": {closed,
			permit(all) + cedarPolicy("f", `forbid (principal is Anonymous, action in Action::"write", resource)`), "the Cedar permit p:"},
		"forbid is deleted":        {open + membersOnly, open, "app: allow[0]:"},
		"deny is removed":          {auth0 + route(authenticated+"\ndeny: [{paths: [/a/]}]"), auth0 + route(authenticated), "allow[0]"},
		"free mail domain":         {closed, github + route("allow: [{domains: [gmail.com]}]"), "an address at gmail.com"},
		"acceptance is removed":    {github + route(accepted), open, "allow[0]"},
		"another code is accepted": {closed, github + route(authenticated+"\ntags: {accept: deny_typo}"), "allow[0]"},
		"provider becomes open":    {okta + route(authenticated), open, "provider corp"},
		"provider is replaced":     {providerAt("corp", "google", "") + route(authenticated), open, "provider corp"},
		"route adds a provider":    {second("[corp]"), second("[corp, gh]"), "provider gh"},

		"accepted":                         {closed, github + route(accepted), ""},
		"deny is added":                    {auth0 + route(authenticated), auth0 + route(authenticated+"\ndeny: [{paths: [/a/]}]"), ""},
		"deny of a closed rule is removed": {github + route(authenticated+"\ndeny: [{paths: [/a/]}]"), open, ""},
		"unused provider":                  {okta + route(authenticated), second("[corp]"), ""},
		"group":                            {"", closed, ""},
		"domain":                           {"", github + route("allow: [{domains: [example.com]}]"), ""},
		"addresses":                        {"", github + route("allow: [{emails: [a@example.com, b@example.com]}]"), ""},
		"managed device":                   {"", github + route("allow: [{authenticated: true, devices: [laptops]}]"), ""},
		"public route":                     {"", github + route("allow: [{anyone: true}]"), ""},
		"public path":                      {closed, github + route("allow: [{anyone: true, paths: [/a/]}]"), ""},
		"permit for services":              {closed, permit("(principal is Service, action, resource)"), ""},
		"forbid for strangers":             {closed, open + membersOnly, ""},
		"unrelated change":                 {open, open + providerAt("other", "google", ""), ""},
		"new title":                        {open, github + route(authenticated+"\ntitle: App"), ""},
		"rule moves":                       {open, github + route("allow: [{groups: [corp/a]}, {authenticated: true}]"), ""},
		"narrower rule":                    {open, github + route("allow: [{authenticated: true, methods: [read]}]"), ""},
		"new client ID":                    {open, strings.Replace(open, "client_id: mesh", "client_id: new", 1), ""},
		"provider is renamed":              {open, strings.ReplaceAll(open, "corp", "gh"), ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wantWarning(t, openProviderRefusals(t, c.before, c.after), c.want)
		})
	}
}

func TestStoredRuleForAnyAccountIsClosedOnlyToStrangers(t *testing.T) {
	t.Parallel()
	const everyone = "allow: [{authenticated: true}]"
	var (
		github, google = providerAt("corp", "github", ""), providerAt("corp", "google", "")
		auth0          = providerAt("corp", "", "https://acme.auth0.com/")

		stranger  = identity.Identity{Subject: "corp/1", Email: "zed@example.net"}
		member    = identity.Identity{Subject: "corp/2", Groups: []string{"corp/acme"}}
		gmail     = identity.Identity{Subject: "corp/3", Email: "zed@Gmail.com"}
		withoutHD = identity.Identity{Subject: "corp/4", UnverifiedEmail: "zed@example.com"}
		staff     = identity.Identity{Subject: "okta/5"}
	)
	membersOrStatus := everyone + "\n" + cedarPolicy("f", `forbid (principal, action, resource) unless `+
		`{ principal in Group::"corp/acme" || context.http.path == "/status" }`)

	for name, c := range map[string]struct {
		provider, rules, path string
		who                   identity.Identity
		want                  bool
	}{
		"stranger":                    {github, everyone, "/", stranger, false},
		"member without a rule":       {github, everyone, "/", member, false},
		"member with a rule":          {github, "allow: [{authenticated: true}, {groups: [corp/acme]}]", "/", member, true},
		"user of another provider":    {github, everyone, "/", staff, true},
		"Service":                     {github, everyone, "/", identity.Service("job", nil), true},
		"public path":                 {github, "allow: [{authenticated: true}, {anyone: true, paths: [/a/]}]", "/a", stranger, true},
		"Cedar permit":                {github, cedarPolicy("p", "permit (principal is User, action, resource)"), "/", stranger, false},
		"exception of a forbid":       {github, membersOrStatus, "/status", stranger, false},
		"members that a forbid keeps": {github, membersOrStatus, "/", member, true},
		"accepted":                    {github, everyone + "\ntags: {accept: open_provider}", "/", stranger, true},
		"Google Workspace":            {google, everyone, "/", stranger, true},
		"Gmail":                       {google, everyone, "/", gmail, false},
		"Google without hd":           {google, everyone, "/", withoutHD, false},
		"accepted Gmail":              {google, everyone + "\ntags: {accept: open_provider}", "/", gmail, true},
		"free mail domain":            {github, "allow: [{domains: [gmail.com, example.net]}]", "/", gmail, false},
		"domain beside it":            {github, "allow: [{domains: [gmail.com, example.net]}]", "/", stranger, true},
		"Auth0":                       {auth0, everyone, "/", stranger, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := configurationOf(t, hazardSettings+c.provider+providerAt("okta", "okta", "https://acme.okta.com")+
				"--- {kind: Service, name: job}\n"+appRoute("identity_providers: [corp, okta]\n"+c.rules))

			if got := admits(t, config, "app", c.who, c.path); got != c.want {
				t.Errorf("admitted = %v, want %v", got, c.want)
			}
		})
	}
}
