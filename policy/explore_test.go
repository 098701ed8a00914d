package policy

import (
	"fmt"
	"testing"
)

func TestWalkBeyondItsBudgetIsNotProven(t *testing.T) {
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
			t.Errorf("with a budget of %d: %q, want %q", budget, got, want)
		}
	}
}
