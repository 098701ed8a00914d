package policy

import (
	"fmt"
	"slices"
	"testing"
)

func TestOverlapIndexSkipsOnlyDisjointRules(t *testing.T) {
	t.Parallel()
	allow := []Item{{Authenticated: true}}
	for i := range 20 {
		dir := fmt.Sprintf("/p%02d/", i)
		for _, paths := range [][]string{{dir}, {dir + "a/"}, {"=" + dir + "a/b", fmt.Sprintf("/P%02d/", i+1)}} {
			allow = append(allow, Item{Authenticated: true, Paths: paths})
		}
	}
	set, err := Compile(Source{Routes: []Route{{Name: "wiki", Allow: allow}}})
	if err != nil {
		t.Fatal(err)
	}

	c, all := &voidCheck{set: set}, &Slice{rules: set.permitsOf("wiki")}
	for _, c.rule = range all.rules {
		want := slices.DeleteFunc(slices.Clone(all.rules), c.disjoint)
		if got := c.overlapCandidates(all); !slices.Equal(got, want) {
			t.Errorf("%s: got %d rules, want the %d that overlap", c.rule.id, len(got), len(want))
		}
	}
}
