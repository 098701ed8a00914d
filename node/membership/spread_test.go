package membership

import (
	"testing"
	"time"
)

func TestTheQuestionsOfAllNodesAreSpread(t *testing.T) {
	t.Parallel()
	for nodes, want := range map[int]struct{ mostAtOnce, leastEach int }{
		10: {10, 30}, 300: {300, 30}, 5_000: {600, 1}, 10_000: {600, 1},
	} {
		all, asked := make([]spread, nodes), make([]int, nodes)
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
				t.Errorf("%d of %d nodes ask after %s", atOnce, nodes, passed)
			}
		}
		for _, n := range asked {
			if n < want.leastEach {
				t.Fatalf("one of %d nodes has asked %d times in a minute", nodes, n)
			}
		}
	}
}
