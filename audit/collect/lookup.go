package collect

import (
	"errors"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/internal/index"
)

// hit holds the rows of a piece that contain a term.
type hit struct {
	index.Postings
	field   byte
	inexact bool // see probe
}

// hits holds the index results for a piece. It has one list per filter clause, then a list of the records
// that the index does not describe (termOther), and a list of the event and search records that the filter
// excludes. It is nil if all lists are empty.
type hits [][]hit

// none reports whether the hits rule out every record.
func (h hits) none(clauses int) bool {
	if h == nil {
		return clauses > 0
	}
	return len(h[clauses]) == 0 && slices.ContainsFunc(h[:clauses], func(l []hit) bool { return len(l) == 0 })
}

// few reports whether the hits are small enough to keep for every piece until the search ends. A query for a
// network or a set of routes can have thousands of hits.
func (h hits) few() bool {
	return !slices.ContainsFunc(h, func(list []hit) bool { return len(list) > 8 })
}

// lookUp queries the index that the pieces share, and returns the hits by part.
func (s *search) lookUp(pieces map[int]*piece) (map[int]hits, error) {
	var one *piece
	for _, one = range pieces {
		break
	}
	found := map[int]hits{}

	var omitted clause
	if s.filter.WithoutEvents {
		omitted = append(omitted, exactly(termKind, string(Events)))
	}
	if s.filter.withoutSearches {
		omitted = append(omitted, exactly(termKind, string(Searches)))
	}

	all := append(slices.Clip(s.clauses), clause{exactly(termOther, "")}, omitted)
	for i, c := range all {
		for _, probe := range c {
			err := one.index.Scan(probe.Range, func(term []byte, postings []index.Postings) {
				if probe.accept != nil && !probe.accept(term) {
					return
				}
				for _, p := range postings {
					if pieces[p.Part] == nil {
						continue
					}
					if found[p.Part] == nil {
						found[p.Part] = make(hits, len(all))
					}
					found[p.Part][i] = append(found[p.Part][i], hit{p, term[0], probe.inexact})
				}
			})
			if err != nil {
				return nil, s.indexFailed(one.file, err)
			}
		}
	}
	return found, s.ctx.Err()
}

// excludes reports whether a period is entirely outside the filter's time range.
func (f *Filter) excludes(p index.Period) bool {
	return !f.From.IsZero() && !time.UnixMicro(p.To).After(f.From) ||
		!f.To.IsZero() && !time.UnixMicro(p.From).Before(f.To)
}

func (f *Filter) includes(p index.Period) bool {
	return (f.From.IsZero() || !time.UnixMicro(p.From).Before(f.From)) &&
		(f.To.IsZero() || !time.UnixMicro(p.To).After(f.To))
}

// whole reports whether all indexed rows of the piece are within the search's time range and are not
// duplicated in another lane.
func (s *search) whole(p *piece) bool {
	return p.file != nil && p.from == 0 && s.filter.includes(p.about.Period)
}

// count returns the number of selected records in a piece. Usually the index alone provides it.
func (s *search) count(p *piece, found hits) (n uint32, err error) {
	plain := found == nil || len(found[len(s.clauses)])+len(found[len(s.clauses)+1]) == 0
	if s.whole(p) && !s.filter.needsRecords() && plain {
		switch {
		case len(s.clauses) == 0:
			return p.about.Rows, nil
		case len(s.clauses) == 1 && disjoint(found[0]):
			for _, h := range found[0] {
				n += h.Count
			}
			return n, nil
		}
	}

	sel, err := s.resolve(p, found)
	if err != nil {
		return 0, err
	}
	sel.cursor.close()
	return sel.rows.Count(), nil
}

// disjoint reports whether every row in the hits is a definite match and occurs in only one hit.
func disjoint(hits []hit) bool {
	field := hits[0].field
	// One record can have several terms with these fields.
	repeats := field == termKey || field == termChanged || field == termMention
	return (!repeats || len(hits) == 1) &&
		!slices.ContainsFunc(hits, func(h hit) bool { return h.inexact || h.field != field })
}

// candidates returns the rows of a piece that definitely match according to the index, and the uncertain
// rows that must be read to decide.
func (s *search) candidates(p *piece, found hits) (sel *selection, uncertain index.Set, err error) {
	rows := p.about.Rows
	sel, uncertain = &selection{piece: p, rows: index.NewSet(rows)}, index.NewSet(rows)
	if sel.layout, err = p.index.Layout(p.part); err != nil {
		return nil, uncertain, s.indexFailed(p.file, err)
	}

	for i, b := range sel.layout.Blocks {
		if s.filter.excludes(b.Period) || i+1 < len(sel.layout.Blocks) && sel.layout.Blocks[i+1].Seq <= p.from {
			continue
		}
		sel.rows.AddRange(sel.rowsOf(i))
		if !s.filter.includes(b.Period) || b.Seq < p.from || s.filter.needsRecords() {
			uncertain.AddRange(sel.rowsOf(i))
		}
	}

	if found == nil {
		found = make(hits, len(s.clauses)+2)
	}
	other, matched := index.NewSet(rows), index.NewSet(rows)
	add := func(to index.Set, h hit) { err = errors.Join(err, p.index.AddRows(to, h.Postings)) }
	for _, h := range found[len(s.clauses)] {
		add(other, h)
	}

	for _, clause := range found[:len(s.clauses)] {
		matched.Clear()
		matched.Union(other)
		for _, h := range clause {
			add(matched, h)
			if h.inexact {
				add(uncertain, h)
			}
		}
		sel.rows.Intersect(matched)
	}

	if omitted := found[len(s.clauses)+1]; len(omitted) > 0 {
		matched.Clear()
		for _, h := range omitted {
			add(matched, h)
		}
		sel.rows.Subtract(matched)
	}

	sel.other = other
	uncertain.Union(other)
	uncertain.Intersect(sel.rows)
	sel.rows.Subtract(uncertain)
	return sel, uncertain, s.indexFailed(p.file, err)
}

// settle reads the uncertain rows, and visits the ones that match.
func (s *search) settle(sel *selection, uncertain index.Set, visit func(row)) error {
	for block := range sel.layout.Blocks {
		if uncertain.CountRange(sel.rowsOf(block)) == 0 {
			continue
		}
		if err := errors.Join(s.read(sel, block, uncertain, 0, visit), s.ctx.Err()); err != nil {
			sel.cursor.close()
			return err
		}
	}
	return nil
}

// resolve returns the selected records of an indexed piece. The caller must close the selection's cursor.
func (s *search) resolve(p *piece, found hits) (*selection, error) {
	sel, uncertain, err := s.candidates(p, found)
	if err != nil {
		return nil, err
	}
	return sel, s.settle(sel, uncertain, func(r row) { sel.rows.AddRange(r.number, r.number+1) })
}

// selection returns the selected records of a piece, with or without an index. The caller must close the
// selection's cursor.
func (s *search) selection(p *piece) (*selection, error) {
	if p.index != nil {
		var sel *selection
		var err error
		found := map[int]hits{p.part: p.found}
		if p.found == nil {
			found, err = s.lookUp(map[int]*piece{p.part: p})
		}
		if err == nil {
			sel, err = s.resolve(p, found[p.part])
		}
		if !errors.Is(err, errLostIndex) {
			return sel, err
		}
	}

	var numbers []uint32
	w, err := s.scan(p, func(r row) { numbers = append(numbers, r.number) })
	if err != nil {
		return nil, err
	}

	sel := &selection{piece: p, layout: w.layout, rows: index.NewSet(w.rows)}
	for _, n := range numbers {
		sel.rows.AddRange(n, n+1)
	}
	return sel, nil
}

// tally calls visit for each term in ranges that occurs in a record within the filter's time range. The
// filter's other fields must be zero. A term may be visited several times.
//
// n is normally the number of records with the term. For termOpened it is a Unix time, and for termSubject it
// is a lower bound of at least 1.
func (s *search) tally(ranges []index.Range, visit func(term []byte, n uint64)) error {
	var terms termList
	visitRow := func(r row) {
		for _, term := range terms.of(r.record) {
			switch {
			case !slices.ContainsFunc(ranges, func(r index.Range) bool { return r.Has(term) }):
			case term[0] == termOpened:
				visit(term, uint64(secondOf(r.record.Time)))
			default:
				visit(term, 1)
			}
		}
	}

	indexed, others := s.byIndex()
	for _, p := range others {
		if _, err := s.scan(p, visitRow); err != nil {
			return err
		}
	}

	for idx, pieces := range indexed {
		found, err := s.lookUp(pieces)
		if err != nil {
			return err
		}
		t := &tallier{index: idx, visit: visit}
		for part, p := range pieces {
			t.file, t.parts = p.file, append(t.parts, make([]talliedPart, max(0, part+1-len(t.parts)))...)
			if t.parts[part].whole = s.whole(p) && found[part] == nil; t.parts[part].whole {
				continue
			}
			sel, uncertain, err := s.candidates(p, found[part])
			if err == nil {
				sel.countsRows = true
				err = s.settle(sel, uncertain, visitRow)
			}
			if err != nil {
				return err
			}
			sel.cursor.close()
			t.parts[part].mask = &sel.rows
		}

		for _, r := range ranges {
			if err := idx.Scan(r, t.add); err != nil || t.err != nil {
				return s.indexFailed(t.file, errors.Join(err, t.err))
			}
		}
	}
	return s.unread
}

// tallier adds up the postings of one index.
type tallier struct {
	index index.Index
	file  *indexFile
	parts []talliedPart
	visit func(term []byte, n uint64)
	err   error
}

// talliedPart specifies which rows of a part are counted: all of them, the rows in mask, or none.
type talliedPart struct {
	whole bool
	mask  *index.Set
}

func (t *tallier) add(term []byte, postings []index.Postings) {
	whole := func(p index.Postings) bool { return p.Part < len(t.parts) && t.parts[p.Part].whole }
	// Only the presence of a subject matters, so avoid reading rows.
	if term[0] == termSubject && slices.ContainsFunc(postings, whole) {
		t.visit(term, 1)
		return
	}

	var n uint64
	for _, p := range postings {
		switch {
		case p.Part >= len(t.parts) || t.parts[p.Part] == talliedPart{}:
		case term[0] == termOpened:
			n = max(n, uint64(p.Max()))
		case t.parts[p.Part].whole:
			n += uint64(p.Count)
		default:
			selected, err := t.index.CountAmong(*t.parts[p.Part].mask, p)
			n, t.err = n+uint64(selected), errors.Join(t.err, err)
		}
	}

	if n > 0 {
		t.visit(term, n)
	}
}
