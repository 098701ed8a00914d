package collect

import (
	"context"
	"errors"
	"io"
	"iter"
	"os"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Entry is a stored record, as it is to be read.
type Entry struct {
	ID     audit.ID
	Record audit.Record
	// With Filter.Newest: how many stored records are selected, also those beyond the limit.
	Matches uint64
}

// Records yields the selected records, oldest first as far as the clocks of the nodes agree. With Follow it
// ends with ctx's error.
func (a *Aggregator) Records(ctx context.Context, f Filter) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		q := a.query(f)
		defer q.close()
		for first := true; ; first = false {
			a.mu.Lock()
			changed := a.changed
			a.mu.Unlock()
			if err := q.refresh(); err != nil {
				yield(Entry{}, err)
				return
			}
			if !q.pass(ctx, first && f.Newest && f.Limit > 0, yield) || !f.Follow {
				return
			}
			select {
			case <-changed:
			case <-ctx.Done():
				yield(Entry{}, ctx.Err())
				return
			}
		}
	}
}

// query is one reading through the audit logs of all nodes.
type query struct {
	a         *Aggregator
	filter    Filter
	needles   []needle
	text      []Filter // one of them must select a record; none: Filter.Text is empty
	auditLogs map[string]*auditLog
	given     int
}

func (a *Aggregator) query(f Filter) *query {
	return &query{a: a, filter: f, needles: f.needles(), text: f.readings(), auditLogs: map[string]*auditLog{}}
}

// auditLog reads the runs of a node, one after the other.
type auditLog struct {
	node    string
	cursors []*cursor
	at      int
	head    *Entry // read and not yet yielded
	writer  *audit.Writer
	clock   clock
	note    []byte // the newest stored checkpoint that was read
	latest  []byte // one that is newer and not stored, since nothing has happened; nil: none
}

// refresh looks for new nodes, runs and records.
func (q *query) refresh() error {
	names := []string{q.filter.Node}
	if q.filter.Node == "" {
		var err error
		if names, err = nodes(q.a.cfg.Dir); err != nil {
			return err
		}
	} else if err := audit.CheckName(q.filter.Node); err != nil {
		return err
	}
	for _, node := range names {
		runs, err := runsOf(q.a.cfg.Dir, node)
		if err != nil {
			return err
		}
		t := q.auditLogs[node]
		if t == nil {
			t = &auditLog{node: node, clock: clock{aggregator: q.a.cfg.Node, key: q.a.cfg.Signer.Public()}}
			q.auditLogs[node] = t
		}
		if q.a.cfg.Writer != nil {
			t.writer = q.a.cfg.Writer(node)
		}
		for i, run := range runs {
			if i < t.at {
				continue
			}
			l, err := q.a.log(node, run)
			if err != nil {
				return err
			}
			var segments []segment
			segments, t.latest = l.snapshot()
			if i >= len(t.cursors) {
				t.cursors = append(t.cursors, &cursor{run: run, at: q.tooOld(segments, i == len(runs)-1)})
			}
			t.cursors[i].segments = segments
		}
	}
	return nil
}

// clockMargin is by how much the clocks of a node and an aggregator may differ before a search for the newest
// records overlooks some.
const clockMargin = 10 * time.Minute

// tooOld returns the last of the segments that were written before Filter.From, so that a search for the last
// hour does not read a year. A node's newest segment is always read: it has the newest checkpoint.
func (q *query) tooOld(segments []segment, newest bool) (last segment) {
	if q.filter.From.IsZero() {
		return last
	}
	margin := maxAhead // as far as a record can be dated after it was stored: so none is overlooked
	if q.filter.Newest {
		margin = clockMargin
	}
	back := max(q.a.cfg.Now().Sub(q.filter.From), 0)
	for i, s := range segments {
		info, err := os.Stat(s.path)
		if err != nil || newest && i == len(segments)-1 || time.Since(info.ModTime())-margin <= back {
			break
		}
		last = s
	}
	return last
}

// snapshot is what is durable, and the newest checkpoint over it if that is not stored.
func (l *runLog) snapshot() (segments []segment, latest []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.segments), l.latest
}

func (q *query) close() {
	for _, t := range q.auditLogs {
		for _, c := range t.cursors {
			c.close()
		}
	}
}

// pass yields what there is now, the nodes' audit logs merged by time; false if the caller wants no more.
func (q *query) pass(ctx context.Context, newest bool, yield func(Entry, error) bool) bool {
	var ring []Entry
	var matches uint64
	for n := 0; ; n++ {
		if n%1024 == 0 && ctx.Err() != nil {
			yield(Entry{}, ctx.Err())
			return false
		}
		e, err := q.oldest(ctx)
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			yield(Entry{}, err)
			return false
		}
		if newest {
			matches++
			if ring = append(ring, e); len(ring) >= 2*q.filter.Limit {
				ring = append(ring[:0], ring[len(ring)-q.filter.Limit:]...)
			}
			continue
		}
		q.given++
		if !yield(e, nil) || (q.given == q.filter.Limit && !q.filter.Newest) {
			return false
		}
	}
	for _, e := range ring[max(0, len(ring)-max(q.filter.Limit, 0)):] {
		if e.Matches = matches; !yield(e, nil) {
			return false
		}
	}
	return true
}

// oldest takes the oldest of the nodes' next records.
func (q *query) oldest(ctx context.Context) (Entry, error) {
	var best *auditLog
	for _, t := range q.auditLogs {
		if t.head == nil {
			if err := q.advance(ctx, t); err != nil {
				return Entry{}, err
			}
		}
		if t.head != nil && (best == nil || t.head.Record.Time.Before(best.head.Record.Time)) {
			best = t
		}
	}
	if best == nil {
		return Entry{}, io.EOF
	}
	e := *best.head
	best.head = nil
	return e, nil
}

// advance reads on to the next record that is selected; head stays nil at the end.
func (q *query) advance(ctx context.Context, t *auditLog) error {
	for n := 0; t.at < len(t.cursors); n++ {
		if n%4096 == 4095 && ctx.Err() != nil {
			return ctx.Err()
		}
		c := t.cursors[t.at]
		f, err := c.next()
		if errors.Is(err, io.EOF) {
			if t.at+1 == len(t.cursors) {
				return nil
			}
			t.at++
			continue
		}
		if err != nil {
			return err
		}
		if f.Kind == audit.CheckpointFrame {
			t.clock.pass(f)
			t.note = append(t.note[:0], f.Body...)
		}
		if f.Kind != audit.RecordFrame || q.filter.tooOld(f.Body) || !containsAll(f.Body, q.needles) ||
			!q.filter.mayNameKey(f.Body) {
			continue
		}
		id := audit.ID{Node: t.node, Run: f.Run.String(), Seq: f.Seq}
		r, err := audit.Decode(f.Body)
		if err != nil {
			continue // verification finds it
		}
		if t.writer != nil {
			r = t.writer.Read(r)
		}
		r.Node = t.node
		if r, err = t.clock.correct(c, id.Seq, r); err != nil {
			return err
		}
		if q.filter.matches(&r) && anyMatches(q.text, &r) {
			t.head = &Entry{ID: id, Record: r}
			return nil
		}
	}
	return nil
}

// Query serves Records.
func (a *Aggregator) Query(req *iapmeshv1.QueryRequest, stream iapmeshv1.AuditService_QueryServer) error {
	f, err := filterOf(req)
	if err != nil {
		return fault.ToStatus(err)
	}
	for e, err := range a.Records(stream.Context(), f) {
		if err == nil {
			err = stream.Send(&iapmeshv1.QueryResponse{Id: e.ID.String(), Record: e.Record.AppendJSON(nil),
				Matches: e.Matches})
		}
		if err != nil {
			return fault.ToStatus(err)
		}
	}
	return nil
}
