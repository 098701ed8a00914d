package membership

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

func TestMembershipQueriesAreSpreadOverTime(t *testing.T) {
	t.Parallel()
	for nodes, want := range map[int]struct{ mostAtOnce, leastEach int }{
		10: {10, 30}, 300: {300, 30}, 5_000: {600, 1}, 10_000: {600, 1},
	} {
		all, asked := make([]queryPacer, nodes), make([]int, nodes)
		began := time.Now()
		for passed := time.Duration(0); passed <= time.Minute; passed += searchEvery {
			atOnce := 0
			for i := range all {
				if all[i].due(nodes, began.Add(passed)) {
					atOnce++
					asked[i]++
				}
			}
			if atOnce > want.mostAtOnce {
				t.Errorf("%d of %d nodes query at once after %s, want at most %v", atOnce, nodes, passed, want.mostAtOnce)
			}
		}

		for _, n := range asked {
			if n < want.leastEach {
				t.Fatalf("one of %d nodes queried %d times in a minute, want at least %v", nodes, n, want.leastEach)
			}
		}
	}
}

func TestNodesReceivingCommitsSkipMembershipQueries(t *testing.T) {
	t.Parallel()
	const nodes = 5_000
	all, now := make([]queryPacer, nodes), time.Now()
	served := revision.Revision{Epoch: 1, Index: 1}
	asked := map[int]bool{}
	tick := func() (asking int) {
		now = now.Add(searchEvery)
		for i := range all {
			all[i].observe(served, now)
			if all[i].due(nodes, now) {
				asking++
				asked[i] = true
			}
		}
		return asking
	}

	// The leader answers no reports, but a commit arrives on every third tick.
	for i := range 60 {
		if i%3 == 1 {
			served.Index++
		}
		if asking := tick(); asking > 0 {
			t.Fatalf("%d nodes query although they receive commits, want 0", asking)
		}
	}

	// After the commits stop, every node queries within one round, but not all at once.
	for range (trustedFor + nodes*askPerNode) / searchEvery {
		if asking := tick(); asking > 600 {
			t.Errorf("%d nodes query at once, want at most 600", asking)
		}
	}
	if len(asked) != nodes {
		t.Errorf("%d nodes have queried, want all %d", len(asked), nodes)
	}
}
