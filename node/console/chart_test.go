package console_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/console"
)

func TestTheChartHasAxesWithRoundValues(t *testing.T) {
	t.Parallel()
	from := time.Date(2030, 1, 1, 23, 24, 0, 0, time.UTC)
	for most, want := range map[int]string{1: "2", 10: "10", 11: "20", 41: "60", 1001: "2,000"} {
		if top := console.NewChart([60]int{most}, from).Counts[0].Text; top != want {
			t.Errorf("the axis for %d ends at %s, want %s", most, top, want)
		}
	}
	c := console.NewChart([60]int{6: 1, 30: 150}, from)
	const want = "[{0% 200 } {50% 100 } {100% 0 }] [{10.00% 23:30 2030-01-01T23:30:00Z} " +
		"{35.00% 23:45 2030-01-01T23:45:00Z} {60.00% 00:00 2030-01-02T00:00:00Z} " +
		"{85.00% 00:15 2030-01-02T00:15:00Z}] [{10.00% 98.00% 2.00% 23:30: 1 2030-01-01T23:30:00Z} " +
		"{50.00% 25.00% 75.00% 23:54: 150 2030-01-01T23:54:00Z}]"
	if got := fmt.Sprint(c.Counts, c.Clocks, c.Bars); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}
