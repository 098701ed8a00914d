package resource_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// openProviderWarnings returns the open_provider warnings for a change. Both configurations get Settings.
func openProviderWarnings(t *testing.T, before, after string) []string {
	t.Helper()
	mesh := `--- {kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com,
  device_url: "https://device.example.com:8443"}
` + authority("laptops", deviceCA(1))
	all := configurationOf(t, mesh+after).WideningFindings(configurationOf(t, mesh+before))
	return finding.Texts(slices.DeleteFunc(all, func(f *iapmeshv1.Finding) bool { return f.Code != diag.FindingOpenProvider }))
}

func providerAt(name, preset, issuer string) string {
	return fmt.Sprintf("--- {kind: IdentityProvider, name: %s, preset: %q, oidc: {issuer: %q, client_id: mesh,\n"+
		"  client_secret: {secret: s}}}\n", name, preset, issuer)
}

func TestWarningNamesProvidersWithPublicSignUp(t *testing.T) {
	t.Parallel()
	const (
		open   = "Route/app is open to the public: it allows any account of the identity provider corp (by app#0)"
		signUp = "anyone may be able to sign up"
	)
	saml := func(url string) string {
		return fmt.Sprintf("--- {kind: IdentityProvider, name: corp, saml: {metadata_url: %q}}\n", url)
	}

	for provider, want := range map[string]string{
		providerAt("corp", "github", ""):                                           open,
		providerAt("corp", "", "https://gitlab.com"):                               open,
		providerAt("corp", "google", ""):                                           "audience is Internal",
		providerAt("corp", "", "https://accounts.google.com"):                      "audience is Internal",
		providerAt("corp", "auth0", "https://login.example.com/"):                  signUp,
		providerAt("corp", "", "https://acme.eu.auth0.com/"):                       signUp,
		saml("https://acme.auth0.com/samlp/metadata/abc"):                          signUp,
		saml("https://accounts.google.com/o/saml2/idp"):                            "",
		providerAt("corp", "github", "https://github.example.com"):                 "",
		providerAt("corp", "okta", "https://acme.okta.com"):                        "",
		providerAt("corp", "entra", "https://login.microsoftonline.com/1234/v2.0"): "",
	} {
		route := appRoute("identity_providers: [corp]\nallow: [{authenticated: true}]")
		wantWarning(t, openProviderWarnings(t, "", provider+route), want)
	}
}

func TestPublicSignUpWarningAppearsOnlyIfChangeWidensAccess(t *testing.T) {
	t.Parallel()
	const (
		all           = "(principal, action, resource)"
		authenticated = "allow: [{authenticated: true}]"
	)
	github, okta := providerAt("corp", "github", ""), providerAt("corp", "okta", "https://acme.okta.com")
	route := func(rest string) string { return appRoute("identity_providers: [corp]\n" + rest) }
	closed, open := github+route("allow: [{groups: [corp/acme]}]"), github+route(authenticated)
	permit := func(rest string) string { return closed + cedarPolicy("p", "permit "+rest) }
	membersOnly := cedarPolicy("f", "forbid "+all+` unless { principal in Group::"corp/acme" }`)
	second := func(providers string) string {
		return okta + providerAt("gh", "github", "") + appRoute("identity_providers: "+providers+"\n"+authenticated)
	}

	for name, c := range map[string]struct{ before, after, want string }{
		"new rule":                {closed, open, "by app#0"},
		"rule for a path":         {closed, github + route("allow: [{authenticated: true, paths: [/a/]}]"), "by app#0"},
		"rule with MFA":           {closed, github + route("allow: [{authenticated: true, mfa: 1h}]"), "by app#0"},
		"wider rule":              {github + route("allow: [{authenticated: true, methods: [read]}]"), open, "by app#0"},
		"sign-in replaces anyone": {github + route("allow: [{anyone: true}]"), open, "by app#0"},
		"beside a public path": {closed,
			github + route("allow: [{anyone: true, paths: [/a/]}, {authenticated: true}]"), "(by app#1)"},
		"deny for one group":     {closed, github + route(authenticated+"\ndeny: [{groups: [corp/x]}]"), "by app#0"},
		"permit for users":       {closed, permit("(principal is User, action, resource)"), "by p"},
		"permit for any address": {closed, permit(all + " when { principal has email }"), "by p"},
		"forbid for anonymous": {closed,
			permit(all) + cedarPolicy("f", `forbid (principal is Anonymous, action in Action::"write", resource)`), "by p"},
		"forbid is deleted":     {open + membersOnly, open, "by app#0"},
		"deny is removed":       {github + route(authenticated+"\ndeny: [{paths: [/a/]}]"), open, "no longer denied by"},
		"provider becomes open": {okta + route(authenticated), open, "provider corp"},
		"provider is replaced":  {providerAt("corp", "google", "") + route(authenticated), open, "provider corp"},
		"route adds a provider": {second("[corp]"), second("[corp, gh]"), "provider gh"},

		"unused provider":      {okta + route(authenticated), second("[corp]"), ""},
		"group":                {"", closed, ""},
		"domain":               {"", github + route("allow: [{domains: [example.com]}]"), ""},
		"addresses":            {"", github + route("allow: [{emails: [a@example.com, b@example.com]}]"), ""},
		"managed device":       {"", github + route("allow: [{authenticated: true, devices: [laptops]}]"), ""},
		"public route":         {"", github + route("allow: [{anyone: true}]"), ""},
		"public path":          {closed, github + route("allow: [{anyone: true, paths: [/a/]}]"), ""},
		"permit for services":  {closed, permit("(principal is Service, action, resource)"), ""},
		"forbid for strangers": {closed, open + membersOnly, ""},
		"unrelated change":     {open, open + providerAt("other", "google", ""), ""},
		"new title":            {open, github + route(authenticated+"\ntitle: App"), ""},
		"rule moves":           {open, github + route("allow: [{groups: [corp/a]}, {authenticated: true}]"), ""},
		"narrower rule":        {open, github + route("allow: [{authenticated: true, methods: [read]}]"), ""},
		"new client ID":        {open, strings.Replace(open, "client_id: mesh", "client_id: new", 1), ""},
		"provider is renamed":  {open, strings.ReplaceAll(open, "corp", "gh"), ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wantWarning(t, openProviderWarnings(t, c.before, c.after), c.want)
		})
	}
}
