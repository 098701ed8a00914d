package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

const (
	routeHeadYAML = "{kind: Settings, name: mesh, issuer: 'https://a.example.com', sign_in_host: a.example.com}\n---\n" +
		"{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://example.okta.com', client_id: c}}\n---\n" +
		"kind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\n"
	ciServiceYAML = "\n---\n{kind: Service, name: ci, groups: [builds]}"
)

func TestRouteWithoutIdentityProvidersCausesWarnings(t *testing.T) {
	t.Parallel()
	// Each case lists the expected warnings: "apply" from Review, "route" from MissingProviders and "rule"
	// from RuleWarnings. Status shows the last two.
	for text, want := range map[string]string{
		"allow: [{authenticated: true}]":                               "apply route",
		"allow: [{emails: [a@example.com]}, {groups: [okta/a]}]":       "apply route",
		"allow: [{anyone: true, paths: [/x/]}, {authenticated: true}]": "apply route",
		"allow: [{services: [ci]}, {users: [okta/1]}]" + ciServiceYAML: "apply route",
		"allow: [{authenticated: true}]" + ciServiceYAML:               "apply rule",
		"allow: [{anyone: true}, {groups: [okta/a]}]":                  "apply",
		"allow: [{anyone: true}]":                                      "",
		"allow: [{anyone: true, ips: [10.0.0.0/8]}]":                   "",
		"allow: [{services: [ci]}]" + ciServiceYAML:                    "",
		"allow: [{groups: [service/builds]}]" + ciServiceYAML:          "",
		"allow: [{authenticated: true}]\nidentity_providers: [okta]":   "",
		"": "",
	} {
		c, err := compile(t, routeHeadYAML+text)
		if err != nil {
			t.Fatal(text, err)
		}

		applied, err := c.Review(c.Documents(), func(resource.Ref) bool { return true }, nil)
		got := strings.Repeat("apply ", len(applied)) + strings.Repeat("route ", len(c.MissingProviders())) +
			strings.Repeat("rule ", len(c.RuleWarnings()))
		if err != nil || strings.TrimSpace(got) != want {
			t.Errorf("%s: warning sources = %q, want %q (Review returned %q, error %v)", text, got, want, applied, err)
		}
	}
}

func TestMisspeltGroupIsReportedOnlyIfNoRuleAdmitsUsers(t *testing.T) {
	t.Parallel()
	const misspeltRule = "identity_providers: [okta]\nallow: [{groups: [okta/engineers]}"
	const permit = "\n---\n{kind: Policy, name: p, cedar: '@id(\"p\") permit (principal is User, action, resource);'}"

	for text, want := range map[string]int{
		misspeltRule + "]":                                   1,
		misspeltRule + ", {groups: [okta/finanse]}]":         1,
		misspeltRule + ", {anyone: true, paths: [/x/]}]":     1,
		misspeltRule + ", {services: [ci]}]" + ciServiceYAML: 1,
		misspeltRule + ", {groups: [okta/finance]}]":         0,
		misspeltRule + ", {groups: [okta/newcomers]}]":       0,
		misspeltRule + ", {emails: [a@example.com]}]":        0,
		misspeltRule + ", {authenticated: true}]":            0,
		misspeltRule + ", {anyone: true}]":                   0,
		misspeltRule + "]" + permit:                          0,
	} {
		c, err := compile(t, routeHeadYAML+text)
		if err != nil {
			t.Fatal(text, err)
		}
		if got := c.Misspelt(map[string]bool{"okta/engineering": true, "okta/finance": true}); len(got) != want {
			t.Errorf("%s: Misspelt = %q, want %d entries", text, got, want)
		}
	}
}

// BenchmarkMisspelt checks one route that names a group to which no user belongs, against 10,000 known
// groups.
func BenchmarkMisspelt(b *testing.B) {
	docs, err := resource.Parse("mesh.yaml",
		[]byte(routeHeadYAML+"identity_providers: [okta]\nallow: [{groups: [okta/engineers]}]"))
	if err != nil {
		b.Fatal(err)
	}
	c, err := resource.Compile(docs, nil)
	if err != nil {
		b.Fatal(err)
	}

	groups := map[string]bool{}
	for i := range 10_000 {
		groups[fmt.Sprint("okta/project-members-", i)] = true
	}

	for b.Loop() {
		c.Misspelt(groups)
	}
}
