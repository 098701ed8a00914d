package policy_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

func anyOf[T any](r *rand.Rand, of ...T) T { return of[r.IntN(len(of))] }

// manyRules compiles enough random rules to get an index, both in the route and in the Cedar policies for
// all routes.
func manyRules(t *testing.T, r *rand.Rand) *policy.Set {
	t.Helper()
	fill := func(text string) string {
		for strings.Contains(text, "#") {
			text = strings.Replace(text, "#", fmt.Sprint(r.IntN(8)), 1)
		}
		return text
	}

	var allow, deny, cedar []string
	item := func() string {
		return fill("{" + anyOf(r, "emails: [u#@d#.com, U#@d#.com]", "domains: [d#.com]", "users: [okta/u#]",
			"groups: [okta/g#]", "groups: [okta/g#, temporary/t#]", "groups: [okta/g#, okta/g#]") +
			anyOf(r, "", ", methods: write", ", accounts: [a#, a#]", ", accounts: [a#*, b#]") + "}")
	}

	for i := range 36 {
		if i < 3 {
			deny = append(deny, item())
		}
		allow = append(allow, item())
		cedar = append(cedar, fill(fmt.Sprintf(`@id("p%d") %s (%s, action, resource) %s { %s } when { %s };`, i,
			anyOf(r, "permit", "permit", "permit", "permit", "forbid"),
			anyOf(r, "principal", "principal", "principal", `principal in Group::"okta/g#"`, `principal == User::"okta/u#"`),
			anyOf(r, "when", "when", "when", "when", "when", "unless"),
			anyOf(r, `principal has email && principal.email == "u#@d#.com"`,
				`principal is User && principal has domain && principal.domain == "d#.com" && principal in Group::"okta/g#"`,
				`principal has email && principal.email == "u#@d#.com" || principal in Group::"okta/g#"`,
				`principal in [User::"okta/u#", User::"okta/u#"]`),
			anyOf(r, `context has account && context.account != "a#"`, `context has account && "b#" == context.account`,
				`context has account && context.account like "*#"`,
				`context has account && principal has domain && context.account == principal.domain`))))
	}

	return compile(t, gateway(t, "["+strings.Join(allow, ", ")+"]", "["+strings.Join(deny, ", ")+"]",
		strings.Join(cedar, "\n")))
}

func randomUser(r *rand.Rand) edit {
	who := identity.Identity{Subject: fmt.Sprint("okta/u", r.IntN(8)),
		Email:     anyOf(r, "", "a@b@c", fmt.Sprintf("U%d@d%d.com", r.IntN(8), r.IntN(8)), fmt.Sprintf("u1@d%d.com", r.IntN(8))),
		Temporary: anyOf(r, nil, []string{fmt.Sprint("temporary/t", r.IntN(8))})}
	who.GroupsUnknown = r.IntN(5) == 0
	if !who.GroupsUnknown {
		who.Groups = []string{fmt.Sprint("okta/g", r.IntN(8)), fmt.Sprint("okta/g", 8+r.IntN(2)-r.IntN(2)*4)}
	}
	method := anyOf(r, "GET", "POST")
	return func(q *policy.Request) { q.Principal, q.Method = who, method }
}

// Explain is the reference here, because it evaluates each policy separately, without any index.
func TestPrincipalIndexDoesNotChangeDecisions(t *testing.T) {
	t.Parallel()
	r, answers := rand.New(rand.NewPCG(39, 6)), map[bool]int{}
	for range 10 {
		set := manyRules(t, r)
		for range 30 {
			q := anaReads(randomUser(r), account(anyOf(r, "", "a1", "a2x", "b3")))
			why, err := set.Explain(q)
			if err != nil {
				t.Fatal(err)
			}

			applying := map[bool][]string{}
			for _, c := range why.Checks {
				if c.Applies {
					applying[c.Policy.Forbid] = append(applying[c.Policy.Forbid], c.Policy.ID)
				}
			}

			forbidden := len(applying[true]) > 0
			want := slices.Sorted(slices.Values(applying[forbidden]))
			answers[why.Decision.Allow]++
			if d := why.Decision; d.Allow != (!forbidden && len(want) > 0) || !slices.Equal(d.Policies, want) {
				t.Fatalf("request %+v: decision %+v disagrees with the policies that apply (by forbid): %v", q, d, applying)
			}
		}
	}

	if answers[true] < 30 || answers[false] < 30 {
		t.Errorf("decisions by Allow = %v, want at least 30 of each for a meaningful test", answers)
	}
}

func TestDistinctAccountsKeepsRepresentativeForEveryDecision(t *testing.T) {
	t.Parallel()
	var list []string
	for i := range 10 {
		list = append(list, fmt.Sprint("a", i), fmt.Sprint("a", i, "x"), fmt.Sprint("b", i), fmt.Sprintf("d%d.com", i))
	}
	slices.Sort(list)

	r, tried, all := rand.New(rand.NewPCG(39, 6)), 0, 0
	for range 5 {
		set := manyRules(t, r)
		for range 20 {
			user := randomUser(r)
			answer := func(name string) string { return fmt.Sprint(set.Decide(anaReads(user, account(name)))) }
			distinct, answers := policy.DistinctAccounts(list, set.Slice(anaReads(user))), map[string]bool{}
			for _, name := range distinct {
				answers[answer(name)] = true
			}

			for _, name := range list {
				if !answers[answer(name)] {
					t.Fatalf("request %+v: none of the distinct accounts %q gets the same decision as %s: %s",
						anaReads(user), distinct, name, answer(name))
				}
			}
			tried, all = tried+len(distinct), all+len(list)
		}
	}

	if tried > all/2 {
		t.Errorf("%d of %d accounts are distinct, want at most half", tried, all)
	}
}

func TestDistinctAccountsKeepsAllIfPolicyUsesAccountInExpression(t *testing.T) {
	t.Parallel()
	set := compile(t, gateway(t, "[{anyone: true}]", "", `@id("p") forbid (principal, action, resource) when {
		context has account && resource.hasTag(context.account) };`))
	list := []string{"a", "b", "team"}
	if got := policy.DistinctAccounts(list, set.Slice(anaReads())); !slices.Equal(got, list) {
		t.Errorf("DistinctAccounts = %q, want all of %q", got, list)
	}
}
