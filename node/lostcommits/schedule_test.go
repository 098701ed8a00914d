package lostcommits

import (
	"slices"
	"testing"
)

func TestLeaderQueriesAggregatorAgainAfterItsBacklogHasArrived(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ downAt, want []int }{
		"it always answers":          {nil, []int{0, 15}},
		"it is down at first":        {[]int{0, 1}, []int{0, 1, 2, 17}},
		"it misses the second query": {[]int{15}, []int{0, 15, 16, 31}},
	} {
		queries := schedule{}
		var got []int
		for tick := range 100 {
			if queries.isDue("log", tick) {
				got = append(got, tick)
				queries.note("log", tick, !slices.Contains(tc.downAt, tick))
			}
		}

		if !slices.Equal(got, tc.want) {
			t.Errorf("%s: queries at ticks %v, want %v", name, got, tc.want)
		}
	}
}
