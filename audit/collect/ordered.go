package collect

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// track yields one node's selected records, in the order they were written or in reverse. It reads a block
// only when no other node can supply the next record.
type track struct {
	s        *search
	backward bool
	node     string
	pieces   []*piece // pieces not yet started, in reading order
	// bounds holds a time for each piece. No record in that piece or a later piece sorts before it.
	bounds  []int64
	current *selection
	blocks  []int   // unread blocks of current that contain selected records
	entries []Entry // entries that have been read but not yet yielded
}

func (s *search) newTrack(pieces []*piece, backward bool) *track {
	t := &track{s: s, backward: backward}
	for _, p := range pieces {
		if !p.empty {
			t.node, t.pieces = p.lane.node, append(t.pieces, p)
		}
	}

	bound := int64(math.MaxInt64)
	t.bounds = make([]int64, len(t.pieces))
	if backward {
		slices.Reverse(t.pieces)
		bound = math.MinInt64
	}
	for i, p := range slices.Backward(t.pieces) {
		if backward {
			bound = max(bound, p.period().To)
		} else {
			bound = min(bound, p.period().From)
		}
		t.bounds[i] = bound
	}
	return t
}

func (t *track) ended() bool { return len(t.entries)+len(t.blocks)+len(t.pieces) == 0 }

// next returns the time of the track's next record. If that record has not been read yet, it returns a bound
// that does not sort after the record.
func (t *track) next() time.Time {
	switch {
	case len(t.entries) > 0:
		return t.entries[0].Record.Time
	case len(t.blocks) == 0:
		return time.UnixMicro(t.bounds[0])
	case t.backward:
		return time.UnixMicro(t.current.layout.Blocks[t.blocks[0]].Period.To)
	}
	return time.UnixMicro(t.current.layout.Blocks[t.blocks[0]].Period.From)
}

func (t *track) compare(o *track) int {
	order := cmp.Or(t.next().Compare(o.next()), cmp.Compare(t.node, o.node))
	if t.backward {
		return -order
	}
	return order
}

// advance starts the next piece or reads the next block. When reading backward, the argument limits how many
// of the block's records are kept.
func (t *track) advance(limit int) (err error) {
	if len(t.blocks) == 0 {
		t.close()
		if t.current, err = t.s.selection(t.pieces[0]); err != nil {
			return err
		}
		t.pieces, t.bounds = t.pieces[1:], t.bounds[1:]
		for block := range t.current.layout.Blocks {
			if t.current.rows.CountRange(t.current.rowsOf(block)) > 0 {
				t.blocks = append(t.blocks, block)
			}
		}
		if t.backward {
			slices.Reverse(t.blocks)
		}
		return nil
	}

	sel, block, skip := t.current, t.blocks[0], 0
	t.blocks = t.blocks[1:]
	if t.backward {
		skip = max(0, int(sel.rows.CountRange(sel.rowsOf(block)))-limit)
	}

	run := sel.lane.run.String()
	err = t.s.read(sel, block, sel.rows, uint32(skip), func(r row) {
		id := audit.ID{Node: t.node, Run: run, Seq: r.frame.Seq}
		t.entries = append(t.entries, Entry{ID: id, Record: *r.record})
	})
	if t.backward {
		slices.Reverse(t.entries)
	}
	return err
}

func (t *track) close() {
	if t.current != nil {
		t.current.cursor.close()
		t.current = nil
	}
}

// ordered visits the selected records of all nodes, merged by time. It stops when visit returns false or, if
// limit is not 0, after limit records.
func (s *search) ordered(backward bool, limit int, visit func(Entry) bool) error {
	var tracks []*track // sorted by the time of their next record
	for _, pieces := range s.nodes {
		if t := s.newTrack(pieces, backward); !t.ended() {
			tracks = append(tracks, t)
			defer t.close()
		}
	}
	slices.SortFunc(tracks, (*track).compare)

	for left := cmp.Or(limit, math.MaxInt); left > 0 && len(tracks) > 0; {
		t := tracks[0]
		if len(t.entries) == 0 {
			if err := cmp.Or(s.ctx.Err(), t.advance(left)); err != nil {
				return err
			}
		} else {
			if !visit(t.entries[0]) {
				return nil
			}
			t.entries, left = t.entries[1:], left-1
		}

		if t.ended() {
			t.close()
			t.entries, tracks = nil, tracks[1:]
			continue
		}

		at, _ := slices.BinarySearchFunc(tracks[1:], t, (*track).compare)
		copy(tracks, tracks[1:at+1])
		tracks[at] = t
	}
	return nil
}
