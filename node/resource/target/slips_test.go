package target_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	twoProviders = `
{kind: Settings, name: mesh, issuer: "https://a.example.com", sign_in_host: a.example.com}
--- {kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: c}}
--- {kind: IdentityProvider, name: corp, oidc: {issuer: "https://corp.example.com", client_id: c}}
`
	website = `upstreams: [{url: "http://10.0.0.9:80", region: eu}], `
)

// review compiles and reviews a configuration as a new mesh would. The outcome is "silent", "warned" or
// "refused". The configuration is nil if it does not compile.
func review(text string) (config *resource.Configuration, outcome, message string) {
	docs, err := resource.Parse("mesh.yaml", []byte(text))
	if err == nil {
		config, err = resource.Compile(docs, nil)
	}

	var warnings []string
	if err == nil {
		warnings, err = config.Review(docs, func(resource.Ref) bool { return true }, nil)
	}

	switch {
	case err != nil:
		return config, "refused", err.Error()
	case len(warnings) > 0:
		return config, "warned", strings.Join(warnings, "\n")
	}
	return config, "silent", ""
}

// forbidsSome reports whether the forbid policy f denies at least one of many sample requests.
func forbidsSome(c *resource.Configuration) bool {
	for _, host := range []string{"h.example.com", "w.example.com"} {
		for _, uri := range []string{"/", "/z", "/a", "/a/", "/a/z", "/A", "/A/b", "/A/z", "/a.json", "/a/b", "/a/b/", "/a/B",
			"/a/b/z", "/a/b.json", "/a/b/z.json", "/a/z.json", "/ab", "/z.json", "/a;x", "/a/b;x", "/A/b/z"} {
			for _, method := range []string{"GET", "POST", "DELETE"} {
				for _, groups := range [][]string{nil, {"okta/a"}, {"corp/a"}} {
					r := policy.Request{Host: host, Method: method, Region: "eu", Now: time.Unix(1, 0),
						SourceIP: netip.MustParseAddr("192.0.2.1"), Anonymous: groups == nil}
					if groups != nil {
						r.Principal = identity.Identity{Subject: identity.ProviderOf(groups) + "/1", Groups: groups}
					}
					if got, err := target.Predict(c, r, uri, nil); err == nil && slices.Contains(got.Policies, "f") {
						return true
					}
				}
			}
		}
	}
	return false
}

// The proxies' own parser and decisions are the oracle: Review must never refuse a forbid policy that can
// match a request, and must never silently accept one that cannot.
func TestReviewOfForbidPoliciesAgreesWithDecisions(t *testing.T) {
	t.Parallel()
	terms := []string{
		`context.http.under.contains("/a")`, `context.http.under.contains("/a/b")`, `context.http.under.contains("/A/")`,
		`context.http.path == "/a"`, `context.http.path == "/a.json"`, `context.http.path == "/A/b"`,
		`context.http.path == "/a;x"`, `context.http.path == "/z"`, `context.http.path like "/a/*"`,
		`context.http.path like "*.json"`, `context.http.host == "w.example.com"`, `action in Action::"read"`,
		`context.http.method == "POST"`, `principal in Group::"okta/a"`, `principal in Group::"corp/a"`,
	}
	r, counts := rand.New(rand.NewPCG(1, 2)), map[string]int{}
	pick := func(of ...string) string { return of[r.IntN(len(of))] }

	for range 200 {
		text := twoProviders
		for i, path := range []string{pick("/", "/a", "/a", "/a/b"), pick("/", "/a", "/a/b", "/z")} {
			text += fmt.Sprintf("--- {kind: Route, name: r%d, hosts: [%s], path: %s, %s allow: [{anyone: true}], "+
				"identity_providers: [%s], %s}\n", i, pick("h.example.com", "h.example.com, w.example.com"), path,
				website, pick("okta", "okta, corp"), pick("", "exact_paths: true", "allow_paths: [semicolon]"))
		}

		rule := pick(terms...)
		for range r.IntN(3) {
			rule += " && " + pick("", "", "!") + "(" + pick(terms...) + ")"
		}
		text += `--- {kind: Policy, name: p, cedar: '@id("f") forbid (principal, action, resource == Route::"r0") when { ` +
			rule + ` };'}`

		config, got, message := review(text)
		if config == nil { // both routes have the same path
			continue
		}
		counts[got]++
		if matches := forbidsSome(config); got == "refused" && matches || got == "silent" && !matches {
			t.Errorf("Review outcome = %s, which contradicts \"forbids some request\" = %v: %s\n%s",
				got, matches, message, strings.TrimPrefix(text, twoProviders))
		}
	}

	if counts["refused"] < 20 || counts["silent"] < 20 {
		t.Errorf("outcomes = %v, want at least 20 refused and 20 silent", counts)
	}
}

func TestReviewFlagsForbidsForUnservedMethods(t *testing.T) {
	t.Parallel()
	for _, method := range []string{"GET", "PUT", "DELETE", "TRACE", "TRACK", "CONNECT", "M-SEARCH", "Get", "A1"} {
		for fields, served := range map[string]bool{"": target.ServesMethod(method), "mcp: {}": target.IsMCPMethod(method)} {
			_, got, message := review(fmt.Sprintf("{kind: Route, name: r, hosts: [h.example.com], %s %s}\n"+
				`--- {kind: Policy, name: p, cedar: '@id("f") forbid (principal, action, resource) `+
				`when { context.http.method == %q };'}`, website, fields, method))
			if (got == "silent") != served {
				t.Errorf("Review of a forbid for method %s on a route with %q = %s (%s), want silent only if the route serves the method",
					method, fields, got, message)
			}
		}
	}
}
