package console

import (
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/page"
)

// chart has a bar for each minute of an hour. Places are percentages, so that the chart fills any width and
// its text keeps its size.
type chart struct {
	Bars           []bar
	Counts, Clocks []tick // of the two axes
	Changes        []tick // of the configuration
	InWords        string
	from           time.Time
}

// The Text of a bar or a tick begins with its Time, if it has one. A script shows that in the reader's zone.
type (
	bar  struct{ X, Y, Height, Text, Time string }
	tick struct{ At, Text, Time string }
)

const (
	clockEvery = 15 * time.Minute
	minBar     = 0.02 // of the chart's height: one refusal stays visible beside a thousand
)

func percent(part float64) string { return fmt.Sprintf("%.2f%%", 100*part) }

func hourAndMinute(t time.Time) string { return t.UTC().Format("15:04") }

func newChart(minutes [60]int, from time.Time) *chart {
	most := slices.Max(minutes[:])
	top := axisTop(most)
	c := &chart{from: from,
		Counts: []tick{{"0%", number(top), ""}, {"50%", number(top / 2), ""}, {"100%", "0", ""}},
		InWords: fmt.Sprintf("Refused requests per minute since %s. Peak: %s.",
			page.Time(from, hourAndMinute(from)+" UTC"), number(most))}
	for i, n := range minutes {
		if n > 0 {
			at, height := from.Add(time.Duration(i)*time.Minute), max(float64(n)/float64(top), minBar)
			c.Bars = append(c.Bars, bar{X: c.place(at), Y: percent(1 - height), Height: percent(height),
				Text: hourAndMinute(at) + ": " + number(n), Time: phrase.Time(at)})
		}
	}
	for at := from.Truncate(clockEvery).Add(clockEvery); at.Sub(from) <= time.Hour; at = at.Add(clockEvery) {
		c.Clocks = append(c.Clocks, tick{c.place(at), hourAndMinute(at), phrase.Time(at)})
	}
	return c
}

func (c *chart) place(at time.Time) string { return percent(min(max(at.Sub(c.from).Hours(), 0), 1)) }

func (c *chart) addChange(at time.Time) {
	c.Changes = append(c.Changes, tick{c.place(at), hourAndMinute(at), phrase.Time(at)})
}

// axisTop is the first of 2, 4, 6, 8, 10, 20, 40 and so on that is at least n. Its half is a whole number.
func axisTop(n int) int {
	step := 2
	for n > 5*step {
		step *= 10
	}
	return max((n+step-1)/step, 1) * step
}
