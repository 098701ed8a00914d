package console

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/traffic"
	"github.com/iapmesh/iapmesh/node/resource"
)

// rankedRoutes is the length of the overview's lists of busy and failing routes.
const rankedRoutes = 5

// routeTraffic is the traffic section of a route's page.
type routeTraffic struct {
	Heading, Missing string
	OtherPeriod      cell
	Panels           []trafficPanel
	Health           cell
	Regions          *table
	HasGaps          bool
}

type trafficPanel struct {
	Title, Total string
	Chart        *chart
	Records      cell // links to the audit log
}

// trafficReader asks the proxies of a preferred region first, which matters if not all can be asked.
func (v *visit) trafficReader(day bool, preferred string) traffic.Reader {
	var first, others []*keyring.Node
	for _, n := range v.view.Keyring.AllNodesByRegion() {
		if n.Region == preferred {
			first = append(first, n)
		} else {
			others = append(others, n)
		}
	}

	return traffic.Reader{Ask: traffic.Dialing(v.cfg.DialProxy), Nodes: append(first, others...),
		Window: traffic.Window{Until: v.cfg.Now(), Day: day}}
}

func (v *visit) routeTraffic(route *resource.Route) *routeTraffic {
	if v.cfg.DialProxy == nil {
		return nil
	}

	query := v.r.URL.Query()
	region := query.Get("region")
	reader := v.trafficReader(query.Get("period") == "24h", region)
	regions := reader.Route(v.r.Context(), route.Name)
	if regions[region] == nil {
		region = ""
	}

	shown, other := periods[0], periods[1]
	if reader.Window.Day {
		shown, other = other, shown
	}

	out := &routeTraffic{
		Heading: "Traffic " + shown.words,
		Missing: missingTraffic(regions[region]),
		OtherPeriod: cell{Text: "Show the " + strings.ToLower(other.option),
			Link: v.link("period", other.value) + "#traffic"},
		Health:  v.health(route),
		Regions: v.trafficByRegion(regions, region),
	}

	records := url.Values{"route": {route.Name}, "from": {shown.value}}
	if region != "" {
		out.Heading += " in " + region
		records.Set("region", region)
	}
	out.Panels = trafficPanels(regions[region], reader.Window, "/audit?"+records.Encode())
	out.HasGaps = len(out.Panels[0].Chart.Gaps) > 0

	return out
}

func trafficPanels(s *traffic.Series, window traffic.Window, records string) []trafficPanel {
	values := func(of func(*traffic.Counts) uint64) []uint64 {
		out := make([]uint64, len(s.Intervals))
		for i := range s.Intervals {
			out[i] = of(&s.Intervals[i].Counts)
		}
		return out
	}

	base := chartData{From: window.Start(0), Step: window.Step()}
	for i := range s.Intervals {
		base.Gaps = append(base.Gaps, !s.Intervals[i].Complete())
	}

	counted := func(title, filter string, of func(*traffic.Counts) uint64) trafficPanel {
		data := base
		data.Title, data.Values = title, values(of)

		panel := trafficPanel{Title: title, Total: "no data", Chart: newChart(data),
			Records: cell{Text: title + " in the audit log", Link: records + filter}}
		if s.Known() {
			panel.Total = number(of(&s.Total))
		}
		return panel
	}

	latency := base
	latency.Title = "Latency"
	latency.Format = func(n uint64) string { return latencyText(time.Duration(n)) }
	latency.Values = values(func(c *traffic.Counts) uint64 { return uint64(c.Latency(0.95)) })
	latency.Medians = values(func(c *traffic.Counts) uint64 { return uint64(c.Latency(0.5)) })
	quantiles := "no data"
	if median := s.Total.Latency(0.5); median > 0 {
		quantiles = "p50 " + latencyText(median) + ", p95 " + latencyText(s.Total.Latency(0.95))
	}

	return []trafficPanel{
		counted("Requests", "", func(c *traffic.Counts) uint64 { return c.Requests }),
		counted("Errors", "&answer="+showErrors, func(c *traffic.Counts) uint64 { return c.Errors }),
		{Title: latency.Title, Total: quantiles, Chart: newChart(latency),
			Records: cell{Text: "Durations in the audit log", Link: records + "&answer=" + audit.Allow}},
		counted("Refusals", "&answer="+audit.Deny, func(c *traffic.Counts) uint64 { return c.Refused }),
		counted("Rate-limited requests", "&answer="+showRateLimited,
			func(c *traffic.Counts) uint64 { return c.RateLimited }),
	}
}

func (v *visit) trafficByRegion(regions map[string]*traffic.Series, selected string) *table {
	t := &table{Caption: "Requests count in the region where they enter the mesh. Select a region to chart it.",
		Columns: []string{"Region", "#Requests", "#Errors", "#Refusals", "#Rate-limited", "#p50", "#p95"}}

	for _, region := range slices.Sorted(maps.Keys(regions)) {
		s, name := regions[region], cell{Text: cmp.Or(region, "All regions")}
		if region != selected {
			name.Link = v.link("region", region) + "#traffic"
		}
		if !s.Known() {
			t.add(name, cell{Text: "no data"}, cell{}, cell{}, cell{}, cell{}, cell{})
			continue
		}

		if s.Partial() {
			name.Small = "partial data"
		}
		t.add(name, cell{Text: number(s.Total.Requests)}, errorRateCell(&s.Total),
			cell{Text: number(s.Total.Refused)}, cell{Text: number(s.Total.RateLimited)},
			latencyCell(&s.Total, 0.5), latencyCell(&s.Total, 0.95))
	}
	return t
}

// missingTraffic names the proxies whose counts could not be read.
func missingTraffic(s *traffic.Series) string {
	var notes []string
	if len(s.Unanswered) > 0 {
		notes = append(notes, "No traffic data from "+health.Some(s.Unanswered)+
			": unreachable, or running an older release.")
	}
	if s.Skipped > 0 {
		notes = append(notes, "The mesh is too large to query at once, so the counts omit "+number(s.Skipped)+
			" of its proxies. Select a region on a route's page to query that region first.")
	}
	return strings.Join(notes, " ")
}

func errorRateCell(c *traffic.Counts) cell {
	if c.Errors == 0 {
		return cell{Text: "0"}
	}

	share := 100 * float64(c.Errors) / float64(c.Requests)
	if share < 1 {
		return cell{Text: number(c.Errors) + " (<1%)"}
	}
	return cell{Text: fmt.Sprintf("%s (%.0f%%)", number(c.Errors), share)}
}

func latencyCell(c *traffic.Counts, quantile float64) cell {
	if latency := c.Latency(quantile); latency > 0 {
		return cell{Text: latencyText(latency)}
	}
	return cell{Text: "–"}
}

// latencyText writes "0.5 ms", "340 ms" or "1.2 s".
func latencyText(d time.Duration) string {
	switch {
	case d < 10*time.Millisecond:
		return fmt.Sprintf("%.2g ms", 1000*d.Seconds())
	case d < time.Second:
		return fmt.Sprintf("%.0f ms", 1000*d.Seconds())
	}
	return fmt.Sprintf("%.2g s", d.Seconds())
}

// routeRanking is the overview's lists of routes. The tables are nil if no proxy has reported.
type routeRanking struct {
	Busiest, Failing *table
	Missing          string
}

func (v *visit) routeRanking() *routeRanking {
	if v.cfg.DialProxy == nil {
		return nil
	}

	reader, config := v.trafficReader(false, ""), v.view.Config
	r := v.readings.get(v.r.Context(), "traffic", figuresEvery, func(ctx context.Context) (any, error) {
		return rankRoutes(reader.Totals(ctx, func(name string) bool { return config.Route(name) != nil })), nil
	})
	if r.At.IsZero() {
		return &routeRanking{Missing: "Waiting for traffic data from the proxies."}
	}

	out := r.Value.(routeRanking)
	out.Missing = strings.TrimSpace(v.ageOf(r) + " " + out.Missing)
	return &out
}

func rankRoutes(routes map[string]*traffic.Counts, coverage *traffic.Series) routeRanking {
	missing := missingTraffic(coverage)
	if !coverage.Known() {
		return routeRanking{Missing: missing}
	}
	if missing == "" && coverage.Partial() {
		missing = "A proxy started or left in the last hour, so these counts may be incomplete."
	}

	top := func(empty string, by func(*traffic.Counts) uint64) *table {
		names := slices.SortedFunc(maps.Keys(routes), func(a, b string) int {
			return cmp.Or(cmp.Compare(by(routes[b]), by(routes[a])), cmp.Compare(a, b))
		})

		t := &table{Columns: []string{"Route", "#Requests", "#Errors", "#p50", "#p95"}, Empty: empty}
		for _, name := range names[:min(len(names), rankedRoutes)] {
			if c := routes[name]; by(c) > 0 {
				t.add(cell{Text: name, Link: routeLink(name) + "#traffic"}, cell{Text: number(c.Requests)},
					errorRateCell(c), latencyCell(c, 0.5), latencyCell(c, 0.95))
			}
		}
		return t
	}

	return routeRanking{
		Missing: missing,
		Busiest: top("No requests were reported.", func(c *traffic.Counts) uint64 { return c.Requests }),
		Failing: top("No 5xx responses were reported.", func(c *traffic.Counts) uint64 { return c.Errors }),
	}
}
