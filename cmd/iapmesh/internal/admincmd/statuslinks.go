package admincmd

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// linkLines returns the status lines about the links between regions: a summary and, if wide is set, one
// line for each link. It returns nil for a mesh with one region.
func linkLines(s *iapmeshv1.Status, wide bool) (lines []cli.Cell) {
	if countRegions(s) < 2 || s.Links == nil {
		return nil
	}

	lines = append(lines, linkSummary(s.Links))
	if !wide {
		return lines
	}

	for _, l := range s.Links.Links {
		line := cli.Cell{Text: fmt.Sprintf("  from %s to %s: %s, measured %s ago", l.From, l.To, health.LinkText(l),
			phrase.Short(max(s.At.AsTime().Sub(l.MeasuredAt.AsTime()), time.Second)))}
		if health.IsBroken(l) {
			line = cli.Cell{Text: line.Text + ": " + l.Cause, Style: cli.Yellow}
		}
		lines = append(lines, line)
	}
	return lines
}

func countRegions(s *iapmeshv1.Status) int {
	regions := map[string]bool{}
	for _, n := range s.Nodes {
		if !gone(n.Node) {
			regions[n.Node.Region] = true
		}
	}
	return max(len(regions), len(s.Regions))
}

// linkSummary returns a line such as "links between regions: 5 working (12 ms to 140 ms), 1 broken".
func linkSummary(all *iapmeshv1.Links) (line cli.Cell) {
	var roundTrips []time.Duration
	broken, unknown := 0, 0
	for _, l := range all.Links {
		switch {
		case l.State == iapmeshv1.LinkState_LINK_STATE_WORKING:
			roundTrips = append(roundTrips, l.RoundTrip.AsDuration())
		case health.IsBroken(l):
			broken++
			line.Style = cli.Yellow
		default:
			unknown++
		}
	}

	var parts []string
	if len(roundTrips) > 0 {
		span := []string{phrase.Short(slices.Min(roundTrips)), phrase.Short(slices.Max(roundTrips))}
		parts = append(parts, fmt.Sprintf("%d working (round trip %s)", len(roundTrips),
			strings.Join(slices.Compact(span), " to ")))
	}
	for _, count := range []struct {
		n    int
		what string
	}{{broken, "broken"}, {unknown, "unknown"}, {int(all.Omitted), "more (see --region)"}} {
		if count.n > 0 {
			parts = append(parts, fmt.Sprint(count.n, " ", count.what))
		}
	}
	if len(all.NoData) > 0 {
		parts = append(parts, "no data from "+phrase.Some(all.NoData, 3))
	}
	if len(parts) == 0 {
		parts = []string{"none measured yet"}
	}

	line.Text = "links between regions: " + strings.Join(parts, ", ")
	return line
}
