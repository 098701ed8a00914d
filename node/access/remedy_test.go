package access_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

const (
	everyoneRule = "{authenticated: true}, "
	domainRule   = "{domains: [example.com]}, "
	staffRule    = "{groups: [okta/staff]}, "
	adminRule    = "{groups: [okta/admins], paths: [/admin/]}, "
	adminMFARule = "{groups: [okta/admins], paths: [/admin/], mfa: 15m}, "
)

func webApp(rules string) string { return withApp("web", "allow: ["+rules+"]") }

// applyWarnings returns the warnings that the leader would give for a change from before to after.
func applyWarnings(t *testing.T, before, after string, known ...identity.Identity) []string {
	t.Helper()
	old, config := compileMesh(t, before), compileMesh(t, after)
	warnings, err := texts(config.ReviewChange(t.Context(), resource.Change{Docs: config.Documents(), Before: old, Known: known,
		Changed: func(ref resource.Ref) bool { return old.Document(ref).Hash != config.Document(ref).Hash }}))
	return append(warnings, voidRefusals(t, err)...)
}

// voidRefusals returns the texts of a review's refusals, which must all be about conditions without effect.
func voidRefusals(t *testing.T, err error) (texts []string) {
	t.Helper()
	for _, refusal := range fault.List(err) {
		if fault.CodeOf(refusal) != diag.FindingConditionVoid {
			t.Fatal(refusal)
		}
		texts = append(texts, refusal.Error())
	}
	return texts
}

// expectDecisions checks that each request gets the decision expect. Requests are written as "USER METHOD
// PATH [FIELDS]" and separated by "; ".
func expectDecisions(t *testing.T, yaml, expect, requests string) {
	t.Helper()
	text := "users:\n  unknown: {subject: okta/u, email: u@example.com, groups_unknown: true, amr: [mfa]}\n"
	for _, name := range []string{"admins", "interns", "audit", "ops", "office-admins"} {
		for suffix, amr := range map[string]string{"": "pwd", "+mfa": "mfa"} {
			text += fmt.Sprintf("  %s%s: {email: %[1]s@example.com, groups: [okta/staff, okta/%[1]s], amr: [%[3]s]}\n",
				name, suffix, amr)
		}
	}

	text += "tests:\n"
	for request := range strings.SplitSeq(requests, "; ") {
		part := append(strings.SplitN(request, " ", 4), "")
		text += fmt.Sprintf("- {name: %q, expect: %s, request: {user: %s, %s: \"https://app%s\", %s}}\n",
			request, expect, part[0], part[1], part[2], part[3])
	}
	tests, err := policy.ParseTests("tests.yaml", []byte(text))
	must.Do(t, err)

	config := compileMesh(t, yaml)
	for _, r := range config.Policy.RunTests(tests, target.ForTests(config)) {
		if !r.Pass {
			t.Errorf("request %q got the wrong decision: %s", r.Name, r.Problem)
		}
	}
}

func TestSuggestedForbidPolicyDeniesOutsiders(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	const (
		allowed   = "admins+mfa GET /admin/users; admins+mfa POST /admin/logs/a; interns GET /; admins GET /"
		outsiders = "interns GET /admin/users; interns+mfa GET /admin; interns GET /Admin/; unknown GET /admin/"
		denied    = outsiders + "; admins GET /admin/users"
		anyUser   = "any user of okta (allow[0])"
	)
	for name, tc := range map[string]struct{ yaml, wantWarning, allowed, denied string }{
		"authenticated":    {webApp(everyoneRule + adminMFARule), anyUser, allowed, denied + "; service/ci GET /admin/"},
		"anyone":           {webApp("{anyone: true}, " + adminMFARule), "anyone (allow[0])", allowed, denied},
		"domain":           {webApp(domainRule + adminMFARule), "a user at example.com (allow[0])", allowed, denied},
		"group":            {webApp(staffRule + adminMFARule), "a user in okta/staff (allow[0])", allowed, denied},
		"group list":       {webApp("{groups: [okta/admins, okta/interns]}, " + adminMFARule), "okta/interns", allowed, denied},
		"email list":       {webApp("{emails: [admins@example.com, interns@example.com]}, {emails: [admins@example.com], paths: [/admin/], mfa: 15m}"), "interns@example.com", allowed, denied},
		"two wider rules":  {webApp(domainRule + staffRule + adminMFARule), "okta/staff (allow[1])", allowed, denied},
		"wider rule lists": {webApp("{authenticated: true, paths: [=/, /admin/]}, " + adminMFARule), anyUser, allowed, denied},
		"no condition":     {webApp(everyoneRule + adminRule), anyUser, allowed + "; admins GET /admin/", outsiders},
		"wider Cedar":      {webApp(adminMFARule) + appPolicy("permit", "principal is User"), "any user of okta (p)", allowed, denied},
		"narrow Cedar": {webApp(everyoneRule) + appPolicy("permit", `principal in Group::"okta/admins" && `+
			`context.http.under.contains("/admin") && context.session.amr.contains("mfa")`), anyUser, allowed, denied},
		"forbid for administrators only": {webApp(everyoneRule+adminMFARule) + appPolicy("forbid",
			`principal in Group::"okta/admins" && context.http.under.contains("/admin") && `+
				`!(context.session has mfaAge && context.session.mfaAge <= duration("15m"))`), anyUser, allowed, denied},
		"device": {webApp(domainRule + "{groups: [okta/admins], paths: [/admin/], devices: laptops}"), "example.com",
			"admins GET /admin/ devices: laptops", denied + "; interns GET /admin/ devices: laptops"},
		"alternatives": {webApp(everyoneRule + adminMFARule + "{groups: [okta/admins], paths: [/admin/], ips: [10.0.0.0/8]}"),
			"only for allow[1], allow[2]", allowed + "; admins GET /admin/ ip: 10.0.0.1", denied + "; interns GET /admin/ ip: 10.0.0.1"},
		"second group": {webApp(everyoneRule + adminMFARule + "{groups: [okta/audit], paths: [/admin/], methods: read}"),
			anyUser, allowed + "; audit GET /admin/users", denied + "; audit POST /admin/users"},
		"nested paths": {webApp(everyoneRule + "{groups: [okta/ops], paths: [/admin/], mfa: 1h}, {groups: [okta/audit], paths: [/admin/logs/]}"),
			anyUser, "ops+mfa GET /admin/logs/; audit GET /admin/logs/", outsiders + "; ops GET /admin/logs/; audit GET /admin/"},
		"public page": {webApp(everyoneRule + adminMFARule + "{anyone: true, paths: [=/admin/health]}"), anyUser,
			allowed + "; admins GET /admin/health; unknown GET /admin/health", denied},
		"page in the wider rule": {webApp("{authenticated: true, paths: [/, /admin/help/]}, " + adminMFARule), "allow[0] in part",
			allowed + "; interns GET /admin/help/", denied},
		"service and individual": {webApp(domainRule + adminMFARule + "{services: [ci]}, {emails: [interns@example.com]}"),
			"service/ci (allow[2]), a user with the address interns@example.com (allow[3])",
			allowed + "; service/ci POST /", denied + "; service/ci POST /admin/"},
		"others with a rule of their own": {webApp(domainRule + adminMFARule + "{services: [ci]}, {groups: [okta/ops]}, " +
			"{services: [ci], paths: [/admin/]}, {groups: [okta/ops], paths: [/admin/], mfa: 15m}"), "first add a rule like allow[1]",
			allowed + "; service/ci POST /admin/; ops+mfa GET /admin/", denied + "; ops GET /admin/"},
		"temporary group": {webApp(domainRule + adminMFARule + "{groups: [temporary/prod]}"), "temporary/prod (allow[2])", allowed, denied},
		"group named admins": {webApp(domainRule + adminMFARule + "{groups: [okta/office-admins]}"), "okta/office-admins (allow[2])",
			allowed, denied + "; office-admins+mfa GET /admin/"},
		"route-wide rule with MFA": {webApp(domainRule + adminMFARule + "{groups: [okta/interns], mfa: 15m}"), "okta/interns (allow[2])", allowed, denied},
		"parent path": {webApp(domainRule + "{groups: [okta/interns], paths: [/app/]}, {groups: [okta/admins], paths: [/app/keys/]}"),
			"okta/interns (allow[1])", "interns GET /app/", "interns GET /app/keys/"},
		"read-only rule": {webApp(domainRule + "{groups: [okta/admins], paths: [/admin/], methods: read}, {groups: [okta/ops], paths: [/admin/], methods: write}"),
			"also denies the methods", "admins GET /admin/; ops POST /admin/; interns POST /", outsiders + "; interns POST /admin/"},
		"only a read-only rule": {webApp(domainRule + "{groups: [okta/admins], paths: [/admin/], methods: read}"),
			"also denies the methods", "admins GET /admin/", outsiders + "; interns POST /admin/; admins POST /admin/"},
		"WebDAV reads": {webApp(domainRule + "{groups: [okta/admins], paths: [/admin/], methods: [read, PROPFIND]}"),
			"also denies the methods", "admins GET /admin/", outsiders + "; interns POST /admin/; admins POST /admin/"},
		"write-only rule": {webApp(domainRule + "{groups: [okta/ops], paths: [/docs/], methods: write}"), "example.com",
			"interns GET /docs/; ops POST /docs/", "interns POST /docs/"},
		"everyone reads": {webApp("{authenticated: true, methods: read}, " + adminMFARule), anyUser, allowed, denied},
		"guessed overlap": {webApp(domainRule + "{groups: [okta/audit], paths: [/docs/]}"),
			"No action is needed if allow[1] is only meant to admit additional people", "audit GET /docs/", "interns GET /docs/"},
		"every wider rule": {webApp(domainRule + "{groups: [okta/admins]}, " + adminMFARule), "narrow allow[0], allow[1], or", allowed, denied},
		"every address": {webApp("{emails: [admins@example.com, interns@example.com, ops@example.com]}, {emails: [admins@example.com], paths: [/admin/], mfa: 15m}"),
			"interns@example.com (allow[0]), a user with the address ops@example.com (allow[0])", allowed, denied},
		"deliberate rule without MFA": {webApp(everyoneRule + adminMFARule + "{groups: [okta/admins, okta/ops], paths: [/admin/]}"),
			anyUser, allowed + "; ops GET /admin/", denied},
		"peer group": {webApp("{groups: [okta/ops]}, {groups: [okta/audit]}, {groups: [okta/ops], paths: [/admin/], mfa: 1h}"),
			"okta/audit (allow[1])", "ops+mfa GET /admin/; audit GET /", "ops GET /admin/; audit+mfa GET /admin/"},
		"MFA for everyone": {webApp(everyoneRule + "{groups: [okta/admins]}, {authenticated: true, paths: [/admin/], mfa: 1h}"),
			"no effect", allowed + "; interns+mfa GET /admin/", "admins GET /admin/; interns GET /admin/"},
		"administrators twice": {webApp(staffRule + "{groups: [okta/admins]}, " + adminMFARule), "okta/staff", allowed, denied},
		"weaker MFA": {webApp("{domains: [example.com], mfa: 12h}, " + adminMFARule), "example.com",
			"admins+mfa GET /admin/; interns+mfa GET /", denied + "; admins+mfa GET /admin/ auth_age: 1h"},
		"writes": {webApp(everyoneRule + "{groups: [okta/admins], methods: write, mfa: 1h}"), anyUser,
			allowed, "admins POST /; interns+mfa POST /"},
		"whole route": {webApp(everyoneRule + "{groups: [okta/admins], paths: [/], mfa: 1h}"), "everyone else keeps",
			"interns GET /; admins+mfa GET /", "admins GET /"},
		"account": {withApp("ssh", "allow: ["+domainRule+"{groups: [okta/admins], accounts: [root], mfa: 1h}, {groups: [okta/ops], accounts: [root, dev]}]"), "example.com",
			"admins+mfa GET / server: db, account: root; ops GET / server: db, account: root; interns GET / server: db, account: dev",
			"admins GET / server: db, account: root; interns+mfa GET / server: db, account: root"},
		"tools in Cedar": {withApp("mcp", "allow: ["+everyoneRule+"]") + appPolicy("permit", `principal in Group::"okta/admins" && `+
			`context has tool && context.tool == "drop" && context.session.amr.contains("mfa")`), anyUser,
			"admins+mfa POST / tool: drop; interns POST / tool: get", "admins POST / tool: drop; interns+mfa POST / tool: drop"},
		"tool": {withApp("mcp", `allow: [{authenticated: true, tools: ["*", drop_tmp]}, {groups: [okta/admins], tools: ["drop*"], mfa: 1h}]`), anyUser,
			"admins+mfa POST / tool: drop; interns POST / tool: drop_tmp; interns POST /", "admins POST / tool: drop; interns+mfa POST / tool: drop"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			warnings := applyWarnings(t, searchMesh, tc.yaml)
			t.Log(strings.Join(warnings, "\n"))
			if !strings.Contains(strings.Join(warnings, "\n"), tc.wantWarning) {
				t.Fatalf("no warning contains %q, want one", tc.wantWarning)
			}

			pasted := tc.yaml
			for _, text := range warnings {
				_, remedy, _ := strings.Cut(text, "overrides every allow: ")
				pasted += "--- " + remedy + "\n"
			}

			if still := applyWarnings(t, searchMesh, pasted); len(still) > 0 {
				t.Errorf("warnings after adding the suggested policy = %q, want none", still)
			}
			expectDecisions(t, pasted, "allow", tc.allowed)
			expectDecisions(t, pasted, "deny", tc.denied)
		})
	}
}

func TestShadowedPathRuleWithoutMFAWarnsOnlyWhenRulesChange(t *testing.T) {
	t.Parallel()
	const open = everyoneRule + adminRule
	for name, tc := range map[string]struct {
		before, after string
		want          int
	}{
		"new rule":          {everyoneRule, open, 1},
		"new wider rule":    {adminRule, open, 1},
		"other wider rule":  {open, staffRule + adminRule, 1},
		"edited rule":       {open, strings.Replace(open, "admins", "ops", 1), 1},
		"repeated":          {open, open, 0},
		"other rule":        {open, "{services: [ci]}, " + open, 0},
		"repeated with MFA": {domainRule + adminMFARule, domainRule + adminMFARule, 1},
	} {
		if got := applyWarnings(t, webApp(tc.before), webApp(tc.after)); len(got) != tc.want {
			t.Errorf("%s: warnings = %q, want %d", name, got, tc.want)
		}

		config := compileMesh(t, webApp(tc.after))
		doctor, err := texts(config.ReviewChange(t.Context(), resource.Change{Docs: config.Documents(), Before: config, Again: true,
			Changed: func(resource.Ref) bool { return false }}))
		if status := config.RuleWarnings(); err != nil || len(doctor)+len(status) > 0 {
			t.Errorf("%s: doctor warnings = %q (error %v) and status warnings = %q, want none", name, doctor, err, status)
		}
	}

	if got := applyWarnings(t, searchMesh, webApp(open)); !strings.Contains(got[0], ". Narrow allow[0], or add a forbid") {
		t.Errorf("warnings = %q, want a sentence that advises narrowing the wider rule", got)
	}
	if said := warningsOf(t, webApp(open)); said != "" {
		t.Errorf("validate gives the warnings %q, want none", said)
	}
}

func TestShadowedRuleWarnsOnlyIfWiderRuleCoversItsKnownUsers(t *testing.T) {
	t.Parallel()
	intern := identity.Identity{Subject: "okta/i", Email: "i@example.com", Groups: []string{"okta/staff"}}
	employee := identity.Identity{Subject: "okta/e", Email: "e@example.com", Groups: []string{"okta/audit", "okta/staff"}}
	external := identity.Identity{Subject: "okta/x", Email: "x@partner.test", Groups: []string{"okta/audit"}}

	for _, wide := range []string{staffRule, domainRule} {
		for _, condition := range []string{"", "mfa: 1h"} {
			yaml := webApp(wide + "{groups: [okta/audit], paths: [/books/], " + condition + "}")
			if got := applyWarnings(t, searchMesh, yaml, intern, employee); len(got) != 1 {
				t.Errorf("rules %s%s, with only internal auditors: warnings = %q, want 1", wide, condition, got)
			}
			if got := applyWarnings(t, searchMesh, yaml, intern, employee, external); len(got) != 0 {
				t.Errorf("rules %s%s, with an external auditor: warnings = %q, want none", wide, condition, got)
			}
		}
	}
}

func TestShadowedAdminPathRuleWarnsEvenIfGroupsAreDisjoint(t *testing.T) {
	t.Parallel()
	var known []identity.Identity
	for i, group := range []string{"okta/interns", "okta/interns", "okta/admins", "okta/admins"} {
		known = append(known, identity.Identity{Subject: fmt.Sprint("okta/", i), Groups: []string{group}})
	}

	for _, before := range []string{searchMesh, webApp(domainRule + adminRule)} {
		got := applyWarnings(t, before, webApp("{groups: [okta/interns]}, "+adminRule), known...)
		if len(got) != 1 || !strings.Contains(got[0], "okta/interns (allow[0])") {
			t.Errorf("warnings = %q, want one that names okta/interns (allow[0])", got)
		}
	}
}

func TestWarningsForRouteWithManyRulesSuggestCedarAndAreConclusive(t *testing.T) {
	t.Parallel()
	for _, wide := range []string{everyoneRule, domainRule} {
		rules := wide
		for i := range 20 {
			rules += fmt.Sprintf("{groups: [okta/g%d], paths: [/admin/], mfa: 1h}, ", i)
		}

		said := strings.Join(applyWarnings(t, searchMesh, webApp(rules)), "\n")
		if strings.Contains(said, "not proven") || !strings.Contains(said, "write it in Cedar for every principal") {
			t.Errorf("wider rule %s: warnings = %q, want advice to use Cedar and nothing marked as not proven", wide, said)
		}
	}
}

func TestIntentionalRuleOverlapsGetNoShadowedPathWarning(t *testing.T) {
	t.Parallel()
	for _, rules := range []string{
		staffRule + "{groups: [okta/contractors], paths: [/docs/]}",
		staffRule + "{groups: [okta/contractors], paths: [/docs/], hours: office}",
		staffRule + "{anyone: true, methods: read, paths: [=/manifest.webmanifest, /icons/]}",
		staffRule + "{authenticated: true, paths: [/status/]}",
		staffRule + "{groups: [okta/staff], paths: [/docs/]}",
		staffRule + "{groups: [okta/eng], methods: read}, {groups: [okta/eng], paths: [/apis/authentication.k8s.io/]}",
		domainRule + "{services: [ci], paths: [/admin/]}",
		domainRule + "{groups: [service/builds], paths: [/api/]}",
		domainRule + "{emails: [x@partner.test], paths: [/shared/], mfa: 1h}",
		domainRule + "{domains: [partner.test], paths: [/shared/]}",
		"{groups: [okta/ops], paths: [/admin/]}, {groups: [okta/audit], paths: [/admin/logs/], mfa: 1h}",
		"{authenticated: true, methods: read}, {groups: [okta/editors], paths: [/docs/], methods: write, mfa: 1h}",
		adminMFARule + "{emails: [ops@example.com]}, {groups: [service/builds]}",
		adminMFARule + "{groups: [temporary/prod]}, {services: [ci]}",
		adminMFARule + "{groups: [okta/audit], paths: [/admin/]}",
		"{groups: [okta/admins]}, {groups: [okta/eng], paths: [/deploy/], mfa: 1h}",
		"{authenticated: true, methods: read}, {groups: [okta/editors], paths: [/docs/]}",
		"{authenticated: true, ips: [10.0.0.0/8]}, {groups: [okta/ops], paths: [/alerts/], mfa: 1h}",
		"{authenticated: true, paths: [/docs/]}, {groups: [okta/admins], paths: [/docs/, /admin/]}",
		staffRule + adminRule + "], deny: [{groups: [okta/staff], paths: [/admin/]}",
	} {
		if got := applyWarnings(t, searchMesh, webApp(rules)); len(got) > 0 {
			t.Errorf("rules %s: warnings = %q, want none", rules, got)
		}
	}
}

// texts converts the findings of a review to their texts.
func texts(findings finding.List, err error) ([]string, error) { return finding.Texts(findings), err }
