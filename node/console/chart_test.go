package console_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/console/internal/ui"
)

func TestChartDistinguishesGapsFromZero(t *testing.T) {
	t.Parallel()
	c := ui.NewChart(ui.ChartData{From: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC), Step: 6 * time.Hour,
		Values: []uint64{0, 0, 0, 10}, Medians: []uint64{0, 0, 0, 5}, Gaps: []bool{true, true, false, true}})

	const want = "[{0.00% 50.00% true} {75.00% 25.00% false}] " +
		"[{75.00% 50.00% 50.00% 18:00: 5 2030-01-01T18:00:00Z}]"
	if got := fmt.Sprint(c.Gaps, c.Medians); got != want {
		t.Errorf("chart gaps and medians:\ngot  %s\nwant %s", got, want)
	}
}

func TestChartAxesUseRoundValues(t *testing.T) {
	t.Parallel()
	from := time.Date(2030, 1, 1, 23, 24, 0, 0, time.UTC)
	hour := func(values [60]uint64) ui.ChartData {
		return ui.ChartData{From: from, Step: time.Minute, Values: values[:]}
	}

	for most, want := range map[uint64]string{1: "2", 10: "10", 11: "20", 41: "60", 1001: "2,000"} {
		if top := ui.NewChart(hour([60]uint64{most})).Counts[0].Text; top != want {
			t.Errorf("the axis for %d ends at %s, want %s", most, top, want)
		}
	}

	c := ui.NewChart(hour([60]uint64{6: 1, 30: 150}))
	const want = "[{0% 200 } {50% 100 } {100% 0 }] [{10.00% 23:30 2030-01-01T23:30:00Z} " +
		"{35.00% 23:45 2030-01-01T23:45:00Z} {60.00% 00:00 2030-01-02T00:00:00Z} " +
		"{85.00% 00:15 2030-01-02T00:15:00Z}] [{10.00% 98.00% 2.00% 23:30: 1 2030-01-01T23:30:00Z} " +
		"{50.00% 25.00% 75.00% 23:54: 150 2030-01-01T23:54:00Z}]"
	if got := fmt.Sprint(c.Counts, c.Clocks, c.Bars); got != want {
		t.Errorf("chart axes and bars:\ngot  %s\nwant %s", got, want)
	}
}
