package index

import (
	"io"
	"slices"
	"strings"
	"sync"
)

// Builder is the in-memory index of one segment, and has a single part. One goroutine may add to it while
// others search it.
type Builder struct {
	mu     sync.RWMutex
	fields [256]map[string]int32 // maps each term to its index in lists; sharded by the term's first byte
	lists  []list
	layout Layout
}

// list is a growing postings list.
type list struct {
	data     []byte // all runs except the last, encoded
	after    uint32 // the row at which the runs in data end
	from, to uint32 // the rows of the last run, [from, to)
	count    uint32
}

func (l *list) postings() Postings {
	if l.count == 1 {
		return Postings{Count: 1, only: l.from}
	}
	return Postings{Count: l.count, data: appendRun(slices.Clip(l.data), l.after, l.from, l.to)}
}

// Add records that row contains term. Rows must be added in ascending order.
func (b *Builder) Add(term []byte, row uint32) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch l := b.list(term); {
	case l.count == 0:
		*l = list{from: row, to: row + 1, count: 1}
	case row == l.to:
		l.to, l.count = row+1, l.count+1
	case row > l.to:
		*l = list{appendRun(l.data, l.after, l.from, l.to), l.to, row, row + 1, l.count + 1}
	}
}

// Max stores a number for term instead of a list of rows. It keeps the largest n that it is called with.
func (b *Builder) Max(term []byte, n uint32) {
	b.mu.Lock()
	defer b.mu.Unlock()
	l := b.list(term)
	l.from, l.count = max(l.from, n), 1
}

func (b *Builder) list(term []byte) *list {
	field := &b.fields[term[0]]
	at, known := (*field)[string(term)]
	if !known {
		if *field == nil {
			*field = map[string]int32{}
		}
		at, b.lists = int32(len(b.lists)), append(b.lists, list{})
		(*field)[string(term)] = at
	}
	return &b.lists[at]
}

// SetLayout records the location of the rows added so far.
func (b *Builder) SetLayout(l Layout) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.layout = Layout{slices.Clone(l.Blocks), l.End, slices.Clone(l.Note)}
}

// Layout implements Index.
func (b *Builder) Layout(int) (Layout, error) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	return b.layout, nil
}

// Scan implements Index. visit must not call the Builder's methods, except those that take Postings.
func (b *Builder) Scan(r Range, visit func([]byte, []Postings)) error {
	b.mu.RLock()
	defer b.mu.RUnlock()

	field, one := b.fields[r.From[0]], make([]Postings, 1)
	if r == Exactly(r.From) {
		if at, known := field[r.From]; known {
			one[0] = b.lists[at].postings()
			visit([]byte(r.From), one)
		}
		return nil
	}

	var buffer []byte
	for term, at := range field {
		if term >= r.From && term < r.To {
			buffer, one[0] = append(buffer[:0], term...), b.lists[at].postings()
			visit(buffer, one)
		}
	}
	return nil
}

// AddRows implements Index.
func (*Builder) AddRows(to Set, p Postings) error { return p.eachRun(to.AddRange) }

// CountAmong implements Index.
func (*Builder) CountAmong(s Set, p Postings) (uint32, error) { return p.countAmong(s) }

// each calls visit for every term in sorted order.
func (b *Builder) each(visit func(term []byte, p Postings)) {
	b.mu.RLock()
	defer b.mu.RUnlock()

	type entry struct {
		term string
		at   int32
	}
	var entries []entry
	var buffer []byte

	for _, field := range b.fields {
		entries = slices.Grow(entries[:0], len(field))
		for term, at := range field {
			entries = append(entries, entry{term, at})
		}
		slices.SortFunc(entries, func(x, y entry) int { return strings.Compare(x.term, y.term) })
		for _, e := range entries {
			buffer = append(buffer[:0], e.term...)
			visit(buffer, b.lists[e.at].postings())
		}
	}
}

// Write writes the index to out as a File with p as its only part.
func (b *Builder) Write(out io.Writer, p Part) error {
	w := newWriter(out)
	layout, _ := b.Layout(0)
	w.addPart(p, layout)
	one := make([]Postings, 1)
	b.each(func(term []byte, p Postings) {
		one[0] = p
		w.addTerm(term, one)
	})
	return w.close()
}
