package public_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/public"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	site = `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://okta.example.com', client_id: a}}
---
kind: Route
name: site
hosts: [site.example.com]
upstreams: [{url: 'http://127.0.0.1:1'}]
identity_providers: [okta]
`
	open   = "allow: [{anyone: true}]\n"
	office = `context.session.ip.isInRange(ip("10.0.0.0/8"))`
)

func regions() []string { return []string{"eu", "us"} }

func compile(rules string) *resource.Configuration {
	return must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(site+rules))), regions()))
}

func cedar(effect, condition string) string {
	return fmt.Sprintf("---\n{kind: Policy, name: p, cedar: '@id(\"p\") %s (principal, action, resource) when { %s };'}",
		effect, condition)
}

func repeated(format string, n int) string {
	var all []string
	for i := range n {
		all = append(all, fmt.Sprintf(format, i))
	}
	return strings.Join(all, ", ")
}

func TestPublicMeansAllowedForEveryAnonymousClient(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ rules, public, protected string }{
		"sign-in":        {"allow: [{authenticated: true}]", "", "/"},
		"anyone":         {open, "/ /a.png", ""},
		"public path":    {"allow: [{authenticated: true}, {anyone: true, paths: [/static/]}]", "/static/a", "/"},
		"public method":  {"allow: [{authenticated: true}, {anyone: true, methods: [POST]}]", "", "/"},
		"allowlist":      {"allow: [{anyone: true, ips: [10.0.0.0/8]}, {anyone: true, paths: [/a/]}]", "/a/b", "/"},
		"wide allowlist": {"allow: [{anyone: true, ips: [0.0.0.0/1, 128.0.0.0/2, 224.0.0.0/3, '::/0']}]", "", "/"},
		"only IPv4":      {"allow: [{anyone: true, ips: [0.0.0.0/0]}]", "", "/"},
		"all addresses":  {"allow: [{anyone: true, ips: [0.0.0.0/0, '::/0']}]", "/", ""},
		"blocklist":      {open + "deny: [{ips: ['2001:db8::7']}]", "", "/"},
		"blocklist for a path": {open + "deny: [{paths: [/admin/], ips: [" + repeated("198.51.%d.7", 200) + "]}]",
			"/ /a", "/admin/a /ADMIN/a /admin.json"},
		"too many classes": {open + "deny: [" + repeated("{paths: [/admin/], ips: [198.51.%d.7]}", 40) + "]", "", "/"},
		"deny for a group": {open + "deny: [{groups: [okta/interns], ips: [198.51.100.0/24]}]", "/", ""},
		"not yet expired":  {"allow: [{anyone: true, until: 2100-01-01T00:00:00Z}]", "/", ""},
		"expired":          {"allow: [{authenticated: true}, {anyone: true, until: 2020-01-01T00:00:00Z}]", "", "/"},
		"page of another route": {open + "---\n{kind: Route, name: admin, hosts: [site.example.com], path: /admin, " +
			"upstreams: [{url: 'http://127.0.0.1:1'}], allow: [{anyone: true, ips: [0.0.0.0/1]}]}", "/a.json", "/admin.json"},

		"Cedar permit":    {cedar("permit", office+` || context.http.path like "/a*"`), "/a", "/"},
		"Cedar forbid":    {open + cedar("forbid", `context.http.path like "/a*" && !`+office), "/", "/a"},
		"Cedar equality":  {open + cedar("forbid", `[ip("198.51.100.7")].contains(context.session.ip)`), "", "/"},
		"Cedar loopback":  {open + cedar("forbid", "context.session.ip.isLoopback()"), "", "/"},
		"Cedar region":    {cedar("permit", `context.session.region == Region::"eu" || context.http.path == "/a"`), "/a", "/"},
		"Cedar MFA":       {open + cedar("forbid", `!context.session.amr.contains("mfa")`), "", "/"},
		"Cedar anonymous": {open + cedar("forbid", `principal is Anonymous && context.http.path == "/a"`), "/", "/a"},
		"computed range": {open + cedar("forbid", `context.session.ip.isInRange(if context.http.path == "/" `+
			`then ip("198.51.100.0/24") else ip("203.0.113.0/24"))`), "", "/"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := compile(tc.rules)
			checker, route := public.NewChecker(config), config.Route("site")
			if tc.protected != "" && name != "page of another route" && checker.Always(route) {
				t.Error("Always = true, want false for a route with protected paths")
			}

			for want, paths := range map[bool]string{true: tc.public, false: tc.protected} {
				for path := range strings.FieldsSeq(paths) {
					r := policy.Request{Principal: identity.Identity{Subject: "okta/ana", AMR: []string{"mfa"}}, Method: "GET",
						Host: "site.example.com", Path: path, SourceIP: netip.MustParseAddr("10.0.0.1"), Region: "eu", Now: time.Now()}
					if d := config.Decide(route, r, nil); !d.Allow {
						t.Fatalf("the signed-in user is denied %s (%s), want access", path, d.Reason)
					}
					if got := checker.Allows(route, r, regions); got != want {
						t.Errorf("Allows(%s) = %v, want %v", path, got, want)
					}
				}
			}
		})
	}
}

// This test counts allocations, so it is not parallel.
func TestNeverDoesNotAllocateForProtectedRoute(t *testing.T) {
	config := compile("allow: [{authenticated: true}]")
	checker, route := public.NewChecker(config), config.Route("site")

	if n := testing.AllocsPerRun(10, func() { checker.Never(route) }); n != 0 || !checker.Never(route) {
		t.Errorf("Never made %v allocations and returned %v, want 0 allocations and true", n, checker.Never(route))
	}
}
