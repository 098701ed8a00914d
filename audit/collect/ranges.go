package collect

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit/verify"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These lanes contain only a marker for deleted records, so that the rest of the run can be verified.
const (
	// expiredLane marks records that were not copied, because retention would delete them immediately.
	expiredLane = copyPrefix + "expired"
	deletedLane = copyPrefix + "deleted" // records deleted by a peer; another peer may still have them
)

// recordRange is the half-open range [first, next) of a run's records.
type recordRange struct{ first, next uint64 }

// ranges is a sorted list of record ranges that neither overlap nor touch.
type ranges []recordRange

// union merges lists of ranges, which need not be sorted.
func union(lists ...[]recordRange) (out ranges) {
	all := slices.Concat(lists...)
	slices.SortFunc(all, func(a, b recordRange) int { return cmp.Compare(a.first, b.first) })
	for _, r := range all {
		switch n := len(out); {
		case r.first >= r.next:
		case n > 0 && r.first <= out[n-1].next:
			out[n-1].next = max(out[n-1].next, r.next)
		default:
			out = append(out, r)
		}
	}
	return out
}

// without returns the records that are in rs but not in others.
func (rs ranges) without(others ranges) (out ranges) {
	for _, r := range rs {
		for len(others) > 0 && others[0].first < r.next {
			o := others[0]
			if r.first < o.first {
				out = append(out, recordRange{r.first, o.first})
			}
			r.first = max(r.first, o.next)
			if o.next > r.next {
				break // o may also overlap the next range
			}
			others = others[1:]
		}
		if r.first < r.next {
			out = append(out, r)
		}
	}
	return out
}

// within returns the intersection of r with the first range that overlaps it, or false if no range does.
func (rs ranges) within(r recordRange) (recordRange, bool) {
	i, _ := slices.BinarySearchFunc(rs, r.first, func(o recordRange, first uint64) int {
		if o.next <= first {
			return -1
		}
		return 1
	})
	if i == len(rs) {
		return recordRange{}, false
	}
	r = recordRange{max(r.first, rs[i].first), min(r.next, rs[i].next)}
	return r, r.first < r.next
}

func (rs ranges) overlap(first, next uint64) bool {
	_, ok := rs.within(recordRange{first, next})
	return ok
}

func (rs ranges) message() (out []*iapmeshv1.RecordRange) {
	for _, r := range rs {
		out = append(out, &iapmeshv1.RecordRange{First: r.first, Next: r.next})
	}
	return out
}

func rangesOf(message []*iapmeshv1.RecordRange) ranges {
	all := make([]recordRange, len(message))
	for i, r := range message {
		all[i] = recordRange{r.GetFirst(), r.GetNext()}
	}
	return union(all)
}

// holding describes what an aggregator stores of a run, across all lanes.
type holding struct {
	records ranges
	deleted uint64 // a marker replaces the records before this seq
	// expired is like deleted, but only counts this aggregator's own retention. These records are never fetched
	// again.
	expired uint64
}

// lacks returns the ranges to fetch from a peer whose holding is offer. They include missing records, and
// records that the peer has deleted if no local marker covers them.
func (h holding) lacks(offer holding) ranges {
	return union(offer.records, ranges{{h.deleted, offer.deleted}}).without(h.needless())
}

func (h holding) needless() ranges { return union(h.records, ranges{{0, h.expired}}) }

// accounted returns the records that are stored or that retention has deleted.
func (h holding) accounted() ranges { return union(h.records, ranges{{0, h.deleted}}) }

// laneStretch is a stretch together with its lane.
type laneStretch struct {
	stretch
	lane *runLog
}

// stretchesOf returns the stretches of all lanes of a run, sorted by first record.
func (a *Aggregator) stretchesOf(run runKey) ([]laneStretch, error) {
	lanes, err := a.lanesOf(run)
	if err != nil {
		return nil, err
	}
	return stretchesIn(lanes)
}

func stretchesIn(lanes []*runLog) ([]laneStretch, error) {
	var all []laneStretch
	for _, l := range lanes {
		stretches, err := l.stretches()
		if err != nil {
			return nil, err
		}
		for _, s := range stretches {
			all = append(all, laneStretch{s, l})
		}
	}
	slices.SortStableFunc(all, func(x, y laneStretch) int { return cmp.Compare(x.first, y.first) })
	return all, nil
}

// lanesOf returns the existing lanes of a run, without creating any.
func (a *Aggregator) lanesOf(run runKey) (lanes []*runLog, err error) {
	keys, err := a.laneKeys(run.node)
	if err != nil {
		return nil, err
	}
	for _, k := range keys {
		if k.run != run.run {
			continue
		}
		l, err := a.lane(k)
		if err != nil {
			return nil, err
		}
		lanes = append(lanes, l)
	}
	return lanes, nil
}

func (a *Aggregator) holding(run runKey) (holding, error) { return a.holdingWithout(run, "") }

// holdingWithout returns the holding of a run, ignoring the segment at path.
func (a *Aggregator) holdingWithout(run runKey, path string) (holding, error) {
	stretches, err := a.stretchesOf(run)
	return holdingOf(slices.DeleteFunc(stretches, func(st laneStretch) bool { return st.path == path })), err
}

// intact returns the stretch's records, excluding those known to be damaged.
func (st laneStretch) intact() ranges {
	return ranges{{st.first, st.next}}.without(st.lane.archive.damage.of(st.path).Bad)
}

func holdingOf(stretches []laneStretch) (h holding) {
	var all []recordRange
	for _, s := range stretches {
		all = append(all, s.intact()...)
		if !isMarkerPath(s.path) || s.lane.archive.damage.of(s.path).State != "" {
			continue
		}
		h.deleted = s.first
		if s.lane.lane != deletedLane {
			h.expired = s.first
		}
	}
	h.records = union(all)
	return h
}

// changeLog tracks the order in which runs last received records, so that a peer need not compare every run
// each time. Positions start at a random value, so that a position from before a restart is not recognized.
type changeLog struct {
	mu   sync.Mutex
	runs map[runKey]uint64 // position of each run's last change; nil until first requested
	last uint64
	// fetched is the last position up to which a peer is known to have fetched everything.
	fetched uint64
	askedAt time.Time
}

// awaitsCopy reports whether a peer is copying from this aggregator and no peer has the latest change yet.
func (c *changeLog) awaitsCopy() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.fetched != c.last && time.Since(c.askedAt) < verify.EndsWithin
}

// note records a change to a run. The change must already be durable.
func (c *changeLog) note(k runKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.add(k)
}

func (c *changeLog) add(k runKey) {
	if c.runs != nil {
		c.last++
		c.runs[runKey{k.node, k.run, firstHand}] = c.last
	}
}

// change holds a run and the position of its last change.
type change struct {
	run      runKey
	position uint64
}

// changesAfter returns the runs that have changed after a position, oldest change first.
func (a *Aggregator) changesAfter(position uint64) (changes []change, err error) {
	if err := a.bucket.waitLoaded(); err != nil { // wait before locking, so that ingestion is not blocked
		return nil, err
	}

	c := &a.changes
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.runs == nil {
		keys, err := a.laneKeys("")
		if err != nil {
			return nil, err
		}
		c.runs, c.last = map[runKey]uint64{}, 1+rand.Uint64N(1<<62) //nolint:gosec // no secret
		for _, k := range keys {
			c.add(k)
		}
	}

	c.askedAt = time.Now()
	if position == c.last {
		c.fetched = position
		return nil, nil
	}
	if position > c.last {
		position = 0
	}

	for k, at := range c.runs {
		if at > position {
			changes = append(changes, change{k, at})
		}
	}
	slices.SortFunc(changes, func(x, y change) int { return cmp.Compare(x.position, y.position) })
	return changes, nil
}
