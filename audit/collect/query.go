package collect

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Entry is a stored record, as presented to readers.
type Entry struct {
	ID     audit.ID
	Record audit.Record
	// Matches is the total number of matching records, including those beyond the limit. It is set only with
	// Filter.Newest.
	Matches uint64
	Copies  uint64 // how many of Matches were copied from other aggregators
}

// Records yields the selected records, oldest first to the extent that the nodes' clocks agree. With
// f.Follow, it continues with the records that nodes send to this aggregator, and ends with ctx's error. If a
// pack is corrupt or missing, it yields the other records and then an Unavailable error.
func (a *Aggregator) Records(ctx context.Context, f Filter) iter.Seq2[Entry, error] {
	return a.records(ctx, f, nil)
}

// records implements Records. If covered is not nil, it also reports the gaps in the search's coverage.
func (a *Aggregator) records(ctx context.Context, f Filter, covered *coverage) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		given, wanted, more := 0, true, true
		var first, last Entry
		give := func(e Entry) bool {
			if given == 0 {
				first = e
			}
			last = e
			given, wanted = given+1, yield(e, nil)
			more = wanted && (f.Newest || given != f.Limit)
			return more
		}

		s, err := a.yieldStored(ctx, f, covered, give)
		switch {
		case err != nil || !wanted || given == 0 || given != f.Limit:
		case !f.Newest:
			err = a.narrowCoverage(ctx, f, covered, f.From, last.Record.Time.Add(time.Nanosecond))
		case first.Matches > uint64(given):
			err = a.narrowCoverage(ctx, f, covered, first.Record.Time, f.To)
		}

		if err == nil && wanted {
			err = covered.report()
		}
		if err == nil && more && f.Follow {
			s.covered = covered
			err = a.follow(ctx, s.selector, s.tails, give)
		}
		if err != nil && wanted {
			yield(Entry{}, err)
		}
	}
}

// yieldStored passes the matching stored records to give until give returns false. It returns the closed
// search, whose tails mark where the stored records ended.
func (a *Aggregator) yieldStored(
	ctx context.Context, f Filter, covered *coverage, give func(Entry) bool,
) (*search, error) {
	newest := f.Newest && f.Limit > 0
	var matches, copies uint64
	s, err := a.search(ctx, f, true, func(s *search) (err error) {
		if err := s.resolveAccounts(covered); err != nil {
			return err
		}
		if err := covered.inspect(s); err != nil {
			return err
		}
		matches, copies, err = s.survey(newest)
		return err
	})
	if err != nil {
		return nil, err
	}
	defer s.close()

	if !newest {
		err := s.ordered(false, 0, give)
		return s, cmp.Or(err, s.unread)
	}

	var found []Entry
	if err := s.ordered(true, f.Limit, func(e Entry) bool {
		found = append(found, e)
		return true
	}); err != nil {
		return nil, err
	}

	for _, e := range slices.Backward(found) {
		e.Matches, e.Copies = matches, copies
		if !give(e) {
			break
		}
	}
	return s, s.unread
}

// follow passes the selected records after tails to give as they arrive, until give returns false.
func (a *Aggregator) follow(
	ctx context.Context, selected selector, tails map[runKey]position, give func(Entry) bool,
) error {
	f, followed := &selected.filter, map[runKey]*laneReader{}
	var seen uint64 // position in the change log, to skip the many runs that ended long ago
	for {
		a.mu.Lock()
		changed := a.changed
		a.mu.Unlock()

		changes, err := a.changesAfter(seen)
		if err != nil {
			return err
		}
		slices.SortFunc(changes, func(x, y change) int { return x.run.compare(y.run) })

		for _, c := range changes {
			a.mu.Lock()
			known := a.known[c.run] // false if the run has only copy lanes
			a.mu.Unlock()
			seen = max(seen, c.position)
			if !known || f.Node != "" && f.Node != c.run.node {
				continue
			}
			l, err := a.lane(c.run)
			if err != nil {
				return err
			}

			r := followed[l.runKey]
			if r == nil {
				r = &laneReader{a.recordReader(l.node), cursor{run: l.run, at: tails[l.runKey], strict: true}}
				followed[l.runKey] = r
			}
			r.writer = a.recordReader(l.node).writer
			r.cursor.segments, _ = l.extent()
			if more, err := r.giveAll(ctx, &selected, give); err != nil || !more {
				return err
			}
		}

		if err := wait.For(ctx, changed); err != nil {
			return err
		}
	}
}

// laneReader reads the records of a lane as they arrive.
type laneReader struct {
	recordReader
	cursor cursor
}

func (r *laneReader) giveAll(ctx context.Context, s *selector, give func(Entry) bool) (more bool, err error) {
	defer r.cursor.close() // the cursor keeps its position
	for {
		e, err := r.next(ctx, s)
		if err != nil || e == nil {
			return true, err
		}
		if !give(*e) {
			return false, nil
		}
	}
}

// next returns the next selected record, or nil if there is none yet.
func (r *laneReader) next(ctx context.Context, s *selector) (*Entry, error) {
	e := &Entry{}
	for n := 1; ; n++ {
		if n%4096 == 0 && ctx.Err() != nil {
			return nil, ctx.Err()
		}
		f, err := r.cursor.next()
		if errors.Is(err, io.EOF) {
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		if f.Kind == audit.CheckpointFrame {
			r.clock.pass(f)
		}
		if f.Kind != audit.RecordFrame || !s.maySelect(f.Body) {
			continue
		}

		ok, _, err := r.read(&r.cursor, f, &e.Record)
		if ok {
			err = s.covered.observe(&e.Record)
		}
		if err != nil {
			return nil, err
		}
		if ok && s.selects(&e.Record) {
			e.ID = audit.ID{Node: r.node, Run: f.Run.String(), Seq: f.Seq}
			return e, nil
		}
	}
}

// Query implements AuditService by streaming the results of Records.
func (a *Aggregator) Query(req *iapmeshv1.QueryRequest, stream iapmeshv1.AuditService_QueryServer) error {
	f, err := filterOf(req)
	if err != nil {
		return fault.ToStatus(err)
	}

	var covered *coverage
	if req.GetReportCoverage() {
		covered = newCoverage(f, func(c *iapmeshv1.SearchCoverage) error {
			return stream.Send(&iapmeshv1.QueryResponse{Coverage: c, FilterVersion: auditfacts.FilterVersion})
		})
	}

	for e, err := range a.records(stream.Context(), f, covered) {
		if err == nil {
			err = stream.Send(&iapmeshv1.QueryResponse{Id: e.ID.String(), Record: e.Record.AppendJSON(nil),
				Matches: e.Matches, CopiedMatches: e.Copies, FilterVersion: auditfacts.FilterVersion})
		}
		if err != nil {
			return fault.ToStatus(err)
		}
	}
	return nil
}
