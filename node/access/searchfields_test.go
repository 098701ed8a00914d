package access_test

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/cedartest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// narrowRule is a rule that allows only requests that differ from the route's default request in one field
// or attribute.
type narrowRule struct {
	protocol, rule string
	shows          string // text that the counterexample of a `never` test must contain
}

var narrowFields = map[string]narrowRule{
	"groups":        {"web", "groups: [temporary/prod]", "a user in okta/eng and temporary/prod"},
	"users":         {"web", "users: [okta/7]", "for okta/7"},
	"emails":        {"web", "emails: [a@example.org]", "with the address a@example.org"},
	"domains":       {"web", "domains: [example.org]", "a user at example.org"},
	"services":      {"web", "services: [ci]", "for service/ci"},
	"authenticated": {"web", "authenticated: true", "for service/ci"},
	"anyone":        {"web", "anyone: true", "for nobody"},
	"methods":       {"web", "groups: [okta/a], methods: [PROPFIND]", "(PROPFIND /)"},
	"paths":         {"web", "groups: [okta/a], paths: [=/a/b]", "(GET /a/b)"},
	"ips":           {"web", `groups: [okta/a], ips: ["2001:db8:7::/48"]`, "the address is 2001:db8:7::"},
	"mfa":           {"web", "groups: [okta/a], mfa: 1m", "the amr is mfa"},
	"hours":         {"web", "groups: [okta/a], hours: paris", "the time is Monday, 2026-01-05T19:00:00Z"},
	"until":         {"web", "groups: [okta/a], until: 2030-01-01", "a user in okta/a"},
	"tools":         {"mcp", "groups: [okta/a], tools: [drop]", "a user in okta/a"},
	"accounts":      {"ssh", `groups: [okta/a], accounts: [root]`, `the account is "root"`},
	"servers":       {"ssh", "groups: [okta/a], servers: [db-7]", "the server is db-7"},
	"acr":           {"web", "groups: [okta/a], acr: phr", "the acr is phr"},
	"devices":       {"web", "groups: [okta/a], devices: laptops", "the device belongs to laptops"},
}

var narrowAttributes = map[string]narrowRule{
	"principal":                  {"web", `principal in Group::"okta/a" && principal in Group::"okta/b"`, "in okta/a and okta/b"},
	"principal.email":            {"web", `principal is User && principal has email && principal.email == "a@example.org"`, "a@example.org"},
	"principal.domain":           {"web", `principal is User && principal has domain && principal.domain == "example.org"`, "example.org"},
	"principal tags":             {"web", `!principal.hasTag("a")`, "any user of okta"},
	"action":                     {"web", `action == Action::"PATCH"`, "(PATCH /)"},
	"resource":                   {"web", `resource == Route::"app"`, "at route app"},
	"resource tags":              {"web", `resource.hasTag("page") && context.http.path == resource.getTag("page")`, "(GET /tagged)"},
	"resource.sensitivity":       {"web", `resource.sensitivity == 2`, "at route app"},
	"resource.regions":           {"web", `!resource.regions.contains(context.session.region)`, "at route app"},
	"context.tool":               {"mcp", `context has tool && context.tool like "drop_*"`, `the tool is "drop_`},
	"context.account":            {"ssh", `if context has account then context.account == "root" else true`, `the account is "root"`},
	"context.http.method":        {"web", `context.http.method == "MOVE"`, "(MOVE /)"},
	"context.http.host":          {"ssh", `context.http.host == "db.app.example.com"`, "the server is db"},
	"context.http.path":          {"web", `context.http.path like "/admin/*"`, "(GET /admin/)"},
	"context.http.under":         {"web", `context.http.under.contains("/a/b")`, "(GET /a/b)"},
	"context.time.now":           {"web", `context.time.now > datetime("2031-01-01")`, "2031-01-01"},
	"context.time.active":        {"web", `context.time.active.contains("boston") && !context.time.active.contains("paris")`, "T18:00:00Z"},
	"context.session.ip":         {"web", `context.session.ip.isInRange(ip("10.7.0.0/16"))`, "the address is 10.7.0.0"},
	"context.session.region":     {"web", `context.session.region == Region::"us"`, "the region is us"},
	"context.session.amr":        {"web", `context.session.amr.contains("hwk") && !context.session.amr.contains("mfa")`, "the amr is hwk"},
	"context.session.authAge":    {"web", `context.session.authAge == duration("2h")`, "the sign-in is 2h0m0s old"},
	"context.session.mfaAge":     {"web", `context.session has mfaAge && context.session.mfaAge > duration("1h")`, "the amr is mfa"},
	"context.session.keyringAge": {"web", `context.session.keyringAge == duration("5m")`, "view is 5m0s old"},
	"context.session.acr":        {"web", `context.session.acr.containsAll(["a", "b"])`, "the acr is a b"},
	"context.session.devices":    {"web", `context.session.devices.contains("laptops")`, "the device belongs to laptops"},
}

// The search must support every rule field and every attribute of the Cedar schema. Otherwise a `never`
// test passes although a rule violates it, diff shows no gain, and apply misses that a wider rule makes a
// condition ineffective.
func TestSearchSupportsEveryFieldAndAttribute(t *testing.T) {
	t.Parallel()
	const fields = `sensitivity: 2, tags: {page: /tagged}`

	for field := range reflect.TypeFor[policy.Item]().Fields() {
		key, _, _ := strings.Cut(field.Tag.Get("yaml"), ",")
		if key == "" {
			continue
		}
		t.Run(key, func(t *testing.T) {
			t.Parallel()
			n := narrowFields[key]
			if !strings.Contains(n.rule, key+":") {
				t.Fatal("this rule field has no test case; add a rule that uses it to narrowFields")
			}

			guard := "ips: [10.0.0.0/8]"
			if key == "ips" {
				guard = "hours: office"
			}
			n.check(t, withApp(n.protocol, fields), withApp(n.protocol, fields+", allow: [{"+n.rule+"}]"),
				withApp(n.protocol, fmt.Sprintf("%s, allow: [{%s}, {%[2]s, %s}]", fields, n.rule, guard)))
		})
	}

	for _, name := range cedartest.Attributes(t) {
		if slices.Contains([]string{"context", "context.http", "context.session", "context.time"}, name) {
			continue // these are records, whose attributes are listed separately
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := narrowAttributes[name]
			if !strings.Contains(n.rule, strings.Replace(name, " tags", ".hasTag", 1)) {
				t.Fatal("this attribute has no test case; add a condition that uses it to narrowAttributes")
			}

			guard := `context.session.ip.isInRange(ip("10.0.0.0/8"))`
			if name == "context.session.ip" {
				guard = `context.session.acr.contains("phr")`
			}
			who := "principal is User && "
			open := withApp(n.protocol, fields) + appPolicy("permit", who+"("+n.rule+")")
			guarded := strings.NewReplacer("name: p", "name: q", `"p"`, `"q"`).
				Replace(appPolicy("permit", who+"("+n.rule+") && "+guard))
			n.check(t, withApp(n.protocol, fields), open, open+guarded)
		})
	}
}

// check exercises the three features that use the search: never tests, diff and apply. The closed
// configuration has no rule, open has the narrow rule, and void also has a copy of that rule with an extra
// condition.
func (n narrowRule) check(t *testing.T, closed, open, void string) {
	t.Helper()
	config := compileMesh(t, open)
	tests, err := policy.ParseTests("tests.yaml", []byte("never: [{allow: true, route: app}]"))
	must.Do(t, err)
	if got := config.Policy.RunTests(tests, target.ForTests(config))[0]; !strings.Contains(got.Problem, n.shows) {
		t.Errorf("never test = %+v, want a counterexample containing %q", got, n.shows)
	}

	l := newLeader(t, closed)
	p, err := l.client().Preview(t.Context(), l.dryRun(t, open), 0)
	if err != nil || len(p.Gains) == 0 || len(p.Losses)+len(p.Unclear) > 0 {
		t.Errorf("Preview = %+v, %v; want only gains", p, err)
	}

	if said := warningsOf(t, void); !strings.Contains(said, "no effect") {
		t.Errorf("apply warnings = %q, want one that says \"no effect\"", said)
	}
}

func warningsOf(t *testing.T, yaml string) string {
	t.Helper()
	config := compileMesh(t, yaml)
	warnings, err := config.Review(config.Documents(), func(resource.Ref) bool { return true }, nil)
	return strings.Join(append(warnings, voidRefusals(t, err)...), "\n")
}
