package policy_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/policy"
)

func TestOnlyRulesOnGroupsAddedAfterSignInFailClosed(t *testing.T) {
	t.Parallel()
	const eng, guests, added = `[{groups: [okta/eng]}]`, `[{groups: [okta/guests]}]`, `[{groups: [okta/new]}]`
	var many strings.Builder // exceeds the limit on hashes, and gives the route an index
	for i := range 70 {
		fmt.Fprintf(&many, "{groups: [okta/a%02d]}, ", i)
	}
	large := "[" + many.String() + "{groups: [okta/eng]}]"

	before := compile(t, wiki(t, large, guests, ""))
	current, legacy := before.GroupsAmong("okta", true, false, false), before.GroupsDigest("okta")
	if len(current) > 700 {
		t.Errorf("GroupsAmong has %d bytes, want at most 700", len(current))
	}

	for name, test := range map[string]struct {
		among, allow, deny, cedar string
		allowed, stale            bool
	}{
		"no change":         {current, large, guests, "", true, false},
		"dropped groups":    {current, eng, guests, "", true, false},
		"wider allow":       {current, `[{groups: [okta/new, okta/eng], methods: read}]`, guests, "", true, true},
		"only a new allow":  {current, added, guests, "", false, true},
		"new deny":          {current, eng, added, "", false, true},
		"new deny, indexed": {current, large, added, "", false, true},
		"at another path":   {current, eng, `[{groups: [okta/new], paths: [/admin/]}]`, "", true, true},
		"another provider":  {current, eng, `[{groups: [google/new]}]`, "", true, false},
		"moved into a deny": {current, eng, `[{groups: [okta/a00]}]`, "", true, false},
		"beyond the limit":  {current, eng, `[{groups: [okta/a69]}]`, "", false, true},
		"proven deny":       {current, eng, eng, "", false, false},
		"legacy, no change": {legacy, large, guests, "", true, false},
		"legacy allow":      {legacy, eng, `[]`, "", true, false},
		"legacy deny":       {legacy, eng, guests, "", false, true},
		"misnamed deny": {before.GroupsAmong("okta", true, false, true), `[{authenticated: true}]`, guests, "",
			false, false},
		"negated new group": {current, `[]`, `[]`,
			`@id("x") permit (principal, action, resource) unless { principal in Group::"okta/new" };`, false, true},
		"negated known group": {current, `[]`, `[]`,
			`@id("x") permit (principal, action, resource) unless { principal in Group::"okta/guests" };`, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := compile(t, wiki(t, test.allow, test.deny, test.cedar))
			r := anaReads(func(r *policy.Request) {
				r.Principal.Groups, r.Principal.GroupsAmong = []string{"okta/eng"}, test.among
			})

			if d := s.Decide(r); d.Allow != test.allowed {
				t.Errorf("Allow = %t (%s), want %t", d.Allow, d.Reason, test.allowed)
			}
			if stale := s.HasStaleGroupAt(&r.Principal, r.Route); stale != test.stale {
				t.Errorf("HasStaleGroupAt = %t, want %t", stale, test.stale)
			}
			if who := policy.AssumeCurrentGroups(r.Principal); s.HasStaleGroupAt(&who, r.Route) {
				t.Error("HasStaleGroupAt after AssumeCurrentGroups = true, want false")
			}
		})
	}
}
