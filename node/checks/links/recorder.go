// Package links determines which regions can reach each other. It causes no traffic between regions: each
// node's Recorder keeps the outcomes of the dials that the node makes anyway, and the leader's Survey merges
// their reports into one link for each ordered pair of regions.
//
// A failed dial counts against a link only while the destination node is known to be running. Otherwise the
// node is lost, which has its own warning.
package links

import (
	"cmp"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits on a node's report.
const (
	maxFailures  = 16
	maxRegions   = 32 // with one successful dial each
	maxSilent    = 16 // successful dials to further nodes, first those that do not report to the leader
	maxDials     = maxFailures + maxRegions + maxSilent
	maxFollowers = 16
	maxErrorSize = 200 // bytes
)

const (
	// failureLasts is how long a failed dial counts. A node retries any peer that it still needs sooner.
	failureLasts = time.Minute
	// pingGap is the longest pause between the pings of a follower that keeps running.
	pingGap = 5 * time.Second

	// Any change makes a node send its whole report instead of a brief one, so routine dials are published only
	// at these intervals.
	publishEvery        = 20 * time.Second
	publishFailingEvery = 2 * time.Second
)

// series is a run of dials to one node that have all succeeded or all failed.
type series struct {
	first, last time.Time
	roundTrip   time.Duration
	err         string // empty for successes
}

func (s series) failed() bool { return s.err != "" }

// Recorder keeps the outcomes of a node's dials. It is safe for concurrent use.
type Recorder struct {
	now func() time.Time

	mu          sync.Mutex
	byNode      map[string]series
	followers   map[string]series // the pings received from each node
	published   *iapmeshv1.Dials
	publishedAt time.Time
	news        bool // a failure, a recovery, or a new destination or follower is waiting to be published
}

// NewRecorder returns an empty Recorder.
func NewRecorder(now func() time.Time) *Recorder {
	return &Recorder{now: now, byNode: map[string]series{}, followers: map[string]series{}}
}

// Observe records the outcome of a dial to the node with the given ID.
func (r *Recorder) Observe(node string, roundTrip time.Duration, err error) {
	now := r.now()
	next := series{first: now, last: now, roundTrip: roundTrip}
	if err != nil {
		next.err = phrase.Clip(describe(err), maxErrorSize)
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	old, known := r.byNode[node]
	if known && old.failed() == next.failed() && !old.expired(now) {
		next.first = old.first
	}
	r.byNode[node] = next
	r.news = r.news || !known || old.failed() || next.failed()
}

// Heard records a ping from a node that follows this control node.
func (r *Recorder) Heard(node string) {
	now := r.now()
	r.mu.Lock()
	defer r.mu.Unlock()

	s := r.followers[node]
	if now.Sub(s.last).Abs() > pingGap {
		s.first = now
	}
	s.last = now
	r.followers[node] = s

	// A new follower may have lost its link to the leader, which must hear of it before declaring it down.
	r.news = r.news || now.Sub(s.first) < keyring.LiveWithin
}

// reportFollowers returns the followers in other regions that are most likely to be cut off from the leader:
// those that are marked as silent, and then those that have just switched to this node.
func (r *Recorder) reportFollowers(k *keyring.Snapshot, region string) (out []*iapmeshv1.Dial) {
	now := r.now()
	// A cut-off follower keeps switching between control nodes, some of which cannot report. Its pings therefore
	// count for as long as a dial does.
	maps.DeleteFunc(r.followers, func(_ string, s series) bool { return now.Sub(s.last).Abs() > answerLasts })

	var silent, others []dial
	for id, s := range r.followers {
		switch n := k.Nodes[id]; {
		case n == nil || n.Region == region || n.Addresses.DialOut:
		case n.Silent:
			silent = append(silent, dial{n, s})
		default:
			others = append(others, dial{n, s})
		}
	}

	slices.SortFunc(silent, func(a, b dial) int { return cmp.Compare(a.to.ID, b.to.ID) })
	slices.SortFunc(others, func(a, b dial) int { return b.first.Compare(a.first) })
	all := slices.Concat(silent, others)
	for _, d := range all[:min(len(all), maxFollowers)] {
		out = append(out, d.proto())
	}
	return out
}

// describe returns a short text for a failed dial. All timeouts get the same text, so that a warning does not
// change from one dial to the next.
func describe(err error) string {
	if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
		return "timed out"
	}
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Err.Error()
	}
	return err.Error()
}

func (s series) expired(now time.Time) bool {
	return s.failed() && now.Sub(s.last).Abs() > failureLasts
}

// Report returns the dials from a node in the given region to other regions. The caller must not modify the
// result.
func (r *Recorder) Report(k *keyring.Snapshot, region string) *iapmeshv1.Dials {
	r.mu.Lock()
	defer r.mu.Unlock()

	now := r.now()
	age := now.Sub(r.publishedAt).Abs()
	if r.published != nil && age < publishEvery && (!r.news || age < publishFailingEvery) {
		return r.published
	}

	var all []dial
	maps.DeleteFunc(r.byNode, func(id string, s series) bool {
		n := k.Nodes[id]
		return n == nil || n.State.Final() || s.expired(now)
	})
	for id, s := range r.byNode {
		if n := k.Nodes[id]; n.Region != region {
			all = append(all, dial{n, s})
		}
	}

	r.published, r.publishedAt, r.news = &iapmeshv1.Dials{}, now, false
	r.published.Followers = r.reportFollowers(k, region)
	for _, d := range selectDials(all) {
		r.published.Dials = append(r.published.Dials, d.proto())
	}
	return r.published
}

// dial is a series of dials, and their destination.
type dial struct {
	to *keyring.Node
	series
}

func (d dial) proto() *iapmeshv1.Dial {
	out := &iapmeshv1.Dial{NodeId: d.to.ID, FirstAt: timestamppb.New(d.first), LastAt: timestamppb.New(d.last),
		Error: d.err}
	if !d.failed() {
		out.RoundTrip = durationpb.New(d.roundTrip.Round(time.Microsecond))
	}
	return out
}

// selectDials chooses the dials that tell the leader the most, within the limits of a report.
func selectDials(all []dial) (chosen []dial) {
	slices.SortFunc(all, func(a, b dial) int {
		return cmp.Or(b.last.Compare(a.last), cmp.Compare(a.to.ID, b.to.ID))
	})

	var failures, spare []dial
	lastSuccess, silent := map[string]time.Time{}, 0
	for _, d := range all {
		_, haveRegion := lastSuccess[d.to.Region]
		switch {
		case d.failed():
			failures = append(failures, d)
		case !haveRegion:
			lastSuccess[d.to.Region] = d.last
			if len(lastSuccess) <= maxRegions {
				chosen = append(chosen, d)
			}
		case d.to.Silent && silent < maxSilent:
			silent++
			chosen = append(chosen, d)
		case lastSuccess[d.to.Region].Sub(d.last) < publishEvery:
			spare = append(spare, d)
		}
	}

	// A node is marked as silent long after its last report. Until then, any recent dial may be the only proof
	// that it is running.
	chosen = append(chosen, spare[:min(len(spare), maxSilent-silent)]...)
	return append(chosen, selectFailures(failures, lastSuccess)...)
}

// selectFailures spreads the limit on failures over the regions. Within a region, it prefers the failure that
// would prove a cut link: the oldest one that began after the last success, to a node that is not lost.
func selectFailures(failures []dial, lastSuccess map[string]time.Time) []dial {
	weakness := func(d dial) (n int) {
		if d.to.Silent {
			n += 2
		}
		if d.first.Before(lastSuccess[d.to.Region]) {
			n++
		}
		return n
	}
	slices.SortStableFunc(failures, func(a, b dial) int {
		return cmp.Or(cmp.Compare(weakness(a), weakness(b)), a.first.Compare(b.first))
	})

	rank, taken := map[*keyring.Node]int{}, map[string]int{}
	for _, d := range failures {
		rank[d.to] = taken[d.to.Region]
		taken[d.to.Region]++
	}
	slices.SortStableFunc(failures, func(a, b dial) int { return cmp.Compare(rank[a.to], rank[b.to]) })
	return failures[:min(len(failures), maxFailures)]
}

// Limit truncates the dials in a report, so that a node cannot exhaust the leader's memory. d may be nil.
func Limit(d *iapmeshv1.Dials) *iapmeshv1.Dials {
	if d == nil {
		return nil
	}

	return &iapmeshv1.Dials{Dials: limitDials(d.Dials, maxDials),
		Followers: limitDials(d.Followers, maxFollowers)}
}

func limitDials(all []*iapmeshv1.Dial, limit int) (out []*iapmeshv1.Dial) {
	for _, one := range all[:min(len(all), limit)] {
		if len(one.NodeId) <= names.Max {
			out = append(out, &iapmeshv1.Dial{NodeId: one.NodeId, FirstAt: one.FirstAt,
				LastAt: one.LastAt, RoundTrip: one.RoundTrip, Error: phrase.Clip(one.Error, maxErrorSize)})
		}
	}
	return out
}
