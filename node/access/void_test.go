package access_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func voidWarnings(config *resource.Configuration) (texts []string) {
	for _, h := range config.Hazards() {
		if h.Code == diag.FindingConditionVoid {
			texts = append(texts, h.Warning())
		}
	}
	for _, w := range config.RuleWarnings() { // the conditions that may have no effect
		if strings.Contains(w.Text, "effect") {
			texts = append(texts, w.Text)
		}
	}
	return texts
}

func TestIneffectiveConditionWarningHasWorkingRemedy(t *testing.T) {
	t.Parallel()
	const eng = "groups: [okta/eng]"
	for _, tc := range []struct{ protocol, wide, narrow, want string }{
		{"web", eng, eng + ", paths: [/admin/], mfa: 15m", `allow[1]: mfa has no effect, because the wider rule allow[0] ` +
			`allows GET /admin for a user in okta/eng without it. If it is intended, an owner can add tags: {accept: condition_void} ` +
			`to the Route. To correct this, narrow allow[0], or add a forbid, which overrides every allow: ` +
			`{kind: Policy, name: app-require-`},
		{"web", eng, eng + ", methods: write, acr: phr, devices: laptops", "acr and devices have no effect"},
		{"web", "authenticated: true", "emails: [a@example.com, b@example.com], hours: office", "hours has no effect"},
		{"web", "domains: [example.com]", "emails: [a@example.com], ips: [10.0.0.0/8]", "ips has no effect"},
		{"web", eng + ", mfa: 12h", eng + ", paths: [/admin/], mfa: 15m", "the sign-in is 15m0.001s old"},
		{"web", eng + ", ips: [10.0.0.0/8]", eng + ", ips: [10.0.0.0/8], mfa: 1h", "allow[1]: mfa has no effect"},
		{"web", eng, "groups: [okta/ops, okta/eng], mfa: 1h", "for a user in okta/eng"},
		{"web", eng + ", paths: [/b/]", eng + ", paths: [/a/, /b/], mfa: 1h", `no effect for path "/b/"`},
		{"web", eng, "groups: [temporary/prod], mfa: 1h", "a user in okta/eng and temporary/prod"},
		{"web", "anyone: true", "anyone: true, paths: [/admin/], mfa: 1h", "mfa has no effect"},
		{"web", "authenticated: true", "services: [ci], ips: [10.0.0.0/8]", "for service/ci"},
		{"mcp", eng + `, tools: ["*"]`, eng + ", tools: [drop], mfa: 1h", "mfa has no effect"},
		{"ssh", eng, eng + ", accounts: [root], servers: [db], devices: laptops", `the account is "root"`},
	} {
		yaml := withApp(tc.protocol, fmt.Sprintf("allow: [{%s}, {%s}]", tc.wide, tc.narrow))
		said := voidWarnings(compileMesh(t, yaml))
		if len(said) != 1 || !strings.Contains(said[0], tc.want) || !strings.Contains(warningsOf(t, yaml), said[0]) {
			t.Errorf("rule {%s} with wider rule {%s}: warnings = %q, want one containing %q",
				tc.narrow, tc.wide, said, tc.want)
			continue
		}

		_, remedy, _ := strings.Cut(said[0], "overrides every allow: ")
		if still := voidWarnings(compileMesh(t, yaml+"--- "+remedy+"\n")); len(still) > 0 {
			t.Errorf("warnings after adding the remedy %s = %q, want none", remedy, still)
		}
	}
}

func TestSuggestedForbidPolicyDoesNotAffectOtherRequests(t *testing.T) {
	t.Parallel()
	yaml := withApp("ssh", "allow: [{groups: [okta/eng]}, {groups: [okta/eng], accounts: [root], mfa: 15m}]")
	_, remedy, _ := strings.Cut(voidWarnings(compileMesh(t, yaml))[0], "overrides every allow: ")
	config := compileMesh(t, yaml+"--- "+remedy+"\n")

	tests, err := policy.ParseTests("tests.yaml", []byte(`
users: {password: {groups: [okta/eng], amr: [pwd]}, mfa: {groups: [okta/eng], amr: [mfa]}}
tests:
- {name: deploy, request: {user: password, GET: "https://app/", server: db, account: deploy}, expect: allow}
- {name: root, request: {user: mfa, GET: "https://app/", server: db, account: root}, expect: allow}
never:
- {allow: true, user: password, account: root}
- {allow: true, account: root, auth_age: ">15m"}`))
	must.Do(t, err)

	for _, r := range config.Policy.RunTests(tests, target.ForTests(config)) {
		if !r.Pass || r.NotProven != "" {
			t.Errorf("policy test result = %+v, want a proven pass", r)
		}
	}
}

func TestEffectiveConditionsGetNoWarning(t *testing.T) {
	t.Parallel()
	const eng = "groups: [okta/eng]"
	for _, rules := range [][2]string{
		{eng + ", paths: [/docs/]", eng + ", paths: [/admin/], mfa: 15m"},
		{eng + ", methods: read", eng + ", methods: [read, write], mfa: 15m"},
		{eng + ", ips: [10.0.0.0/8]", eng + ", mfa: 1h"},
		{eng + ", mfa: 15m", eng + ", paths: [/admin/], mfa: 15m"},
		{eng + ", until: 2030-01-01", eng + ", mfa: 1h"},
		{eng, "groups: [okta/ops], mfa: 1h"},
		{eng, "authenticated: true, mfa: 1h"},
		{"services: [ci]", "authenticated: true, mfa: 1h"},
		{"authenticated: true", "anyone: true, ips: [10.0.0.0/8]"},
	} {
		yaml := withApp("web", fmt.Sprintf("allow: [{%s}, {%s}]", rules[0], rules[1]))
		if said := voidWarnings(compileMesh(t, yaml)); len(said) > 0 {
			t.Errorf("rules %s: warnings = %q, want none", rules, said)
		}
	}
}

func TestIneffectiveConditionWarningsUpdateOnRecompile(t *testing.T) {
	t.Parallel()
	sound := withApp("web", "allow: [{groups: [okta/eng], mfa: 1h}]")
	wide := `--- {kind: Policy, name: all, cedar: '@id("all") permit (principal in Group::"okta/eng", action, resource);'}` + "\n"
	other := `--- {kind: Route, name: other, hosts: [other.example.com], answer: {status: 200}}` + "\n"

	var before *resource.Configuration
	for i, step := range []struct {
		yaml string
		want bool
	}{{sound, false}, {sound + wide, true}, {sound + wide + other, true}, {sound + other, false}} {
		docs, err := resource.Parse("mesh.yaml", []byte(step.yaml))
		must.Do(t, err)
		config, err := before.Recompile(docs, nil)
		must.Do(t, err)
		warnings, err := texts(config.ReviewChange(t.Context(), resource.Change{Docs: docs, Before: before,
			Changed: func(resource.Ref) bool { return false }}))
		warnings = append(warnings, voidRefusals(t, err)...)

		void := func(text string) bool { return strings.Contains(text, "the wider rule all allows") }
		if slices.ContainsFunc(warnings, void) != step.want {
			t.Errorf("step %d: warnings = %q, want one about the wider rule = %v", i, warnings, step.want)
		}
		before = config
	}
}

func TestInvariantCheckReportsCasesItCannotProve(t *testing.T) {
	t.Parallel()
	patterns := `context.http.path like "/a*x" && context.http.path like "/*b*y*"`
	var many []string
	for i := range 400 {
		many = append(many, fmt.Sprintf("{anyone: true, paths: [/p%d/], ips: [10.%d.%d.0/24]}", i, i/256, i%256))
	}

	for name, tc := range map[string]struct{ yaml, never, want string }{
		"patterns": {withApp("web", "title: App") + appPolicy("permit", patterns), "anonymous: true",
			`the search cannot cover every case of context.http.path like "/a*x" in p`},
		"patterns that a deny makes irrelevant": {
			withApp("web", "deny: [{methods: write}]") + appPolicy("permit", patterns), "methods: write", ""},
		"patterns in a forbid, and no permit": {
			withApp("web", "allow: [{groups: [okta/a]}]") + appPolicy("forbid", patterns), "anonymous: true", ""},
		"patterns, for one path": {withApp("web", "title: App") + appPolicy("permit", patterns), "path: =/a", ""},
		"many rules": {withApp("web", "deny: [{ips: [10.0.0.0/8]}], allow: ["+strings.Join(many, ", ")+"]"),
			"anonymous: true", ""},
	} {
		config := compileMesh(t, tc.yaml)
		tests, err := policy.ParseTests("tests.yaml", []byte("never: [{allow: true, route: app, "+tc.never+"}]"))
		must.Do(t, err)

		if got := config.Policy.RunTests(tests, target.ForTests(config))[0]; !got.Pass || got.NotProven != tc.want {
			t.Errorf("%s: never test = %+v, want a pass with NotProven = %q", name, got, tc.want)
		}
	}
}

func TestLargeRoutesAreCheckedWithinSearchBudget(t *testing.T) {
	t.Parallel()
	var paths, users []string
	for i := range 300 {
		paths = append(paths, fmt.Sprintf("{groups: [okta/eng], paths: [/p%d/], mfa: 1h}", i))
	}
	for i := range 2000 {
		users = append(users, fmt.Sprint("okta/", i))
	}

	for _, allow := range []string{strings.Join(paths, ", "),
		"{authenticated: true, methods: read}, {mfa: 1h, users: [" + strings.Join(users, ", ") + "]}"} {
		if said := voidWarnings(compileMesh(t, withApp("web", "allow: ["+allow+"]"))); len(said) > 0 {
			t.Errorf("rules %.100s: warnings = %q, want none", allow, said)
		}
	}
}
