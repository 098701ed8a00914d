package ui

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// ChartData is a time series with one value per interval.
type ChartData struct {
	Title   string
	From    time.Time
	Step    time.Duration
	Values  []uint64
	Medians []uint64            // optional; drawn in front of Values
	Gaps    []bool              // optional; true where data is missing
	Format  func(uint64) string // optional; by default, values are counts
}

// Chart is a bar chart with one bar per interval. Positions are percentages, so that the chart fills any
// width without scaling its text.
type Chart struct {
	Bars, Medians  []bar
	BarWidth       string
	Gaps           []chartGap
	Counts, Clocks []tick // labels on the y and x axes
	Changes        []tick // configuration changes
	Interval       string // "minute" or "30 minutes"
	InWords        string

	from   time.Time
	length time.Duration
}

// chartGap is a period in which data is missing. It is drawn as a dotted line below the axis.
type chartGap struct {
	X, Width string
	Labeled  bool // true if wide enough for a label
}

// If a bar or tick has a Time, its Text starts with that time, which a script converts to the reader's zone.
type (
	bar  struct{ X, Y, Height, Text, Time string }
	tick struct{ At, Text, Time string }
)

const (
	clockTicks    = 4
	barShare      = 0.78 // fraction of an interval's width
	minBar        = 0.02 // fraction of the chart's height, so that small values stay visible
	minLabeledGap = 0.4  // fraction of the chart's width
)

func percent(part float64) string { return fmt.Sprintf("%.2f%%", 100*part) }

func hourAndMinute(t time.Time) string { return t.UTC().Format("15:04") }

// NewChart lays out a time series, which must not be empty.
func NewChart(data ChartData) *Chart {
	if data.Format == nil {
		data.Format = Number[uint64]
	}

	peak := slices.Max(data.Values)
	top := axisTop(peak)
	c := &Chart{
		from: data.From, length: time.Duration(len(data.Values)) * data.Step,
		BarWidth: percent(barShare / float64(len(data.Values))),
		Gaps:     chartGaps(data.Gaps),
		Counts:   []tick{{"0%", data.Format(top), ""}, {"50%", data.Format(top / 2), ""}, {"100%", "0", ""}},
		Interval: strings.TrimPrefix(Count(int(data.Step.Minutes()), "minute"), "1 "),
	}
	c.Bars, c.Medians = c.bars(data, data.Values, top), c.bars(data, data.Medians, top)

	c.InWords = fmt.Sprintf("%s per %s since %s.", data.Title, c.Interval,
		page.Time(c.from, hourAndMinute(c.from)+" UTC"))
	if peak > 0 {
		c.InWords += " Peak: " + data.Format(peak) + "."
	} else {
		c.InWords += " None reported."
		c.Counts = c.Counts[2:] // an empty chart has no scale
	}
	if len(c.Gaps) > 0 {
		c.InWords += " Some data is missing."
	}

	interval := c.length / clockTicks
	for at := c.from.Truncate(interval).Add(interval); at.Sub(c.from) <= c.length; at = at.Add(interval) {
		c.Clocks = append(c.Clocks, tick{c.place(at), hourAndMinute(at), phrase.Time(at)})
	}
	return c
}

func (c *Chart) bars(data ChartData, values []uint64, top uint64) (bars []bar) {
	for i, n := range values {
		if n > 0 {
			at, height := c.from.Add(time.Duration(i)*data.Step), max(float64(n)/float64(top), minBar)
			bars = append(bars, bar{X: c.place(at), Y: percent(1 - height), Height: percent(height),
				Text: hourAndMinute(at) + ": " + data.Format(n), Time: phrase.Time(at)})
		}
	}
	return bars
}

// chartGaps merges adjacent intervals with missing data.
func chartGaps(missing []bool) (gaps []chartGap) {
	start, all := 0, float64(len(missing))
	for i, isMissing := range missing {
		if !isMissing {
			start = i + 1
		} else if i+1 == len(missing) || !missing[i+1] {
			width := float64(i+1-start) / all
			gaps = append(gaps, chartGap{percent(float64(start) / all), percent(width), width >= minLabeledGap})
		}
	}
	return gaps
}

func (c *Chart) place(at time.Time) string {
	return percent(min(max(float64(at.Sub(c.from))/float64(c.length), 0), 1))
}

// AddChange marks the time of a configuration change.
func (c *Chart) AddChange(at time.Time) {
	c.Changes = append(c.Changes, tick{c.place(at), hourAndMinute(at), phrase.Time(at)})
}

// axisTop rounds n up to 2, 4, 6, 8, 10, 20, 40 and so on, so that the axis midpoint is a whole number.
func axisTop(n uint64) uint64 {
	step := uint64(2)
	for n > 5*step && step < 1e18 {
		step *= 10
	}
	return max((n+step-1)/step, 1) * step
}
