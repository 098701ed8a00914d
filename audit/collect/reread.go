package collect

import (
	"errors"
	"io"
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// past rereads a run's stored records to compare them with records that the node resends. It only reads
// forward, because a node resends records in order.
type past struct {
	cursor cursor
	tree   *audit.Tree // the tree over the records read so far; nil before the first edge
	leaf   audit.Hash  // leaf hash of the last record read
	had    uint64      // seq of the last record read plus one; 0 if none since the last edge
	before uint64      // seq at which the gap before the last edge starts
}

// past returns a reader positioned at the given tree size, or nil if the records at that position are not
// stored here. The caller must hold mu.
func (l *runLog) past(size uint64) (*past, error) {
	p := l.review
	if p == nil || (p.tree != nil && p.tree.Size() > size && p.before >= size) {
		l.forgetPast()
		from := 0
		for i, s := range l.segments {
			if firstOf(s.path) < size {
				from = i
			}
		}
		p = &past{cursor: cursor{run: l.run, segments: l.segments[from:]}}
		l.review = p
	}
	p.cursor.segments = slices.Clone(l.segments)

	for p.tree == nil || p.tree.Size() < size {
		f, err := p.cursor.next()
		if errors.Is(err, io.EOF) {
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		switch {
		case f.Kind == audit.EdgeFrame && (p.tree == nil || f.Seq > p.tree.Size()):
			if p.tree != nil {
				p.before = p.tree.Size()
			}
			if p.tree, err = f.Tree(); err != nil {
				return nil, fault.New(fault.Unavailable, "read run %s again: %w", l.run, err)
			}
			p.had = 0
		case f.Kind == audit.RecordFrame && p.tree != nil && f.Seq == p.tree.Size():
			p.leaf = audit.LeafHash(f.Body)
			p.tree.Append(p.leaf)
			p.had = f.Seq + 1
		}
	}

	if p.tree.Size() > size {
		return nil, nil
	}
	return p, nil
}

func (l *runLog) forgetPast() {
	if l.review != nil {
		l.review.cursor.close()
		l.review = nil
	}
}

// holds compares a resent record with the stored record at the same position, and reports whether they are
// the same or differ. If both results are false, the record is not stored here. The caller must hold mu.
func (l *runLog) holds(f audit.Frame) (same, other bool, err error) {
	if f.Seq >= l.tree.Size() {
		return false, false, nil
	}
	p, err := l.past(f.Seq + 1)
	if err != nil || p == nil || p.had != f.Seq+1 {
		return false, false, err
	}
	same = p.leaf == audit.LeafHash(f.Body)
	return same, !same, nil
}

// proveAgain acknowledges a checkpoint that covers only records that are already stored. This happens when a
// node runs with an older copy of its data. The caller must hold mu.
func (l *runLog) proveAgain(c audit.Checkpoint, countersign func() ([]byte, error)) ([]byte, error) {
	p, err := l.past(c.Size)
	switch {
	case err != nil:
		return nil, err
	case p == nil && l.deleted(c.Size):
		// Deleted records cannot be compared. Report a fork, so that the node resends them in another run and
		// nothing is lost.
		return nil, &errFork{c.Size, "the records were deleted here: the node runs with an old copy of its data"}
	case p == nil:
		return nil, fault.New(fault.NotFound, "run %s: this aggregator has no records before %d: ask another "+
			"aggregator",
			l.run, c.Size)
	case p.tree.Root() != c.Root:
		return nil, &errFork{c.Size, "another root was signed before"}
	}
	return countersign()
}

// firstRefused returns the first record in frames that is not stored exactly as sent. It is used for forked
// runs, and stores nothing.
func (l *runLog) firstRefused(frames []byte) (seq uint64, refused bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return 0, false, l.errClosed()
	}

	for len(frames) > 0 {
		f, n, err := audit.DecodeFrame(frames)
		if err != nil || n == 0 || f.Run != l.run {
			return 0, false, fault.New(fault.Invalid, "frames of run %s: they are damaged, or belong to another "+
				"run", l.run)
		}
		frames = frames[n:]
		if f.Kind != audit.RecordFrame {
			continue
		}
		if same, _, err := l.holds(f); err != nil || !same {
			return f.Seq, true, err
		}
	}
	return 0, false, nil
}
