package traffic

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/fleet/fanout"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxProxies  = 256 // proxies queried per console page, since each costs a TLS handshake
	maxResponse = 1 << 20
	readTimeout = 2 * time.Second
)

// Ask fetches the counts from one proxy.
type Ask func(
	context.Context, *keyring.Node, *iapmeshv1.GetNodeTrafficRequest,
) (*iapmeshv1.GetNodeTrafficResponse, error)

// Dialing returns an Ask that opens a connection for each call.
func Dialing(dial func(*keyring.Node) (*grpc.ClientConn, error)) Ask {
	return func(
		ctx context.Context, n *keyring.Node, req *iapmeshv1.GetNodeTrafficRequest,
	) (*iapmeshv1.GetNodeTrafficResponse, error) {
		return fanout.Call(ctx, dial, n, func(conn *grpc.ClientConn) (*iapmeshv1.GetNodeTrafficResponse, error) {
			client := iapmeshv1.NewNodeTrafficServiceClient(conn)
			return client.GetNodeTraffic(ctx, req, grpc.MaxCallRecvMsgSize(maxResponse))
		})
	}
}

// Reader adds up the counts of a mesh's proxies.
type Reader struct {
	Ask    Ask
	Window Window
	// Nodes includes former nodes, whose counts are lost. In a large mesh, only the first maxProxies proxies
	// are queried.
	Nodes []*keyring.Node
}

// Series is the traffic of a set of proxies.
type Series struct {
	Total      Counts
	Intervals  []Interval
	Unanswered []string // sorted names of the proxies that did not respond
	Skipped    int      // the number of proxies not queried because there are too many
}

// Interval is one step of a Series.
type Interval struct {
	Counts

	reported, missing bool // whether at least one proxy reported or missed the interval
}

// Complete reports whether the counts are exact. Otherwise, they are a lower bound.
func (i *Interval) Complete() bool { return i.reported && !i.missing }

// Known reports whether any proxy has reported a part of the window.
func (s *Series) Known() bool {
	return slices.ContainsFunc(s.Intervals, func(i Interval) bool { return i.reported })
}

// Partial reports whether any proxy's counts are missing for a part of the window.
func (s *Series) Partial() bool {
	return slices.ContainsFunc(s.Intervals, func(i Interval) bool { return i.missing })
}

// Route returns a route's traffic by region. The empty key holds the total for the whole mesh.
func (r Reader) Route(ctx context.Context, route string) map[string]*Series {
	regions := map[string]*Series{"": r.newSeries()}

	r.read(ctx, route, func(a answer) {
		if regions[a.node.Region] == nil {
			regions[a.node.Region] = r.newSeries()
		}

		for _, s := range []*Series{regions[""], regions[a.node.Region]} {
			s.markCoverage(r.Window, a)
			for _, counts := range a.resp.GetCounts() {
				if counts.Interval < uint32(len(s.Intervals)) {
					s.Intervals[counts.Interval].add(counts)
					s.Total.add(counts)
				}
			}
		}
	})
	return regions
}

// Totals returns the counts for each route that exists and had requests. Use the returned coverage only to
// find out which data is missing.
func (r Reader) Totals(
	ctx context.Context, exists func(route string) bool,
) (routes map[string]*Counts, coverage *Series) {
	routes, coverage = map[string]*Counts{}, r.newSeries()

	r.read(ctx, "", func(a answer) {
		coverage.markCoverage(r.Window, a)
		for _, counts := range a.resp.GetCounts() {
			if !exists(counts.Route) {
				continue
			}
			if routes[counts.Route] == nil {
				routes[counts.Route] = new(Counts)
			}
			routes[counts.Route].add(counts)
		}
	})
	return routes, coverage
}

func (r Reader) newSeries() *Series {
	return &Series{Intervals: make([]Interval, r.Window.Intervals())}
}

type answer struct {
	node    *keyring.Node
	resp    *iapmeshv1.GetNodeTrafficResponse // nil if the node's counts are missing
	skipped bool
}

// read calls collect serially for each proxy that clients could reach during the window.
func (r Reader) read(ctx context.Context, route string, collect func(answer)) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	var proxies []*keyring.Node
	for _, n := range r.Nodes {
		switch {
		case !n.HasRole(keyring.RoleProxy), n.Addresses.DialOut: // dial_out proxies get only relayed requests
		case n.Trusted() && len(proxies) < maxProxies:
			proxies = append(proxies, n)
		case n.Trusted():
			collect(answer{node: n, skipped: true})
		case n.StateSince.After(r.Window.Start(0)):
			collect(answer{node: n})
		}
	}

	var mu sync.Mutex
	req := &iapmeshv1.GetNodeTrafficRequest{Route: route, Day: r.Window.Day, Until: r.Window.Until.Unix()}
	fanout.Each(proxies, func(n *keyring.Node) {
		resp, _ := r.Ask(ctx, n, req) // any failure is reported as a gap

		mu.Lock()
		defer mu.Unlock()
		collect(answer{node: n, resp: resp})
	})
}

// markCoverage records which intervals a proxy has reported, and which it should have reported.
func (s *Series) markCoverage(w Window, a answer) {
	n := a.node
	if a.skipped {
		s.Skipped++
	} else if a.resp == nil && n.Trusted() {
		s.Unanswered = append(s.Unanswered, n.Name)
		slices.Sort(s.Unanswered)
	}

	for i := range s.Intervals {
		start, end := w.Start(i), w.Start(i+1)
		if !n.EnrolledAt.Before(end) || !n.Trusted() && n.StateSince.Before(start) {
			continue
		}

		if a.resp != nil && a.resp.Since < end.Unix() {
			s.Intervals[i].reported = true
		}
		if a.resp == nil || a.resp.Since > start.Unix() {
			s.Intervals[i].missing = true
		}
	}
}
