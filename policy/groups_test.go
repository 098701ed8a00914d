package policy_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/policy"
)

func inGroups(names ...string) edit {
	return func(r *policy.Request) {
		r.Principal.Groups = nil
		for _, name := range names {
			r.Principal.Groups = append(r.Principal.Groups, "okta/"+name)
		}
	}
}

// wantConsistentDecision checks that Decide, Explain and Access all agree with want.
func wantConsistentDecision(t *testing.T, s *policy.Set, r *policy.Request, want bool) {
	t.Helper()
	got, err := s.Explain(r)
	if err != nil || got.Decision.Allow != want {
		t.Fatalf("Explain decided %+v, error %v; want Allow = %t", got.Decision, err, want)
	}

	applies := func(forbid bool) bool {
		return slices.ContainsFunc(got.Checks,
			func(c policy.Check) bool { return c.Applies && c.Policy.Forbid == forbid })
	}
	if explained := applies(false) && !applies(true); explained != want {
		t.Errorf("the checks from Explain = %+v, want them to imply Allow = %t", got.Checks, want)
	}

	if access := s.Access(r, anyRequest); access.Always() != want || !want && len(access.Allow) > 0 {
		t.Errorf("Access = %+v, want it to agree with Allow = %t", access, want)
	}
}

func TestDenyRuleMatchesGroupInsideDelimitedGroupName(t *testing.T) {
	t.Parallel()
	const tenant = "3f2504e0-4f89-11d3-9a0c-0305e82c3301/"
	s := compile(t, wiki(t, `[{authenticated: true}]`, `[{groups: [okta/contractors, "okta/cn=temps,ou=groups", `+
		`"okta/[EXT] Sales", okta/`+tenant+`guests]}]`, ""))

	for group, want := range map[string]bool{
		"eng":                                  true,
		"eng,ops":                              true,
		"former contractors":                   true,
		"eng,contractors-2":                    true,
		"eng,subcontractors":                   true,
		"eng/contractors":                      true,
		"cn=temps,ou=groups-old":               true,
		"cn=temps,ou=other":                    true,
		"eng,guests":                           true,
		tenant + "eng,ops":                     true,
		"eng,contractors":                      false,
		"contractors;eng":                      false,
		"eng | contractors | ops":              false,
		"contractors,":                         false,
		" contractors":                         false,
		"contractors ":                         false,
		"contractors\u00a0":                    false,
		"[contractors]":                        false,
		"[eng, contractors]":                   false,
		"['eng', 'contractors']":               false,
		`["eng","contractors"]`:                false,
		`{"name":"contractors"}`:               false,
		"<name>contractors</name>":             false,
		"cn=eng,ou=groups;cn=temps,ou=groups":  false,
		"cn=temps,ou=groups, cn=eng,ou=groups": false,
		"eng, [EXT] Sales":                     false,
		tenant + "eng,guests":                  false,
		tenant + "guests,eng":                  false,
		tenant + "eng,contractors":             false,
	} {
		t.Run(group, func(t *testing.T) {
			t.Parallel()
			r := anaReads(inGroups(group))
			wantConsistentDecision(t, s, r, want)

			if s.Names("okta/"+group) == want {
				t.Errorf("Names(group) = %t, want the opposite: a session must keep exactly the groups that are denied", want)
			}
			if same := s.SameAccess(r.Route, &r.Principal) ==
				s.SameAccess(r.Route, &anaReads(inGroups()).Principal); same != want {
				t.Errorf("same access as a user without groups = %t, want %t", same, want)
			}
			if told := s.Matched(r.Route, r.Principal.Groups); told != nil {
				t.Errorf("Matched = %q, want no group passed to the application", told)
			}
			if d := s.Decide(r); !want && !strings.Contains(d.Reason, "may be a list with okta/") {
				t.Errorf("denial reason = %q, want it to say that the group may be a list", d.Reason)
			}
		})
	}
}

func TestAllowRuleNeverMatchesGroupInsideDelimitedGroupName(t *testing.T) {
	t.Parallel()
	const everyone, rule = `[{authenticated: true}]`, `@id("x") %s (principal, action, resource) `
	cedar := func(effect, clause string) string { return strings.Replace(rule, "%s", effect, 1) + clause + ";" }
	for name, test := range map[string]struct {
		allow, deny, cedar string
		want               bool
	}{
		"an allow of a part":        {allow: `[{groups: [okta/eng]}]`, deny: `[]`},
		"the same, beside a deny":   {allow: `[{groups: [okta/eng]}]`, deny: `[{groups: [okta/guests]}]`},
		"an allow of the whole":     {allow: `[{groups: ["okta/eng,ops"]}]`, deny: `[]`, want: true},
		"the whole, a part is also": {allow: `[{groups: ["okta/eng,ops", okta/eng]}]`, deny: `[{groups: [okta/guests]}]`, want: true},
		"a deny of a part wins":     {allow: `[{groups: ["okta/eng,ops"]}]`, deny: `[{groups: [okta/ops]}]`},
		"permit unless in a part":   {allow: `[]`, deny: `[]`, cedar: cedar("permit", `unless { principal in Group::"okta/ops" }`)},
		"forbid when in a part":     {allow: everyone, deny: `[]`, cedar: cedar("forbid", `when { principal in Group::"okta/ops" }`)},
		"forbid unless in a part":   {allow: everyone, deny: `[]`, cedar: cedar("forbid", `unless { principal in Group::"okta/ops" }`)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			wantConsistentDecision(t, compile(t, wiki(t, test.allow, test.deny, test.cedar)), anaReads(inGroups("eng,ops")), test.want)
		})
	}
}

func TestGroupsOfCaseInsensitiveProviderMatchInAnyCase(t *testing.T) {
	t.Parallel()
	src := wiki(t, `[{groups: [okta/acme-corp, okta/OTHER]}]`, `[{groups: [okta/ACME-corp/Temps]}]`, "")
	exact := compile(t, src)
	src.AnyCase = []string{"okta"}
	s := compile(t, src)

	member := anaReads(inGroups("Acme-Corp"))
	wantConsistentDecision(t, exact, member, false)
	wantConsistentDecision(t, s, member, true)
	wantConsistentDecision(t, s, anaReads(inGroups("other")), true)
	wantConsistentDecision(t, s, anaReads(inGroups("Acme-Corp", "Acme-Corp/temps")), false)

	if told := s.Matched(member.Route, member.Principal.Groups); !slices.Equal(told, []string{"okta/Acme-Corp"}) {
		t.Errorf("Matched = %q, want the provider's spelling okta/Acme-Corp", told)
	}
	if !s.Names("okta/Acme-Corp") || exact.Names("okta/Acme-Corp") || s.Digest() == exact.Digest() {
		t.Error("want only the case-insensitive set to name okta/Acme-Corp, and the two digests to differ")
	}
	if groups := member.Principal.Groups; !s.InGroup(groups, "okta/ACME-CORP") || exact.InGroup(groups, "okta/ACME-CORP") {
		t.Error("InGroup with another letter case must match only in the case-insensitive set")
	}
}

func TestDenyRuleMatchesGroupInEveryUnicodeForm(t *testing.T) {
	t.Parallel()
	const forbid = `@id("x") forbid (principal in Group::"okta/NAME", action, resource);`
	const unless = `@id("x") permit (principal, action, resource) unless { principal in Group::"okta/NAME" };`
	// Composed, decomposed, decomposed in another order, and mixed.
	forms := []string{"vi\u1ec7t-\u00e0", "vie\u0323\u0302t-a\u0300", "vie\u0302\u0323t-a\u0300",
		"vi\u1ec7t-a\u0300"}

	for _, written := range forms {
		rule, everyone := `[{groups: [okta/`+written+`]}]`, `[{authenticated: true}]`
		allows := compile(t, wiki(t, rule, `[{groups: [okta/guests]}]`, ""))
		denying := []*policy.Set{
			compile(t, wiki(t, everyone, rule, "")),
			compile(t, wiki(t, everyone, `[]`, strings.Replace(forbid, "NAME", written, 1))),
			compile(t, wiki(t, `[]`, `[]`, strings.Replace(unless, "NAME", written, 1))),
		}

		for _, sent := range forms {
			t.Run(fmt.Sprintf("%+q sent as %+q", written, sent), func(t *testing.T) {
				wantConsistentDecision(t, allows, anaReads(inGroups(sent)), sent == written)

				for _, s := range denying {
					wantConsistentDecision(t, s, anaReads(inGroups("viet-a")), true)
					for _, group := range []string{sent, "eng," + sent} {
						wantConsistentDecision(t, s, anaReads(inGroups(group)), false)
						if !s.Names("okta/" + group) {
							t.Errorf("Names(%+q) = false, want a session with many groups to keep it", group)
						}
					}
				}

				reason := denying[0].Decide(anaReads(inGroups(sent))).Reason
				if strings.Contains(reason, "another Unicode form") == (sent == written) {
					t.Errorf("reason = %q, want it to mention the form only if that differs", reason)
				}
			})
		}
	}
}

// FuzzListsOfGroups checks that no neighbouring entries in a list can hide a group from a deny rule.
func FuzzListsOfGroups(f *testing.F) {
	s := compile(f, wiki(f, `[{authenticated: true}]`, `[{groups: [okta/contractors]}]`, ""))
	f.Add("eng", "ops")
	f.Add(`["\u00a0`, "/ ")
	f.Fuzz(func(t *testing.T, before, after string) {
		if group := before + ",contractors;" + after; s.Decide(anaReads(inGroups(group))).Allow {
			t.Errorf("the group %q is allowed, want it denied as a list that contains contractors", group)
		}
	})
}
