package collect

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Opened records when a user or a service was last allowed to access a route.
type Opened struct {
	Subject, Route string
	At             time.Time // truncated to seconds
}

const (
	maxOpened    = 1_000_000 // keeps a compromised node from exhausting memory
	maxUnindexed = 512 << 20 // maximum bytes of unindexed data that LastOpened will scan
)

var errNoIndex = fault.New(fault.Conflict, "the audit log has no index yet")

// LastOpened returns when requests were last allowed, by subject and route. An empty subject or route matches
// all. It returns Conflict while the store has no index, and Exhausted if there are too many results.
//
// since is the time from which the log is complete: the time of the oldest stored record or, if later, of the
// newest record known to be deleted or missing. It is zero if there is no such record.
func (a *Aggregator) LastOpened(
	ctx context.Context, subject, route string,
) (all []Opened, since time.Time, err error) {
	terms := beginning(termOpened)
	if subject != "" {
		terms = beginning(termOpened, subject)
	}

	var last map[[2]string]uint64
	s, err := a.search(ctx, Filter{}, true, func(s *search) error {
		if _, others := s.byIndex(); !a.converts.Load() || bytesOf(others) > maxUnindexed {
			return errNoIndex
		}
		last = map[[2]string]uint64{}
		return s.tally([]index.Range{terms.Range}, func(term []byte, second uint64) {
			if v := valuesOf(term[1:]); (route == "" || string(v[1]) == route) && len(last) <= maxOpened {
				k := [2]string{string(v[0]), string(v[1])}
				last[k] = max(last[k], second)
			}
		})
	})
	if err != nil {
		return nil, since, err
	}
	defer s.close()

	if len(last) > maxOpened {
		return nil, since, fault.New(fault.Exhausted, "more than %d user and route combinations: filter by one "+
			"user or one route", maxOpened)
	}

	for k, second := range last {
		all = append(all, Opened{k[0], k[1], time.Unix(int64(second), 0).UTC()})
	}
	slices.SortFunc(all, func(x, y Opened) int {
		return cmp.Or(cmp.Compare(x.Subject, y.Subject), cmp.Compare(x.Route, y.Route))
	})

	err = s.ordered(false, 1, func(e Entry) bool {
		since = e.Record.Time
		return false
	})
	for _, p := range slices.Concat(s.nodes...) {
		if err == nil && isMarkerPath(p.path) {
			var note []byte
			if note, err = s.lastCheckpoint(p); storedAt(note).After(since) {
				since = storedAt(note)
			}
		}
	}
	if err != nil {
		return nil, since, err
	}

	missing, err := a.missingUntil(ctx)
	if missing.After(since) {
		since = missing
	}
	return all, since, err
}

// missingUntil returns the time at which the log resumes after its most recent gap, or zero if there is none.
// A gap consists of records that a node dropped, or that are missing before the end of a stored run.
func (a *Aggregator) missingUntil(ctx context.Context) (until time.Time, err error) {
	for e, err := range a.Records(ctx, Filter{Kind: audit.KindGap, Newest: true, Limit: 1}) {
		if err != nil {
			return until, err
		}
		until = e.Record.Time
	}

	runs, err := a.storedRuns("")
	if err != nil {
		return until, err
	}
	for _, lanes := range runs {
		stretches, err := stretchesIn(lanes)
		if err != nil {
			return until, err
		}

		h := holdingOf(stretches)
		known := h.accounted()
		for _, st := range stretches {
			if st.first == 0 || st.first >= st.next || len(known) == 0 || st.first != known[len(known)-1].first {
				continue
			}
			at, err := st.firstWritten(a.recordReader(st.lane.node))
			if err != nil {
				return until, err
			}
			if at.After(until) {
				until = at
			}
		}
	}
	return until, nil
}

// firstWritten returns the time of the first readable record, or zero if there is none.
func (st laneStretch) firstWritten(reader recordReader) (time.Time, error) {
	c := &cursor{run: st.lane.run, segments: []segment{st.segment}}
	defer c.close()
	var r audit.Record
	for {
		f, err := c.next()
		if errors.Is(err, io.EOF) {
			return time.Time{}, nil
		}
		found := false
		if err == nil && f.Kind == audit.RecordFrame {
			found, _, err = reader.read(c, f, &r)
		}
		if found || err != nil {
			return r.Time, err
		}
	}
}

func bytesOf(pieces []*piece) (sum int64) {
	for _, p := range pieces {
		sum += p.end
	}
	return sum
}

// refusalBytes is a soft limit on the total size of the refusal counts. Beyond it, new counts omit the
// caller.
const refusalBytes = 1 << 20

// refusals counts the denied requests in the filter's time range.
func (a *Aggregator) refusals(
	ctx context.Context, f Filter, copies bool,
) (all []*iapmeshv1.RefusalCount, err error) {
	if !a.converts.Load() {
		return nil, errNoIndex
	}

	type kind struct {
		minute             int64
		route, region, who string
	}
	terms := beginning(termRefusal).Range
	terms.From, f.Newest = string(appendMinute([]byte{termRefusal}, f.From)), true

	s, err := a.search(ctx, f, copies, func(s *search) error {
		counts, size := map[kind]*iapmeshv1.RefusalCount{}, 0
		all = nil
		return s.tally([]index.Range{terms}, func(term []byte, n uint64) {
			const head = 1 + 8
			if len(term) < head {
				return
			}

			v := valuesOf(term[head:])
			k := kind{int64(binary.BigEndian.Uint64(term[1:])), string(v[0]), string(v[1]), string(v[2])}
			if counts[k] == nil && size > refusalBytes {
				k.who = ""
			}
			if counts[k] == nil && size > 2*refusalBytes {
				k.route, k.region = "", ""
			}
			if counts[k] == nil && size > 3*refusalBytes {
				k.minute = 0
			}

			if counts[k] == nil {
				counts[k] = &iapmeshv1.RefusalCount{Minute: k.minute, Route: k.route, Region: k.region, Who: k.who}
				all, size = append(all, counts[k]), size+len(k.route)+len(k.region)+len(k.who)+24
			}
			counts[k].Records += n
		})
	})

	if err != nil {
		return nil, err
	}
	s.close()
	return all, nil
}
