package resource_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestReviewRefusesOrWarnsAboutFaultyConsoleSignInSettings(t *testing.T) {
	t.Parallel()
	const (
		people = "owners: [okta/platform], "
		person = "owners: [email:okta/ana@example.com]"
		ci     = "command_line: true, owners: [service/apply]"
		cli    = people + "command_line: true"
		gitHub = "{issuer: 'https://token.actions.githubusercontent.com', claims: {repository_id: '1'"
	)
	ca := must.Get(mdm.New("Laptops"))
	load := func(console, tokens, editors string) (*resource.Configuration, []resource.Document, error) {
		if editors != "" {
			editors = "editors: {hosts: [shop.example.com], groups: [" + editors + "]}"
		}
		docs, err := resource.Parse("mesh.yaml", fmt.Appendf(nil, `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  device_url: 'https://device.example.com', console: {hosts: [console.example.com], %s}}
---
{kind: IdentityProvider, name: okta, mfa_acr: gold, oidc: {issuer: 'https://okta.example.com', client_id: a, client_secret: {secret: s}}}
---
{kind: IdentityProvider, name: github, preset: github, oidc: {client_id: a, client_secret: {secret: s}}}
---
{kind: IdentityProvider, name: entra, oidc: {issuer: 'https://login.microsoftonline.com/t/v2.0', email_claim: upn, client_id: a, client_secret: {secret: s}}}
---
{kind: Route, name: git, hosts: [git.example.com], upstreams: [{url: 'http://127.0.0.1:1'}], allow: [{anyone: true}]}
---
{kind: DeviceAuthority, name: laptops, ca: %q}
---
{kind: Service, name: ci, groups: [apply], tokens: [%s]}
---
{kind: Zone, name: shop, %s}`, console, ca.PEM(), tokens, editors))
		if err != nil {
			return nil, nil, err
		}
		config, err := resource.Compile(docs, nil)
		return config, docs, err
	}
	before, _, err := load(people, "", "")
	must.Do(t, err)

	verified := []identity.Identity{{Subject: "okta/1", Email: "ana@example.com", AMR: []string{"mfa"}}}
	withMFA := func(group string) []identity.Identity {
		return []identity.Identity{{Subject: "okta/1", Groups: []string{group}, AMR: []string{"mfa"}}}
	}
	for name, tc := range map[string]struct {
		console, tokens  string
		editors          string
		known            []identity.Identity
		years            int
		refusal, warning string
	}{
		"MFA that an owner has used": {console: people + "mfa: 1h", known: withMFA("okta/platform")},
		"MFA that only others have used": {console: people + "mfa: 1h", known: withMFA("okta/sales"),
			warning: "console.mfa: may lock every person out"},
		"MFA by a class in mfa_acr": {console: people + "mfa: 1h",
			known: []identity.Identity{{Subject: "okta/1", Groups: []string{"okta/platform"}, ACR: []string{"gold"}}}},
		"invalid port":         {console: people + "port: 70000", refusal: "console.port"},
		"MFA with GitHub":      {console: "owners: [github/acme], mfa: 1h", warning: "console.mfa: locks every person out"},
		"MFA with GitHub, too": {console: people + "viewers: [github/acme], mfa: 1h", warning: "locks the users of github"},
		"MFA too short":        {console: people + "mfa: 10s", refusal: "between 5m and 24h"},
		"unused class":         {console: people + "acr: phr", warning: "console.acr: may lock"},
		"class with Entra ID":  {console: "owners: [entra/x], acr: [phr]", warning: "console.acr: locks every person"},
		"unused devices":       {console: people + "devices: [laptops]", warning: "console.devices: may lock"},
		"expired device CA":    {console: people + "devices: [laptops]", years: 100, warning: "console.devices: locks every"},
		"unknown devices":      {console: people + "devices: [laptop]", refusal: `no DeviceAuthority "laptop"`},

		"person":                  {console: person, known: verified},
		"person who has used MFA": {console: person + ", mfa: 1h", known: verified},
		"unverified person": {console: person, warning: "okta has not verified",
			known: []identity.Identity{{Subject: "okta/1", UnverifiedEmail: "ana@example.com"}}},
		"person written as a group": {console: "owners: [okta/ana@example.com]", known: verified,
			warning: `write "email:okta/ana@example.com"`},
		"group with an address": {console: "owners: [okta/it@example.com]", known: withMFA("okta/it@example.com")},
		"custom claim":          {console: "owners: [email:entra/a@b.com]", warning: `trust the claim "upn"`},
		"bare address":          {console: "owners: [ana@example.com]", refusal: "email:PROVIDER/ADDRESS"},
		"no provider":           {console: "owners: [email:ana@example.com]", refusal: "email:PROVIDER/ADDRESS"},
		"wildcard":              {console: "owners: [email:okta/*@example.com]", refusal: "email:PROVIDER/ADDRESS"},
		"service's address":     {console: "owners: [email:service/a@b.com]", refusal: "email:PROVIDER/ADDRESS"},
		"unknown provider":      {console: "owners: [email:otka/a@b.com]", refusal: `no IdentityProvider "otka"`},

		"one branch":           {console: ci, tokens: gitHub + ", ref: refs/heads/main}}"},
		"viewer on any branch": {console: "command_line: true, viewers: [service/apply]", tokens: gitHub + "}}"},
		"login is off":         {console: "viewers: [service/apply]", tokens: gitHub + "}}", warning: "command_line is off"},
		"name as a group":      {console: "command_line: true, owners: [service/ci]", warning: "matches no Service"},
		"only keys":            {console: ci, refusal: "Service keys are not accepted"},
		"fixed audience":       {console: ci, tokens: gitHub + ", aud: x}}", refusal: "remove claims.aud"},
		"admin_only":           {console: ci, tokens: gitHub + ", ref: refs/heads/main}, admin_only: true}"},
		"admin_only with aud":  {console: people, tokens: gitHub + ", aud: x}, admin_only: true}", refusal: "tokens[0].admin_only"},
		"SPIFFE": {console: ci, tokens: "{spiffe: 'spiffe://a.org/ci', keys_url: 'https://a.org/k'}",
			refusal: "SPIFFE IDs are not accepted"},
		"the mesh's issuer": {console: ci, tokens: "{issuer: 'https://auth.example.com', claims: {sub: x}}",
			refusal: "proxies sign"},
		"issuer behind the mesh": {console: ci, tokens: "{issuer: 'https://git.example.com', claims: {sub: x}}",
			refusal: "proxies serve the issuer's public keys"},
		"keys outside the mesh": {console: ci,
			tokens: "{issuer: 'https://git.example.com', keys_url: 'https://git.internal/k', claims: {sub: x}}"},

		"editors": {console: cli, editors: "okta/shop, email:okta/ana@example.com, service/apply",
			tokens: gitHub + ", ref: refs/heads/main}}", known: verified},
		"editors without the login": {console: people, editors: "okta/shop", warning: "set console.command_line"},
		"editor without a provider": {console: cli, editors: "ana@example.com", refusal: "email:PROVIDER/ADDRESS"},
		"editor's unknown provider": {console: cli, editors: "otka/shop",
			refusal: `Zone/shop: editors.groups: there is no IdentityProvider "otka"`},
		"temporary editors":        {console: cli, editors: identity.TemporaryProvider + "/oncall", refusal: "is a temporary group"},
		"editor with only keys":    {console: cli, editors: "service/apply", refusal: "Service keys are not accepted"},
		"editor's unknown Service": {console: cli, editors: "service/cd", warning: "matches no Service"},
		"editor by a custom claim": {console: cli, editors: "email:entra/a@b.com", warning: `trust the claim "upn"`},
		"misspelled editors":       {console: cli, editors: "okta/platfrom", known: withMFA("okta/platform"), warning: "okta/platform"},
		"editors without MFA":      {console: cli + ", mfa: 1h", editors: "github/acme", warning: "locks the users of github"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config, docs, err := load(tc.console, tc.tokens, tc.editors)
			if tc.refusal != "" {
				if err == nil || !strings.Contains(err.Error(), tc.refusal) {
					t.Errorf("got error %v, want one that contains %q", err, tc.refusal)
				}
				return
			}
			must.Do(t, err)

			warnings, err := texts(config.ReviewChange(t.Context(), resource.Change{Docs: docs, Before: before, Known: tc.known,
				Now: time.Now().AddDate(tc.years, 0, 0), Changed: func(resource.Ref) bool { return true }}))
			must.Do(t, err)
			if got := strings.Join(warnings, "\n"); !strings.Contains(got, tc.warning) || tc.warning == "" && got != "" {
				t.Errorf("warnings: %q, want %q", warnings, tc.warning)
			}
		})
	}
}
