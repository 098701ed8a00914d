package verify

import "testing"

func TestRecordsInOverlappingRangesAreCountedOnce(t *testing.T) {
	t.Parallel()
	lists := [][]recordSpan{{{20, 30}, {0, 10}}, {{2, 4}, {8, 12}, {20, 30}}}
	for window, want := range map[recordSpan]uint64{{0, 100}: 22, {5, 25}: 12, {12, 20}: 0, {25, 5}: 0} {
		if got := window.coveredBy(lists...); got != want {
			t.Errorf("%v has %d covered records, want %d", window, got, want)
		}
	}
}
