// Package trafficview presents the proxies' traffic counters as charts and rankings.
package trafficview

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
	"github.com/iapmesh/iapmesh/cluster/fleet/traffic"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
)

// rankedRoutes is the length of the overview's lists of busy and failing routes.
const rankedRoutes = 5

// RouteTraffic is the traffic section of a route's page.
type RouteTraffic struct {
	Heading, Missing string
	OtherPeriod      ui.Cell
	Panels           []trafficPanel
	Regions          *ui.Table
	HasGaps          bool

	// If the proxies reported no traffic, Idle says so and replaces the panels.
	Idle    string
	Records ui.Cell // links to the audit log
}

type trafficPanel struct {
	Title, Total string
	State        string // ui.Bad or ui.Warn if the panel has counted problems
	Chart        *ui.Chart
	Records      ui.Cell // links to the audit log
}

// trafficReader returns a reader that queries the preferred region's proxies first, because only some of a
// large mesh's proxies are queried.
func trafficReader(r *web.Request, day bool, preferred string) traffic.Reader {
	var first, others []*keyring.Node
	for _, n := range r.View.Keyring.AllNodesByRegion() {
		if n.Region == preferred {
			first = append(first, n)
		} else {
			others = append(others, n)
		}
	}

	return traffic.Reader{Ask: traffic.Dialing(r.DialProxy), Nodes: append(first, others...),
		Window: traffic.Window{Until: r.Now(), Day: day}}
}

// ForRoute returns the data for the "traffic" template, or nil if the console cannot query proxies.
func ForRoute(r *web.Request, route *resource.Route) *RouteTraffic {
	if r.DialProxy == nil {
		return nil
	}

	query := r.URL.Query()
	region := query.Get("region")
	reader := trafficReader(r, query.Get("period") == "24h", region)
	regions := reader.Route(r.Context(), route.Name)
	if regions[region] == nil {
		region = ""
	}

	shown, other := auditview.Periods[0], auditview.Periods[1]
	if reader.Window.Day {
		shown, other = other, shown
	}

	out := &RouteTraffic{
		Heading: "Traffic " + shown.Phrase,
		Missing: missingTraffic(regions[region]),
		OtherPeriod: ui.Cell{Text: "Show the " + strings.ToLower(other.Label),
			Link: r.URLWith("period", other.Value) + "#traffic"},
		Regions: trafficByRegion(r, regions, region),
	}

	records := url.Values{"route": {route.Name}, "from": {shown.Value}}
	if region != "" {
		out.Heading += " in " + region
		records.Set("region", region)
	}

	if s := regions[region]; isIdle(s) {
		out.Idle = idleText(s, shown.Phrase, region)
		out.Records = ui.Cell{Text: "Search the audit log", Link: "/audit?" + records.Encode()}
		if region == "" && out.Missing == "" { // every row would show zeros
			out.Regions.Rows = nil
		}
		return out
	}

	out.Panels = trafficPanels(route, regions[region], reader.Window, "/audit?"+records.Encode())
	out.HasGaps = len(out.Panels[0].Chart.Gaps) > 0

	return out
}

// isIdle reports whether proxies responded and counted nothing. Without a response, traffic is unknown.
func isIdle(s *traffic.Series) bool { return s.Known() && s.Total == traffic.Counts{} }

// idleText says that a route had no traffic, and claims no more than the proxies reported.
func idleText(s *traffic.Series, period, region string) string {
	if region != "" {
		period += " in " + region
	}

	const openStreams = " An open stream or connection counts only when it ends."
	if s.Partial() {
		return "No traffic was reported " + period + ". Some data is missing: the route is new, or a proxy " +
			"restarted, left or did not respond." + openStreams
	}
	return "This route had no traffic " + period + "." + openStreams
}

func trafficPanels(
	route *resource.Route, s *traffic.Series, window traffic.Window, records string,
) []trafficPanel {
	values := func(of func(*traffic.Counts) uint64) []uint64 {
		out := make([]uint64, len(s.Intervals))
		for i := range s.Intervals {
			out[i] = of(&s.Intervals[i].Counts)
		}
		return out
	}

	base := ui.ChartData{From: window.Start(0), Step: window.Step()}
	for i := range s.Intervals {
		base.Gaps = append(base.Gaps, !s.Intervals[i].Complete())
	}

	counted := func(title, state, filter string, of func(*traffic.Counts) uint64) trafficPanel {
		data := base
		data.Title, data.Values = title, values(of)

		panel := trafficPanel{Title: title, Total: "no data", Chart: ui.NewChart(data),
			Records: ui.Cell{Text: title + " in the audit log", Link: records + filter}}
		if s.Known() {
			panel.Total = ui.Number(of(&s.Total))
		}
		if of(&s.Total) > 0 {
			panel.State = state
		}
		return panel
	}

	latency := base
	latency.Title = "Latency"
	latency.Format = func(n uint64) string { return phrase.Short(time.Duration(n)) }
	latency.Values = values(func(c *traffic.Counts) uint64 { return uint64(c.Latency(0.95)) })
	latency.Medians = values(func(c *traffic.Counts) uint64 { return uint64(c.Latency(0.5)) })
	quantiles := "no data"
	if median := s.Total.Latency(0.5); median > 0 {
		quantiles = "p50 " + phrase.Short(median) + ", p95 " + phrase.Short(s.Total.Latency(0.95))
	}

	failures := counted("Errors", ui.Bad, "&answer="+auditview.ShowErrors,
		func(c *traffic.Counts) uint64 { return c.Errors })
	if route.Gateway() != "" { // a failed login has no 5xx status, so the filter would hide it
		failures.Records = ui.Cell{Text: "Connections in the audit log", Link: records}
	}

	return []trafficPanel{
		counted("Requests", "", "", func(c *traffic.Counts) uint64 { return c.Requests }),
		failures,
		{Title: latency.Title, Total: quantiles, Chart: ui.NewChart(latency),
			Records: ui.Cell{Text: "Durations in the audit log", Link: records + "&answer=" + audit.Allow}},
		counted("Refusals", ui.Warn, "&answer="+audit.Deny, func(c *traffic.Counts) uint64 { return c.Refused }),
		counted("Rate-limited requests", ui.Warn, "&answer="+auditview.ShowRateLimited,
			func(c *traffic.Counts) uint64 { return c.RateLimited }),
	}
}

func trafficByRegion(r *web.Request, regions map[string]*traffic.Series, selected string) *ui.Table {
	t := &ui.Table{
		Caption: "Requests count in the region where they enter the mesh, and failed or refused logins in " +
			"the server's region. Select a region to chart it.",
		Columns: []string{"Region", "#Requests", "#Errors", "#Refusals", "#Rate-limited", "#p50", "#p95"}}

	for _, region := range slices.Sorted(maps.Keys(regions)) {
		s, name := regions[region], ui.Cell{Text: cmp.Or(region, "All regions")}
		if region != selected {
			name.Link = r.URLWith("region", region) + "#traffic"
		}
		if !s.Known() {
			t.Add(name, ui.Cell{Text: "no data"}, ui.Cell{}, ui.Cell{}, ui.Cell{}, ui.Cell{}, ui.Cell{})
			continue
		}

		if s.Partial() {
			name.Small = "partial data"
		}
		t.Add(name, ui.Cell{Text: ui.Number(s.Total.Requests)}, errorRateCell(&s.Total),
			ui.Cell{Text: ui.Number(s.Total.Refused)}, ui.Cell{Text: ui.Number(s.Total.RateLimited)},
			latencyCell(&s.Total, 0.5), latencyCell(&s.Total, 0.95))
	}
	return t
}

// missingTraffic names the proxies whose counts could not be read.
func missingTraffic(s *traffic.Series) string {
	var notes []string
	if len(s.Unanswered) > 0 {
		notes = append(notes, "No traffic data from "+health.Some(s.Unanswered)+": unreachable.")
	}
	if s.Skipped > 0 {
		notes = append(notes, "The mesh is too large to query at once, so the counts omit "+ui.Number(s.Skipped)+
			" of its proxies. Select a region on a route's page to query that region first.")
	}
	return strings.Join(notes, " ")
}

func errorRateCell(c *traffic.Counts) ui.Cell {
	if c.Errors == 0 {
		return ui.Cell{Text: "0"}
	}
	// Errors can exceed requests, because a failed login is counted in the gateway's region.
	if c.Errors > c.Requests {
		return ui.Cell{State: ui.Bad, Text: ui.Number(c.Errors)}
	}

	share := 100 * float64(c.Errors) / float64(c.Requests)
	if share < 1 {
		return ui.Cell{State: ui.Bad, Text: ui.Number(c.Errors) + " (<1%)"}
	}
	return ui.Cell{State: ui.Bad, Text: fmt.Sprintf("%s (%.0f%%)", ui.Number(c.Errors), share)}
}

func latencyCell(c *traffic.Counts, quantile float64) ui.Cell {
	if latency := c.Latency(quantile); latency > 0 {
		return ui.Cell{Text: phrase.Short(latency)}
	}
	return ui.Cell{Text: "–"}
}

// Ranking holds the overview's lists of routes. The tables are nil if no proxy has reported.
type Ranking struct {
	Busiest, Failing *ui.Table
	Missing          string
}

// TopRoutes returns the busiest and the failing routes, or nil if the console cannot query proxies.
func TopRoutes(r *web.Request) *Ranking {
	if r.DialProxy == nil {
		return nil
	}

	reader, config := trafficReader(r, false, ""), r.View.Config
	cached := r.Cache.Get(r.Context(), "traffic", web.StatsMaxAge, func(ctx context.Context) (any, error) {
		return rankRoutes(reader.Totals(ctx, func(name string) bool { return config.Route(name) != nil })), nil
	})
	if cached.At.IsZero() {
		return &Ranking{Missing: "Waiting for traffic data from the proxies."}
	}

	out := cached.Value.(Ranking)
	out.Missing = strings.TrimSpace(r.LastUpdated(cached) + " " + out.Missing)
	return &out
}

func rankRoutes(routes map[string]*traffic.Counts, coverage *traffic.Series) Ranking {
	missing := missingTraffic(coverage)
	if !coverage.Known() {
		return Ranking{Missing: missing}
	}
	if missing == "" && coverage.Partial() {
		missing = "A proxy started or left in the last hour, so these counts may be incomplete."
	}

	top := func(empty string, by func(*traffic.Counts) uint64) *ui.Table {
		names := slices.SortedFunc(maps.Keys(routes), func(a, b string) int {
			return cmp.Or(cmp.Compare(by(routes[b]), by(routes[a])), cmp.Compare(a, b))
		})

		t := &ui.Table{Columns: []string{"Route", "#Requests", "#Errors", "#p50", "#p95"}, Empty: empty}
		for _, name := range names[:min(len(names), rankedRoutes)] {
			if c := routes[name]; by(c) > 0 {
				t.Add(ui.Cell{Text: name, Link: ui.RouteURL(name) + "#traffic"}, ui.Cell{Text: ui.Number(c.Requests)},
					errorRateCell(c), latencyCell(c, 0.5), latencyCell(c, 0.95))
			}
		}
		return t
	}

	return Ranking{
		Missing: missing,
		Busiest: top("No requests were reported.", func(c *traffic.Counts) uint64 { return c.Requests }),
		Failing: top("No errors were reported.", func(c *traffic.Counts) uint64 { return c.Errors }),
	}
}
