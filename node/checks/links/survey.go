package links

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// failingFor is how long dials to a running node must fail before they count.
	failingFor = 10 * time.Second
	// retriedWithin is how recent a failure must be to count after other dials have succeeded. An older one may
	// be left over from a cut that has healed.
	retriedWithin = 15 * time.Second
	// answerLasts is how long a successful dial proves that a silent node is running.
	answerLasts = 90 * time.Second
	// slack allows for the error in comparing two nodes' clocks, and for a report that was in flight.
	slack = 2 * time.Second

	maxLinks        = 256    // in a status
	maxListedRoutes = 20_000 // in all links of a status
)

const (
	working = iapmeshv1.LinkState_LINK_STATE_WORKING
	partial = iapmeshv1.LinkState_LINK_STATE_PARTIAL
	cut     = iapmeshv1.LinkState_LINK_STATE_CUT
	unknown = iapmeshv1.LinkState_LINK_STATE_UNKNOWN
)

// Reporter is what the leader knows about a node from its reports. Times are by the leader's clock.
type Reporter struct {
	Live bool
	// Since is when the node's current process began to report without a gap. Last is its latest report or, if
	// it has made none, the earliest time at which it could have.
	Since, Last time.Time
	Dials       *iapmeshv1.Dials // nil until the node has a view
	ClockAhead  time.Duration    // of the node's clock, by which the times in Dials are given
}

// Input is the data for a Survey.
type Input struct {
	View     *state.View
	Now      time.Time
	Leader   string                       // node ID
	Reporter func(*keyring.Node) Reporter // called once for each active node
}

// Survey is the state of the links at one moment.
type Survey struct {
	view      *state.View
	now       time.Time
	reporters map[string]Reporter // by node ID
	answered  map[string]series   // the dials that prove that a silent node is running, by node ID
	links     map[pair]*link
	routes    *routeIndex
	leaderIn  string // the leader's region
}

// pair is an ordered pair of regions.
type pair struct{ from, to string }

func (p pair) reversed() pair { return pair{p.to, p.from} }

type link struct {
	pair
	state    iapmeshv1.LinkState
	success  series    // the latest
	workedAt time.Time // the latest success, or the latest report that crossed the link
	failedAt time.Time // the latest failed dial, even if it does not count as a failure
	failures []failure
	routes   []string // that users cannot use
}

// failure is a series of failed dials to a running node.
type failure struct {
	from *keyring.Node
	dial
}

// NewSurvey merges the nodes' reports.
func NewSurvey(in Input) *Survey {
	s := &Survey{view: in.View, now: in.Now, reporters: map[string]Reporter{}, answered: map[string]series{},
		links: map[pair]*link{}, routes: newRouteIndex(in.View)}

	nodes := slices.DeleteFunc(in.View.Keyring.NodesByRegion(),
		func(n *keyring.Node) bool { return n.State != keyring.NodeActive })
	for _, n := range nodes {
		s.reporters[n.ID] = in.Reporter(n)
	}

	dials := make([][]dial, len(nodes))
	for i, n := range nodes {
		reported := s.reporters[n.ID].Dials
		dials[i] = s.dialsOf(n, reported.GetDials())
		for _, d := range slices.Concat(dials[i], s.dialsOf(n, reported.GetFollowers())) {
			s.noteAnswer(d)
		}
	}
	for i, n := range nodes {
		for _, d := range dials[i] {
			s.add(n, d)
		}
	}
	if leader := in.View.Keyring.Nodes[in.Leader]; leader != nil {
		s.leaderIn = leader.Region
		s.addReportStreams(nodes, leader)
	}

	s.judge()
	return s
}

// dialsOf returns the entries of a live node's report that concern the active nodes of other regions.
func (s *Survey) dialsOf(n *keyring.Node, reported []*iapmeshv1.Dial) (out []dial) {
	r := s.reporters[n.ID]
	if !r.Live {
		return nil
	}

	local := func(t *timestamppb.Timestamp) time.Time {
		return earlier(t.AsTime().Add(-r.ClockAhead), s.now)
	}
	for _, d := range reported {
		to := s.view.Keyring.Nodes[d.NodeId]
		if to != nil && to.State == keyring.NodeActive && to.Region != n.Region {
			out = append(out, dial{to, series{first: local(d.FirstAt), last: local(d.LastAt),
				roundTrip: max(d.RoundTrip.AsDuration(), 0), err: d.Error}})
		}
	}
	return out
}

// noteAnswer records a dial that a silent node has answered since it stopped reporting. A node that has only
// just begun to answer after a pause is starting, and will report soon.
func (s *Survey) noteAnswer(d dial) {
	r := s.reporters[d.to.ID]
	since := r.Last
	if d.first.Sub(r.Last) > failingFor { // longer than a follower takes to switch to another control node
		since = d.first
	}
	if d.failed() || r.Live || d.last.Sub(r.Last) < failingFor || s.now.Sub(d.last) > answerLasts ||
		s.now.Sub(since) <= keyring.LiveWithin {
		return
	}
	if d.last.After(s.answered[d.to.ID].last) {
		s.answered[d.to.ID] = d.series
	}
}

// Answers reports whether a node that does not report to the leader still accepts connections from other
// regions, or follows a control node there.
func (s *Survey) Answers(nodeID string) bool {
	_, answers := s.answered[nodeID]
	return answers
}

// AwaitsAnswer reports whether a cut link explains a node's silence, and other regions have not had time to
// report whether the node answers them.
func (s *Survey) AwaitsAnswer(n *keyring.Node) bool {
	p := pair{n.Region, s.leaderIn}
	return (s.isCut(p) || s.isCut(p.reversed())) &&
		s.now.Sub(s.reporters[n.ID].Last) < keyring.SilentAfter+publishEvery+keyring.LiveWithin
}

func (s *Survey) isCut(p pair) bool { return s.links[p] != nil && s.links[p].state == cut }

// running returns the period in which a node is known to have run, or false if the node is lost.
func (s *Survey) running(n *keyring.Node) (from, until time.Time, _ bool) {
	if r := s.reporters[n.ID]; r.Live {
		return r.Since, r.Last, true
	}
	answer, answers := s.answered[n.ID]
	return answer.first, answer.last, answers
}

func (s *Survey) link(from, to *keyring.Node) *link {
	p := pair{from.Region, to.Region}
	if s.links[p] == nil {
		s.links[p] = &link{pair: p}
	}
	return s.links[p]
}

func (s *Survey) add(from *keyring.Node, d dial) {
	if d.failed() && !d.expired(s.now) && s.routes.needs(from, d.to) {
		l := s.link(from, d.to)
		l.failedAt = later(l.failedAt, d.last)
	}

	since, until, runs := s.running(d.to)
	switch {
	case !runs, d.expired(s.now):
	case !d.failed():
		if l := s.link(from, d.to); d.last.After(l.success.last) {
			l.success, l.workedAt = d.series, d.last
		}
	case earlier(d.last, until).Sub(later(d.first, since)) >= failingFor && s.routes.needs(from, d.to):
		d.first = later(d.first, since)
		l := s.link(from, d.to)
		l.failures = append(l.failures, failure{from, d})
	}
}

// addReportStreams adds what the reports themselves show about the links to the leader's region. A node that
// cannot reach the leader cannot report that fact.
func (s *Survey) addReportStreams(nodes []*keyring.Node, leader *keyring.Node) {
	lastReport := map[string]time.Time{} // by region
	for _, n := range nodes {
		// A node that dials out may report through an entrance in any region.
		if r := s.reporters[n.ID]; r.Live && !n.Addresses.DialOut {
			lastReport[n.Region] = later(lastReport[n.Region], r.Last)
		}
	}

	for region, at := range lastReport {
		if l := s.links[pair{region, leader.Region}]; l != nil {
			l.workedAt = later(l.workedAt, at)
		}
	}

	for _, n := range nodes {
		_, reports := lastReport[n.Region]
		if s.Answers(n.ID) && !reports && n.Region != leader.Region {
			l := s.link(n, leader)
			l.failures = append(l.failures, failure{n, dial{leader, series{first: s.reporters[n.ID].Last,
				last: s.now, err: "no reports arrive, although other regions reach " + n.Name}}})
		}
	}
}

// judge sets the state of each link, and the routes that suffer.
func (s *Survey) judge() {
	for _, l := range s.links {
		afterLastSuccess := func(f failure) bool { return !f.first.Before(l.workedAt.Add(-slack)) }
		if slices.ContainsFunc(l.failures, afterLastSuccess) {
			l.state = cut
			l.failures = slices.DeleteFunc(l.failures, func(f failure) bool { return !afterLastSuccess(f) })
			continue
		}

		leftOver := func(f failure) bool { return s.now.Sub(f.last) > retriedWithin }
		l.failures = slices.DeleteFunc(l.failures, leftOver)
		l.state = working
		if len(l.failures) > 0 {
			l.state = partial
		}
	}

	noData := s.regionsWithoutData()
	for p, l := range s.links {
		reverse := s.links[p.reversed()]
		switch {
		case l.broken():
			l.routes = s.routes.suffering(l, s.links)
		case l.success.last.IsZero() && (l.failedAt.IsZero() || slices.Contains(noData, l.to)):
			delete(s.links, p)
		case l.success.last.IsZero(): // in use, but it is unclear whether the link or a node has failed
			l.state = unknown
		case reverse != nil && reverse.state == cut && l.workedAt.Before(reverse.since()):
			l.state = unknown
		}
	}
}

func (l *link) broken() bool { return l.state == cut || l.state == partial }

// since returns when a broken link began to fail.
func (l *link) since() time.Time {
	return slices.MinFunc(l.failures, func(a, b failure) int { return a.first.Compare(b.first) }).first
}

// cause describes one of a broken link's failures.
func (l *link) cause() string {
	f := l.failures[0]
	to := f.to.Name
	if address := f.to.Addresses.Mesh; address != "" {
		to += " at " + address
	}
	return fmt.Sprintf("%s cannot connect to %s: %s", f.from.Name, to, f.err)
}

// sorted returns the links with the broken ones first.
func (s *Survey) sorted() []*link {
	rank := map[iapmeshv1.LinkState]int{cut: -3, partial: -2, unknown: -1}
	return slices.SortedFunc(maps.Values(s.links), func(a, b *link) int {
		return cmp.Or(cmp.Compare(rank[a.state], rank[b.state]), cmp.Compare(a.from, b.from),
			cmp.Compare(a.to, b.to))
	})
}

// Status returns the links for the mesh's status. If region is not empty, it returns only that region's
// links.
func (s *Survey) Status(region string) *iapmeshv1.Links {
	out, listedRoutes := &iapmeshv1.Links{NoData: s.regionsWithoutData()}, 0
	for _, l := range s.sorted() {
		switch {
		case region != "" && region != l.from && region != l.to:
		case len(out.Links) == maxLinks:
			out.Omitted++
		default:
			p := l.proto()
			p.Routes = l.routes[:min(len(l.routes), maxListedRoutes-listedRoutes)]
			listedRoutes += len(p.Routes)
			out.Links = append(out.Links, p)
		}
	}
	return out
}

func (l *link) proto() *iapmeshv1.Link {
	out := &iapmeshv1.Link{From: l.from, To: l.to, State: l.state, MeasuredAt: state.Stamp(l.success.last)}
	if l.state != cut && !l.success.last.IsZero() {
		out.RoundTrip = durationpb.New(l.success.roundTrip)
	}

	if l.success.last.IsZero() {
		out.MeasuredAt = state.Stamp(l.failedAt)
	}

	if l.broken() {
		latest := slices.MaxFunc(l.failures, func(a, b failure) int { return a.last.Compare(b.last) })
		out.MeasuredAt, out.Since, out.Cause = state.Stamp(latest.last), state.Stamp(l.since()), l.cause()
	}
	return out
}

func (s *Survey) regionsWithoutData() (regions []string) {
	for _, region := range s.view.Keyring.Regions() {
		active, reports := false, false
		for _, n := range s.view.Keyring.NodesIn(region) {
			r, isActive := s.reporters[n.ID]
			active, reports = active || isActive, reports || r.Live && r.Dials != nil
		}
		if active && !reports {
			regions = append(regions, region)
		}
	}
	return regions
}

// FailsToReach reports whether a node's dials include a failure to connect to a region, in which case the
// links cover its failures there.
func FailsToReach(k *keyring.Snapshot, from *keyring.Node, dials *iapmeshv1.Dials, region string) bool {
	return !from.Addresses.DialOut && slices.ContainsFunc(dials.GetDials(), func(d *iapmeshv1.Dial) bool {
		to := k.Nodes[d.NodeId]
		return d.Error != "" && to != nil && to.Region == region
	})
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
