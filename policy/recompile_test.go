package policy_test

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/policy"
)

func TestRecompileGivesSameResultAsFullCompile(t *testing.T) {
	t.Parallel()
	source := func() policy.Source {
		return wiki(t, `[{groups: [okta/eng], hours: office}, {services: [deploy]}, {groups: [service/builds]},
			{emails: [eve@example.com]}]`, `[{paths: [/admin/], groups: [okta/all]}]`, "")
	}
	// describe formats everything that a caller can observe of a result.
	describe := func(s *policy.Set, err error) string {
		if err != nil {
			return err.Error()
		}
		out := fmt.Sprintln(s.Digest(), s.RoutePolicies("wiki"), s.Groups("okta"), s.Named("wiki"))
		for _, r := range []*policy.Request{anaReads(), anaReads(path("/admin/x")), anaReads(path("/ADMIN/x")),
			anaReads(inGroups("okta/eng", "okta/x,all"), path("/admin")), anaReads(inGroups("okta/ENG")),
			anaReads(inGroups(), email("eve@example.com")), anaReads(service("deploy"))} {
			out += fmt.Sprintf("%+v %q\n", s.Decide(r), s.SameAccess("wiki", &r.Principal))
		}
		return out
	}

	earlier := compile(t, source())
	was := describe(earlier, nil)
	for name, change := range map[string]func(*policy.Source){
		"nothing":        func(*policy.Source) {},
		"an allow":       func(s *policy.Source) { s.Routes[0].Allow[0].Groups = []string{"okta/other"} },
		"a deny":         func(s *policy.Source) { s.Routes[0].Deny = nil },
		"the file":       func(s *policy.Source) { s.Routes[0].File = "other.yaml" },
		"exact paths":    func(s *policy.Source) { s.Routes[0].ExactPaths = true },
		"letter case":    func(s *policy.Source) { s.AnyCase = []string{"okta"} },
		"the hours":      func(s *policy.Source) { s.Schedules[0].Days = []string{"sun"} },
		"no schedule":    func(s *policy.Source) { s.Schedules = nil },
		"no service":     func(s *policy.Source) { s.Services = s.Services[:1] },
		"no such group":  func(s *policy.Source) { s.Services[0].Groups = nil },
		"no route":       func(s *policy.Source) { s.Routes = s.Routes[1:] },
		"a zone's rules": func(s *policy.Source) { s.Zones[0].Deny = items(t, `[{groups: [okta/eng]}]`) },
		"a policy for the route": func(s *policy.Source) {
			s.Policies = []policy.CedarPolicy{{Name: "p",
				Cedar: `@id("p") forbid (principal, action, resource == Route::"wiki");`}}
		},
	} {
		next := source()
		change(&next)
		if diff := cmp.Diff(describe(policy.Compile(next)), describe(earlier.Recompile(next))); diff != "" {
			t.Errorf("after changing %s, the results differ (-Compile +Recompile):\n%s", name, diff)
		}
		if diff := cmp.Diff(was, describe(earlier, nil)); diff != "" {
			t.Fatalf("Recompile after changing %s modified the earlier set:\n%s", name, diff)
		}
	}
}
