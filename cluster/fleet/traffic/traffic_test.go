package traffic_test

import (
	"context"
	"errors"
	"math"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/traffic"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// at returns the given minute of the hour that the tests query.
func at(minute int) time.Time { return time.Date(2030, 1, 2, 12, minute, 0, 0, time.UTC) }

func proxy(name, region string) *keyring.Node {
	return &keyring.Node{Name: name, Region: region, State: keyring.NodeActive,
		Roles: []keyring.Role{keyring.RoleProxy}}
}

type routes = map[string]*traffic.History

// reader returns a Reader that serves the given histories, keyed by node name. A node without an entry does
// not respond.
func reader(histories map[string]routes, nodes ...*keyring.Node) traffic.Reader {
	ask := func(_ context.Context, n *keyring.Node, req *v1.GetNodeTrafficRequest) (*v1.GetNodeTrafficResponse, error) {
		if histories[n.Name] == nil {
			return nil, errors.New("no response")
		}
		return traffic.Report(req, time.Time{}, histories[n.Name]), nil
	}
	return traffic.Reader{Ask: ask, Nodes: nodes, Window: traffic.Window{Until: at(59)}}
}

func TestHistoryCountsRequestsForLastHourAndLastDay(t *testing.T) {
	t.Parallel()
	h := new(traffic.History)
	for minute := -3 * 24 * 60; minute < 50; minute++ { // the ring's last ten slots still hold counts from earlier, which must be ignored
		h.Add(at(minute), traffic.Served, time.Millisecond)
	}

	r := reader(map[string]routes{"a": {"wiki": h}}, proxy("a", "eu"))
	for day, want := range map[bool]uint64{false: 50, true: 24*60 - 10} {
		r.Window.Day = day
		if got := r.Route(t.Context(), "wiki")[""].Total.Requests; got != want {
			t.Errorf("day window = %t: total requests = %d, want %d", day, got, want)
		}
	}
}

func TestRequestCountsAndLatencyQuantilesAreAggregatedAcrossRegions(t *testing.T) {
	t.Parallel()
	eu, us := new(traffic.History), new(traffic.History)
	r := reader(map[string]routes{"a": {"wiki": eu}, "b": {"wiki": us, "deleted": us}},
		proxy("a", "eu"), proxy("b", "us"))

	var group sync.WaitGroup
	for range 10 {
		group.Go(func() {
			for range 9 {
				eu.Add(at(3), traffic.Served, 20*time.Millisecond)
				eu.Add(at(4), traffic.Refused, traffic.NoLatency)
			}
			us.Add(at(3), traffic.Failed, 2500*time.Millisecond)
			r.Route(t.Context(), "wiki")
		})
	}
	group.Wait()

	regions := r.Route(t.Context(), "wiki")
	all := regions[""]
	if all.Intervals[3].Requests != 100 || regions["eu"].Total.Refused != 90 || regions["us"].Total.Errors != 10 {
		t.Errorf("totals: eu %+v, us %+v; want 90 refused in eu, 10 errors in us, and 100 requests overall in minute 3",
			regions["eu"].Total, regions["us"].Total)
	}
	for quantile, want := range map[float64]float64{0.5: 0.02, 0.95: 2.5} {
		if got := all.Total.Latency(quantile); math.Abs(got.Seconds()/want-1) > 0.1 {
			t.Errorf("quantile %v is %v, want about %v s", quantile, got, want)
		}
	}

	totals, _ := r.Totals(t.Context(), func(route string) bool { return route == "wiki" })
	if len(totals) != 1 || *totals["wiki"] != all.Total {
		t.Errorf("Totals = %+v, want only wiki, with the same total as Route returns", totals)
	}
}

func TestIntervalsWithMissingDataAreIncomplete(t *testing.T) {
	t.Parallel()
	joined, left, behindNAT := proxy("restarted", "eu"), proxy("left", "eu"), proxy("nat", "eu")
	joined.EnrolledAt = at(20)
	left.State, left.StateSince = keyring.NodeLeft, at(9)
	behindNAT.Addresses.DialOut = true

	idle := proxy("idle", "eu")
	histories := map[string]routes{"idle": {"wiki": {}}, "restarted": {"wiki": {Since: at(20).Add(time.Second)}}}
	crowd := make([]*keyring.Node, 257)
	for i := range crowd {
		crowd[i] = idle
	}

	for name, tc := range map[string]struct {
		nodes      []*keyring.Node
		from, to   int // the minutes from (inclusive) and to (exclusive) that must be incomplete
		unanswered string
	}{
		"idle":          {nodes: []*keyring.Node{idle, behindNAT}},
		"restarted":     {nodes: []*keyring.Node{idle, proxy("restarted", "eu")}, to: 21},
		"joined":        {nodes: []*keyring.Node{idle, joined}, from: 20, to: 21},
		"first to join": {nodes: []*keyring.Node{joined}, to: 21},
		"left":          {nodes: []*keyring.Node{idle, left}, to: 10},
		"down or old":   {nodes: []*keyring.Node{idle, proxy("down", "eu")}, to: 60, unanswered: "down"},
		"too many":      {nodes: crowd, to: 60},
	} {
		s := reader(histories, tc.nodes...).Route(t.Context(), "wiki")["eu"]
		for i, interval := range s.Intervals {
			if want := i < tc.from || i >= tc.to; interval.Complete() != want {
				t.Errorf("%s: minute %d has the wrong Complete value, want %t", name, i, want)
			}
		}
		if got := strings.Join(s.Unanswered, ","); got != tc.unanswered {
			t.Errorf("%s: nodes reported as not responding = %q, want %q", name, got, tc.unanswered)
		}
	}
}

func TestMalformedCountsAreBounded(t *testing.T) {
	t.Parallel()
	r := reader(nil, proxy("a", "eu"))
	r.Ask = func(context.Context, *keyring.Node, *v1.GetNodeTrafficRequest) (*v1.GetNodeTrafficResponse, error) {
		return &v1.GetNodeTrafficResponse{Counts: []*v1.TrafficCounts{{Interval: 60, Requests: 5},
			{Requests: 1, Errors: math.MaxUint64, Latency: make([]uint64, 1000)}}}, nil
	}

	if got := r.Route(t.Context(), "wiki")[""].Total; got.Requests != 1 || got.Errors != 1<<36 {
		t.Errorf("total = %+v, want 1 request and the errors capped at 1<<36", got)
	}
}

func TestOnlyControlNodesReadTraffic(t *testing.T) {
	t.Parallel()
	control := []keyring.Role{keyring.RoleControl}
	for caller, denied := range map[*keyring.Node]bool{
		nil: true, proxy("a", "eu"): true,
		{State: keyring.NodeRevoked, Roles: control}: true,
		{State: keyring.NodeActive, Roles: control}:  false,
	} {
		s := traffic.Server{Caller: func(context.Context) *keyring.Node { return caller }}
		if _, err := s.GetNodeTraffic(t.Context(), &v1.GetNodeTrafficRequest{}); fault.Is(err, fault.Denied) != denied {
			t.Errorf("GetNodeTraffic by caller %+v: got error %v, want Denied = %v", caller, err, denied)
		}
	}
}

// BenchmarkDay spreads ten million requests over 1,000 routes and one day. It then measures the queries for
// a route's page and for the overview, and the cost of counting one request.
func BenchmarkDay(b *testing.B) {
	const requests = 10_000_000

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	histories, byName := make([]traffic.History, 1000), routes{}
	for i := range histories {
		byName[strconv.Itoa(i)] = &histories[i]
	}
	start := at(-23 * 60)
	for i := range int(requests) {
		histories[i%1000].Add(start.Add(time.Duration(i)*(24*time.Hour/requests)), traffic.Served,
			time.Duration(i%997)*time.Millisecond)
	}
	runtime.ReadMemStats(&after)

	perRoute := (after.TotalAlloc - before.TotalAlloc) / 1000
	if perRoute > 19<<10 {
		b.Errorf("a route takes %d bytes, want at most 19 KiB", perRoute)
	}

	hour := reader(map[string]routes{"a": byName}, proxy("a", "eu"))
	day := hour
	day.Window.Day = true

	b.Run("route", func(b *testing.B) {
		for b.Loop() {
			if got := day.Route(b.Context(), "7")[""].Total.Requests; got != requests/1000 {
				b.Fatalf("the route's total = %d requests, want 10,000", got)
			}
		}
		b.ReportMetric(float64(perRoute), "B/route")
	})
	b.Run("overview", func(b *testing.B) {
		for b.Loop() {
			if totals, _ := hour.Totals(b.Context(), func(string) bool { return true }); len(totals) != 1000 {
				b.Fatalf("Totals returned %d routes, want 1000", len(totals))
			}
		}
	})
	b.Run("request", func(b *testing.B) {
		b.ReportAllocs()
		now := at(59)
		for b.Loop() {
			histories[0].Add(now, traffic.Served, time.Millisecond)
		}
	})
}
