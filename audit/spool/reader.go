package spool

import (
	"bytes"
	"context"
	"fmt"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// readChunk limits the size of the frames in one Item. It is far below gRPC's 4 MiB message limit.
const readChunk = 256 << 10

// Item is a unit of data returned by a Reader: either consecutive frames of one run, or a checkpoint of that
// run.
type Item struct {
	Run audit.Run
	// Frames holds the frames exactly as stored. It starts with an edge frame if the receiver lacks records
	// before First that are no longer in the spool.
	Frames     []byte
	First      uint64
	Count      int
	Checkpoint []byte // a checkpoint in signed note format
}

// Reader reads durable records, oldest first, and then waits for new ones. It is not safe for concurrent use.
type Reader struct {
	spool *Spool
	had   map[audit.Run]uint64 // per run, the number of records that the receiver had initially
	next  map[audit.Run]uint64 // per run, the next record that the receiver needs
	seg   *segment
	off   int64
	queue []Item
	sent  []byte // the last in-memory checkpoint that was returned

	skips map[audit.Run]uint64 // per run, the end of the records that another receiver has stored
	tree  *audit.Tree          // tree over the records being skipped
}

// Runs returns the runs that have records in the spool, oldest first.
func (s *Spool) Runs() []audit.Run {
	s.mu.Lock()
	defer s.mu.Unlock()
	var runs []audit.Run
	for _, seg := range s.segments {
		if n := len(runs); seg.end > 0 && (n == 0 || runs[n-1] != seg.run) {
			runs = append(runs, seg.run)
		}
	}
	return runs
}

// Reader returns a Reader of the unacknowledged records, for a receiver that already has the records before
// next[run] of each run. Records that another receiver has acknowledged are replaced with an edge.
//
// If a position is beyond what the spool has written, that run is read from its oldest unacknowledged record,
// so that the receiver detects the diverging history.
func (s *Spool) Reader(next map[audit.Run]uint64) *Reader {
	r := &Reader{spool: s, had: map[audit.Run]uint64{}, next: map[audit.Run]uint64{},
		skips: map[audit.Run]uint64{}}

	s.mu.Lock()
	defer s.mu.Unlock()
	written := map[audit.Run]uint64{}
	for _, seg := range s.segments {
		written[seg.run] = seg.seqEnd
	}

	for run, end := range written {
		has, named := next[run]
		if has > end {
			has, named = 0, false
		}
		switch stored := s.acks[run].Next; {
		case stored > has && stored >= end && run != s.run: // nothing is left to send, not even the last checkpoint
			r.had[run], r.next[run] = end+1, end
		case stored > has:
			r.had[run], r.next[run], r.skips[run] = stored, stored, stored
		case named:
			r.had[run], r.next[run] = has, has
		}
	}
	return r
}

// skip adds a frame that another receiver has stored to r.tree. After the last such record, it returns the
// edge frame that lets this receiver continue without those records. Otherwise it returns nil.
func (r *Reader) skip(f audit.Frame) []byte {
	until, skipping := r.skips[f.Run]
	switch {
	case !skipping:
		return nil
	case f.Kind == audit.EdgeFrame:
		r.tree, _ = f.Tree() // nil if corrupt; the next segment's edge is used instead
	case f.Kind == audit.RecordFrame && r.tree != nil && r.tree.Size() == f.Seq:
		r.tree.Append(audit.LeafHash(f.Body))
	}
	if r.tree == nil || r.tree.Size() < until {
		return nil
	}

	tree := r.tree
	r.tree = nil
	delete(r.skips, f.Run)
	if tree.Size() > until {
		return nil // records are missing, which the segment's own edge already shows
	}
	return audit.AppendFrame(nil, audit.EdgeOf(f.Run, tree))
}

// Next blocks until the next item is available. It returns ctx's error if ctx is done, and an error of kind
// Unavailable if the active segment cannot be read.
func (r *Reader) Next(ctx context.Context) (Item, error) {
	for {
		if len(r.queue) > 0 {
			item := r.queue[0]
			r.queue = r.queue[1:]
			return item, nil
		}

		s := r.spool
		s.mu.Lock()
		r.advance()
		seg, changed, latest, run := r.seg, s.changed, s.latest, s.run
		var end int64
		if seg != nil {
			end = seg.end
		}
		s.mu.Unlock()

		switch {
		case seg != nil && r.off < end:
			if err := r.read(seg, end); err != nil {
				return Item{}, err
			}
			continue
		case latest != nil && !bytes.Equal(latest, r.sent):
			r.sent = latest
			if item, ok := r.checkpoint(run, latest); ok {
				return item, nil
			}
		}

		if err := wait.For(ctx, changed); err != nil {
			return Item{}, err
		}
	}
}

// advance moves to the next segment once the current one has been read. The caller must hold the spool's mu.
func (r *Reader) advance() {
	for _, seg := range r.spool.segments {
		switch {
		case seg.end == 0:
			return // the segment has no durable frames yet
		case r.seg == nil || seg.index > r.seg.index:
			if r.seg != nil && !r.seg.dropped && r.off < r.seg.end {
				return
			}
			r.seg, r.off = seg, 0
			if r.off < seg.end {
				return
			}
		}
	}
}

// read decodes the next chunk of a segment and queues the resulting items.
func (r *Reader) read(seg *segment, end int64) error {
	buf := make([]byte, min(end-r.off, readChunk+audit.MaxFrame))
	if _, err := seg.file.ReadAt(buf, r.off); err != nil {
		return r.handleError(seg, err)
	}

	var item Item
	begin, at := 0, 0 // item.Frames will be buf[begin:at]
	flush := func() {
		if begin < at {
			item.Frames = buf[begin:at:at]
			r.queue = append(r.queue, item)
		}
		item = Item{}
	}

	for at < min(len(buf), readChunk) {
		f, n, err := audit.DecodeFrame(buf[at:])
		if err != nil && at > 0 && r.off+int64(len(buf)) < end {
			break // the buffer ends in the middle of this frame
		}
		if err != nil || n == 0 {
			flush()
			r.off += int64(at)
			return r.handleError(seg, fmt.Errorf("segment %s at %d: %w", seg.path, r.off, err))
		}

		next, known := r.next[f.Run]
		switch {
		case f.Kind == audit.RecordFrame && f.Seq >= next:
			item.Count++
			if item.Run == 0 {
				item.Run, item.First = f.Run, f.Seq
			}
			r.next[f.Run] = f.Seq + 1
			at += n
			continue
		case f.Kind == audit.EdgeFrame && f.Seq > next && (known || f.Seq > 0):
			flush()
			begin = at
			item.Run, item.First = f.Run, f.Seq
			r.next[f.Run] = f.Seq
			at += n
			continue
		}

		// This frame does not belong in the item, because it is a checkpoint or the receiver already has it.
		flush()
		at += n
		begin = at
		if edge := r.skip(f); edge != nil {
			r.queue = append(r.queue, Item{Run: f.Run, First: next, Frames: edge})
		}
		if f.Kind == audit.CheckpointFrame && f.Seq >= r.had[f.Run] && !bytes.Equal(f.Body, r.sent) {
			if c, ok := r.checkpoint(f.Run, f.Body); ok {
				r.queue = append(r.queue, c)
			}
		}
	}

	flush()
	r.off += int64(at)
	return nil
}

// checkpoint returns the Item for a signed checkpoint, and saves its root for Acknowledge to compare.
func (r *Reader) checkpoint(run audit.Run, signed []byte) (Item, bool) {
	s := r.spool
	c, err := audit.OpenCheckpoint(signed, s.cfg.Node, s.cfg.Signer.Public())
	if err != nil { // the signing key has been replaced; a later checkpoint covers the same records
		s.cfg.Logger.Warn("cannot read an audit checkpoint; skipping it", "run", run.String(), "error", err)
		return Item{}, false
	}
	s.mu.Lock()
	s.roots[position{run, c.Size}] = c.Root
	s.mu.Unlock()
	return Item{Run: run, Checkpoint: signed}, true
}

// handleError handles a failure to read seg. If the segment has been released, the error is ignored. If it is
// the active segment, the spool is poisoned. Otherwise the segment is truncated where the corruption starts,
// and the lost records are reported as a gap.
func (r *Reader) handleError(seg *segment, err error) error {
	s := r.spool
	s.mu.Lock()
	tail := s.segments[len(s.segments)-1] == seg
	if seg.dropped || tail {
		dropped, closed := seg.dropped, s.closed
		s.mu.Unlock()
		switch {
		case dropped:
			return nil
		case closed:
			return fault.New(fault.Unavailable, "audit spool is closed")
		}
		return s.poisonWith(fmt.Errorf("read back: %w", err))
	}

	defer s.mu.Unlock()
	reached := max(seg.first, min(r.next[seg.run], seg.seqEnd))
	lost := seg.seqEnd - reached
	seg.seqEnd, seg.end = reached, r.off
	if lost > 0 {
		s.reportLoss(seg, lost)
	}
	return nil
}
