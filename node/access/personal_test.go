package access_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// personalRules lists the kinds of rule that give each person their own account or tool. # stands for the
// person's number.
var personalRules = map[string]string{
	"addresses": "{emails: [u#@example.com], accounts: [u#]}",
	"users":     "{users: [okta/u#], accounts: [u#]}",
	"groups":    "{groups: [okta/g#], accounts: [u#]}",
	"admins":    "{groups: [okta/g#, okta/admins], accounts: [u#]}",
	"patterns":  "{emails: [u#@example.com], accounts: [u#, u#-*]}",
	"tools":     "{emails: [u#@example.com], tools: [u#]}",
}

// personalConfig returns a configuration whose route repeats rule for the people numbered first to last.
// The YAML in more is appended to the route.
func personalConfig(rule string, first, last int, more string) string {
	var accounts, rules []string
	for i := first; i <= last; i++ {
		accounts, rules = append(accounts, fmt.Sprint("u", i)), append(rules, strings.ReplaceAll(rule, "#", fmt.Sprint(i)))
	}

	protocol := `upstreams: [{url: "postgres://10.0.0.7:5432"}]` + "\npostgres: {accounts: {" +
		strings.Join(accounts, ": s, ") + ": s}}"
	if strings.Contains(rule, "tools") {
		protocol = "upstreams: [{url: http://10.0.0.7}]\nmcp: {}"
	}

	return settings + "---\nkind: Route\nname: own\nhosts: [own.example.com]\nidentity_providers: [okta]\n" +
		protocol + "\nallow: [" + strings.Join(rules, ", ") + "]\n" + more
}

// withPersonalRules returns a leader with the given number of people, each of whom has their own rule and
// has signed in.
func withPersonalRules(t testing.TB, rule string, people int) *fakeLeader {
	t.Helper()
	l := newLeader(t, personalConfig(rule, 1, people, ""))
	for i := 1; i <= people; i++ {
		l.signIn(fmt.Sprintf("u%d@example.com", i),
			identity.Identity{Subject: fmt.Sprint("okta/u", i), Groups: []string{fmt.Sprint("okta/g", i)}})
	}
	return l
}

func subjectsOf(effects []access.Effect) (subjects []string) {
	for _, e := range effects {
		for _, u := range e.Users {
			subjects = append(subjects, u.Subject)
		}
	}
	return subjects
}

// The number of allocations is a proxy for the work within each decision. Allocations are counted for the
// whole process, so this test is not parallel.
func TestDiffGrowsLinearlyWithPersonalRules(t *testing.T) {
	tier.LongWithoutRace(t)

	for _, name := range slices.Sorted(maps.Keys(personalRules)) {
		rule := personalRules[name]
		measure := func(people int) (cases, allocations float64) {
			l := withPersonalRules(t, rule, people)
			change := l.dryRun(t, personalConfig(rule, 2, people+1, "")) // shifting the range gives every rule a different ID

			var p *access.Preview
			allocations = testing.AllocsPerRun(1, func() {
				var err error
				if p, err = l.client().Preview(t.Context(), change, 0); err != nil {
					t.Fatal(err)
				}
			})

			if lost := subjectsOf(p.Losses); !slices.Equal(lost, []string{"okta/u1"}) || len(p.Gains) == 0 ||
				len(p.Gains[0].Anybody) == 0 || len(p.Unclear) > 0 {
				t.Errorf("%s, %d people: effects = %q, want only okta/u1 to lose access, a gain for the new person, and nothing unclear",
					name, people, effects(p))
			}
			return float64(p.Cases), allocations
		}

		cases, allocations := measure(40)
		moreCases, moreAllocations := measure(160)
		if moreCases > 4.5*cases || moreAllocations > 4.5*allocations {
			t.Errorf("%s: 4 times the people take %.1f times the test requests and %.1f times the allocations, want at most 4.5 times each",
				name, moreCases/cases, moreAllocations/allocations)
		}
	}
}

func TestDiffFindsEveryAffectedUserAmongManyPerUserRules(t *testing.T) {
	t.Parallel()
	rule := personalRules["addresses"]
	l := withPersonalRules(t, rule, 120)

	p, err := l.client().Preview(t.Context(), l.dryRun(t, personalConfig(rule, 1, 120, "deny: [{accounts: [u7, u11*]}]")), 0)
	if err != nil {
		t.Fatal(err)
	}

	want := []string{"okta/u11", "okta/u7"}
	for i := range 10 {
		want = append(want, fmt.Sprint("okta/u11", i))
	}
	slices.Sort(want)
	if got := slices.Sorted(slices.Values(subjectsOf(p.Losses))); !slices.Equal(got, want) || len(p.Gains) > 0 {
		t.Errorf("effects = %q, want no gains and losses for %v", effects(p), want)
	}
}

func TestDiffFindsRemovedToolAmongThousands(t *testing.T) {
	t.Parallel()
	with := func(tools int) string {
		names := make([]string, tools)
		for i := range names {
			names[i] = fmt.Sprint("t", i)
		}
		return strings.Replace(toolRoutes, "search, get_*", strings.Join(names, ", "), 1)
	}

	l := leaderWithStaff(t, with(2500))
	p, err := l.client().Preview(t.Context(), l.dryRun(t, with(2499)), 0)
	if err != nil || len(p.Losses) != 1 || !strings.HasSuffix(p.Losses[0].Example, "t2499") || p.Cases > 100 {
		t.Errorf("Preview = %+v, %v; want one loss, for the tool t2499, with at most 100 test requests", p, err)
	}
}

// countdownContext reports DeadlineExceeded once Err has been called more than left times.
type countdownContext struct {
	context.Context
	left int
}

func (c *countdownContext) Err() error {
	c.left--
	if c.left < 0 {
		return context.DeadlineExceeded
	}
	return nil
}

func TestDiffReturnsNoPartialResultAfterDeadline(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, accountRoutes)
	change := l.dryRun(t, strings.Replace(accountRoutes, "[r*]", "[owner]", 1))

	whole := &countdownContext{t.Context(), 1 << 20}
	p, err := l.client().Preview(whole, change, 0)
	deadlineChecks := 1<<20 - whole.left
	if err != nil || deadlineChecks <= p.Cases {
		t.Fatalf("Preview checked the deadline %d times, want more often than it has test requests: %+v, %v", deadlineChecks, p, err)
	}

	for left := range deadlineChecks {
		if p, err := l.client().Preview(&countdownContext{t.Context(), left}, change, 0); !fault.Is(err, fault.Unavailable) {
			t.Fatalf("deadline after %d of %d checks: Preview = %+v, %v; want Unavailable", left, deadlineChecks, p, err)
		}
	}
}

func TestAccessRequiresAccountListedInRoute(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, strings.Replace(accountRoutes, "[r*]", "[gone]", 1))
	row := l.listAccess(t, &iapmeshv1.ListAccessRequest{User: "okta/ana", Route: "orders"}).Access[0]
	if row.Answer != iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO || row.Now ||
		row.Reason != "refused: the policies allow none of postgres.accounts" {
		t.Errorf("access = %v, want it refused because the policies allow none of postgres.accounts", row)
	}
}

// BenchmarkDiffOfPersonalAccounts measures the work of "iapmesh diff" for one more person, after the
// leader's dry run. Budget: linear in the number of people, as long as few rules apply to each.
func BenchmarkDiffOfPersonalAccounts(b *testing.B) {
	for _, name := range []string{"addresses", "tools"} {
		for _, people := range []int{100, 400, 1600} {
			b.Run(fmt.Sprint(name, "/", people), func(b *testing.B) {
				l := withPersonalRules(b, personalRules[name], people)
				benchmarkDiff(b, l, l.dryRun(b, personalConfig(personalRules[name], 1, people+1, "")))
			})
		}
	}
}
