package policy_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/policy"
)

func TestExplainNamesTheClauseThatFailed(t *testing.T) {
	t.Parallel()
	s := compile(t,
		wiki(t,
			`[{groups: [okta/ops], methods: write, paths: [/b/]}, {groups: [okta/eng], methods: read, paths: [/api/], mfa: 10m}]`, `[{domains: [evil.com]}]`,
			`@id("overflow") permit (principal, action, resource) unless { resource.sensitivity * 9223372036854775807 > 0 };`))

	got, err := s.Explain(anaReads())
	if err != nil {
		t.Fatal(err)
	}
	if got.Decision.Reason != "default deny" {
		t.Errorf("decision = %+v, want the default deny", got.Decision)
	}

	failed := map[string][]string{}
	var order []string
	for _, c := range got.Checks {
		order = append(order, c.Policy.ID)
		failed[c.Policy.ID] = c.Failed
	}
	if d := cmp.Diff([]string{"wiki#1", "overflow", "wiki#0", "wiki!0"}, order); d != "" {
		t.Errorf("order of the checks differs (-want +got):\n%s", d)
	}

	want := map[string][]string{
		"wiki#0": {"in group okta/ops", "with method POST or PUT or PATCH or DELETE or other"},
		"wiki#1": {"with a second factor in the last 10m0s"},
		"wiki!0": {"with an e-mail address at evil.com"},
	}
	if len(failed["overflow"]) != 1 {
		t.Errorf("failed conditions of the policy overflow = %q, want one", failed["overflow"])
	}
	delete(failed, "overflow")
	if d := cmp.Diff(want, failed); d != "" {
		t.Errorf("failed conditions differ (-want +got):\n%s", d)
	}
}

func TestExplainAgreesWithDecide(t *testing.T) {
	t.Parallel()
	s := compile(t, wiki(t, `[{groups: [okta/eng], methods: read}, {anyone: true}]`, `[{paths: [/admin/]}]`, ""))
	for _, r := range []edit{func(r *policy.Request) {}, path("/admin/x"), method("POST"), anonymous} {
		req := anaReads(r)
		got, err := s.Explain(req)
		if err != nil {
			t.Fatal(err)
		}

		var applied []string
		for _, c := range got.Checks {
			if c.Applies && c.Policy.Forbid != got.Decision.Allow {
				applied = append(applied, c.Policy.ID)
			}
		}
		if d := cmp.Diff(got.Decision.Policies, applied); d != "" {
			t.Errorf("%s %s: deciding policies differ (-Decide +Explain):\n%s", req.Method, req.Path, d)
		}
	}
}

func TestNearestFindsClosestAllowRule(t *testing.T) {
	t.Parallel()
	many := make([]string, 40)
	for i := range many {
		many[i] = fmt.Sprintf("{groups: [okta/team%d]}", i)
	}

	for name, tc := range map[string]struct {
		allow, cedar string
		edit         edit
		id, missing  string
	}{
		"a group": {"[{groups: [okta/finance]}]", "", nil, "wiki#0", "in group okta/finance"},
		"one of many groups": {"[{groups: [okta/a, okta/b, okta/c, okta/d, okta/e, okta/f, okta/g]}]", "", nil, "wiki#0",
			"in group okta/a or okta/b or okta/c or okta/d or okta/e or 2 others"},
		"to sign in again is nearer than a group": {"[{groups: [okta/finance]}, {groups: [okta/eng], mfa: 10m}]", "", nil,
			"wiki#1", "with a second factor in the last 10m0s"},
		"a group is nearer than a rule for other paths": {
			"[{groups: [okta/eng], paths: [/other/]}, {groups: [okta/finance], paths: [/api/]}]", "", nil,
			"wiki#1", "in group okta/finance"},
		"two things": {"[{groups: [okta/finance], ips: [203.0.113.0/24]}]", "", nil, "wiki#0",
			"in group okta/finance and from address 203.0.113.0/24"},
		"another method": {"[{groups: [okta/eng], methods: read}]", "", method("POST"), "wiki#0",
			"with method GET or HEAD or OPTIONS"},
		"a user": {"[{users: [okta/bob]}, {emails: [eve@example.com], until: 2020-01-01T00:00Z}]", "", nil, "wiki#0",
			"as okta/bob"},
		"Cedar": {"[]", `@id("c") permit (principal, action, resource) when { context.session.authAge < duration("1s") };`,
			nil, "c", `when { context.session.authAge < duration("1s") }`},
		"groups not known": {"[{groups: [okta/eng]}]", "", func(r *policy.Request) {
			r.Principal.Groups, r.Principal.GroupsUnknown = nil, true
		}, "wiki#0", "in group okta/eng (the user's groups are not known)"},
		"a service": {"[{services: [ci]}]", "", service("deploy"), "wiki#0", "as service ci"},
		"a service's group is nearer than a user's": {"[{groups: [okta/finance]}, {groups: [service/builds], ips: [192.0.2.1]}]",
			"", service("deploy"), "wiki#1", "in group service/builds and from address 192.0.2.1/32"},
		"a user's group is nearer than a service": {"[{services: [ci]}, {groups: [okta/finance], mfa: 10m}]", "", nil, "wiki#1",
			"in group okta/finance and with a second factor in the last 10m0s"},
		"a rule of another route":     {"[]", `@id("c") permit (principal, action, resource == Route::"other");`, nil, "", ""},
		"the first of very many":      {"[" + strings.Join(many, ", ") + "]", "", nil, "wiki#0", "in group okta/team0"},
		"a request without a subject": {"[{anyone: true}]", "", func(r *policy.Request) { r.Principal.Subject = "" }, "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := compile(t, wiki(t, tc.allow, "[]", tc.cedar))
			r := anaReads(func(r *policy.Request) {
				if tc.edit != nil {
					tc.edit(r)
				}
			})

			if d := s.Decide(r); d.Allow {
				t.Fatalf("Decide = %+v, want a denial", d)
			}
			if id, missing := s.Nearest(r); id != tc.id || missing != tc.missing {
				t.Errorf("Nearest = %s, missing %q; want %s, missing %q", id, missing, tc.id, tc.missing)
			}
		})
	}
}
