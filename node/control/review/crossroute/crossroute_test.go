package crossroute_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/review/crossroute"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	settings = `
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com, ingresses: [127.0.0.1/32]}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: mesh}}
`
	own      = "upstreams: [{url: 'http://shop'}]\n"
	shared   = "upstreams: [{url: 'h2c://Billing:80', region: us}]\n"
	signed   = "assertion: {headers: [x-token]}\n"
	unsigned = "assertion: {claim_headers: {X-Token: email}}\n"
	static   = "request_headers: {X-Token: ''}\n"
	ssh      = `upstreams: [{url: "ssh://shop:22", host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl}]
ssh: {accounts: [deploy], personal_accounts: {provider: okta, claim: login}}
`
)

func route(name, fields string) string {
	return fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%[1]s.example.com]\nidentity_providers: [okta]\n%s", name, fields)
}

func shop(fields string) string { return route("shop", fields) }

// compile adds the routes billing, with an upstream, and wiki, behind an ingress.
func compile(routes string) (*resource.Configuration, error) {
	yaml := settings + route("billing", "upstreams: [{url: 'http://billing'}]\n") + route("wiki", "") + routes
	return resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(yaml))), nil)
}

func TestFindingsReportOtherRoutesAffectedByAssertionChange(t *testing.T) {
	t.Parallel()
	roles := []keyring.Role{keyring.RoleProxy}
	scoped := func(selector string, private bool) keyring.Node {
		return keyring.Node{Roles: roles, RouteSelector: selector, Private: private}
	}
	subpath := strings.Replace(shop(shared), "name: shop", "name: api\npath: /api", 1)
	wildcard := strings.Replace(shop(signed), "shop.example.com", "'*.example.com'", 1)

	for name, tc := range map[string]struct {
		before, after string
		node          keyring.Node // an additional node, besides a proxy that serves all routes
		want          string       // the route that causes the finding, followed by the affected routes
	}{
		"assertion for another application": {after: shop(own + signed)},
		"assertion behind an ingress":       {after: shop(signed)},
		"assertion for a shared upstream":   {after: shop(shared + signed), want: "shop billing"},
		"assertion for a shared audience": {
			after: shop("assertion: {headers: [X-Token], audience: wiki.example.com}\n"), want: "shop wiki"},
		"assertion for the rest of a host": {
			before: route("api", "path: /v1\n"), after: route("api", "path: /v1\n") + wildcard, want: "shop api"},
		"moved to an upstream with an assertion": {before: shop(own+signed) + route("api", shared),
			after: shop(own+signed) + route("api", own), want: "shop api"},
		"same host, other upstream": {before: shop(own) + subpath, after: shop(own+signed) + subpath},
		"upstream no longer shared": {before: shop(shared + signed), after: shop(own + signed), want: "shop billing"},
		"assertion removed":         {before: shop(own + signed), after: shop(own)},

		"new claim header":      {after: shop(unsigned), want: "shop billing wiki"},
		"reserved claim header": {after: shop("assertion: {claim_headers: {X-Forwarded-User: email}}\n")},
		"second use":            {before: shop(unsigned), after: shop(unsigned) + route("api", unsigned)},
		"rename":                {before: shop(unsigned), after: route("store", unsigned)},
		"unchanged":             {before: shop(unsigned), after: shop(unsigned)},
		"last use":              {before: shop(unsigned), want: "shop billing wiki"},
		"claim to assertion":    {before: shop(shared + unsigned), after: shop(shared + signed), want: "shop wiki"},

		"new account claim":  {after: shop(ssh), want: "shop billing wiki"},
		"same account claim": {before: shop(ssh), after: shop(ssh + "title: Shop\n")},

		"first route outside a selector": {after: shop(own), node: scoped("billing,wiki", false), want: "shop billing wiki"},
		"selector was already narrower":  {after: shop(own), node: scoped("billing", false)},
		"selector of a private proxy":    {after: shop(own), node: scoped("billing,wiki", true)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			change := crossroute.Change{Before: must.Get(compile(tc.before)), After: must.Get(compile(tc.after)),
				Nodes: []*keyring.Node{new(scoped("", false)), &tc.node}}

			var objects []string
			for _, f := range change.Findings() {
				t.Logf("finding: %s", f.Text)
				objects = append(objects, f.Objects...)
			}
			if want := diag.Route.Refs(strings.Fields(tc.want)...); fmt.Sprint(objects) != fmt.Sprint(want) {
				t.Errorf("objects = %v, want %v", objects, want)
			}
		})
	}
}

func TestStaticHeaderCannotOverrideAssertionOfSameApplication(t *testing.T) {
	t.Parallel()
	for _, routes := range []string{
		shop(own + signed + static), shop(signed + static),
		shop(own+signed) + route("api", own+static), shop(own+unsigned) + route("api", shared+static),
	} {
		if _, err := compile(routes); err == nil {
			t.Errorf("Compile accepted these routes, want an error:\n%s", routes)
		}
	}
}
