package policy

import (
	"fmt"
	"testing"
)

func TestExplorationThatExceedsStepBudgetIsReportedAsNotProven(t *testing.T) {
	t.Parallel()
	var networks []string
	for i := range 100 {
		networks = append(networks, fmt.Sprintf("10.%d.0.0/16", i))
	}
	set, err := Compile(Source{Routes: []Route{{Name: "app", Allow: []Item{{Anyone: true, IPs: networks}}}}})
	if err != nil {
		t.Fatal(err)
	}
	first := set.firstRequest(set.cachedSite("app"))

	for budget, want := range map[int]string{0: "", 500: tooManyCombinations} {
		w := explore(question{base: first, sides: []*Slice{set.Slice(&first)}, budget: budget},
			func(*Request) bool { return true })
		if got := w.notProven(); got != want {
			t.Errorf("notProven with a budget of %d = %q, want %q", budget, got, want)
		}
	}
}

func TestExplorationStepsGrowLinearlyWithRules(t *testing.T) {
	t.Parallel()
	const rules, maxStepsPerRule = 300, 400

	for name, item := range map[string]func(int) Item{
		"paths":    func(i int) Item { return Item{Paths: []string{fmt.Sprintf("/p%d/", i)}} },
		"networks": func(i int) Item { return Item{IPs: []string{fmt.Sprintf("10.%d.%d.0/24", i/256, i%256)}} },
	} {
		route := Route{Name: "app"}
		for i := range rules {
			allow, deny := item(i), item(i)
			allow.Anyone, deny.Methods = true, []string{"write"}
			route.Allow, route.Deny = append(route.Allow, allow), append(route.Deny, deny)
		}
		set, err := Compile(Source{Routes: []Route{route}})
		if err != nil {
			t.Fatal(err)
		}

		first := set.firstRequest(set.cachedSite("app"))
		w := explore(question{base: first, sides: []*Slice{set.Slice(&first)}, budget: rules * maxStepsPerRule},
			func(*Request) bool { return true })
		if why := w.notProven(); why != "" {
			t.Errorf("%s: the exploration gave up after %d steps (%s), want it to finish within the budget",
				name, w.steps, why)
		}
	}
}
