package policy_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/policy"
)

func TestUnverifiedEmailCanDenyButNeverAllow(t *testing.T) {
	t.Parallel()
	unverified := func(r *policy.Request) { r.Principal.Email, r.Principal.UnverifiedEmail = "", r.Principal.Email }
	const everyone, nobody = `[{authenticated: true}]`, `[]`
	for name, test := range map[string]struct {
		allow, deny, cedar string
		want, blamed       bool // blamed: the reason says that the address is not verified
	}{
		"no rule for addresses":     {everyone, nobody, "", true, false},
		"an allow for the address":  {`[{emails: [ana@example.com]}]`, nobody, "", false, true},
		"an allow for its domain":   {`[{domains: [example.com]}]`, nobody, "", false, true},
		"an allow for another":      {`[{domains: [example.org]}]`, nobody, "", false, false},
		"a deny for the address":    {everyone, `[{emails: [ana@example.com]}]`, "", false, false},
		"a deny for another domain": {everyone, `[{domains: [example.org]}]`, "", false, true},
		"a forbid for who has the address": {everyone, nobody, `@id("x") forbid (principal is User, action, resource) ` +
			`when { principal has email && principal.email == "ana@example.com" };`, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, err := compile(t, wiki(t, test.allow, test.deny, test.cedar)).Explain(anaReads(unverified))
			if d := got.Decision; err != nil || d.Allow != test.want || strings.Contains(d.Reason, "not verified") != test.blamed {
				t.Errorf("decision = %+v, error %v; want Allow = %v and \"not verified\" in the reason: %v",
					d, err, test.want, test.blamed)
			}

			var applied []string
			for _, c := range got.Checks {
				if c.Applies && c.Policy.Forbid != got.Decision.Allow {
					applied = append(applied, c.Policy.ID)
				}
			}
			if !slices.Equal(applied, got.Decision.Policies) {
				t.Errorf("deciding policies: Decide has %v and Explain has %v, want the same", got.Decision.Policies, applied)
			}
		})
	}
}
