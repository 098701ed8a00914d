package rendezvous_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/rendezvous"
)

func order(self rendezvous.Node, servers ...rendezvous.Node) (ids string) {
	servers = slices.Clone(servers)
	rendezvous.Sort(servers, self, func(n rendezvous.Node) rendezvous.Node { return n })
	for _, s := range servers {
		ids += s.ID
	}
	return ids
}

func TestSortPrefersOwnRegionAndSpreadsLoad(t *testing.T) {
	t.Parallel()
	a, b, c := rendezvous.Node{ID: "a", Region: "eu"}, rendezvous.Node{ID: "b", Region: "eu"},
		rendezvous.Node{ID: "c", Region: "us"}
	const nodes = 3000

	for region, want := range map[string][]string{
		"eu": {"abc", "bac"}, "us": {"cab", "cba"}, "ap": {"abc", "acb", "bac", "bca", "cab", "cba"},
	} {
		counts := map[string]int{}
		for i := range nodes {
			self := rendezvous.Node{ID: fmt.Sprint("n", i), Region: region}
			got := order(self, a, b, c)
			if again := order(self, c, b, a); again != got {
				t.Fatalf("server order for %v = %s, but %s with the input reversed; want the same order", self, got, again)
			}
			counts[got]++
		}

		for _, ids := range want {
			if counts[ids] < nodes/len(want)*9/10 || len(counts) != len(want) {
				t.Errorf("region %s: nodes per server order = %v, want an even spread over the expected orders only",
					region, counts)
			}
		}
	}
}
