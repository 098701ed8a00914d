package spool

import (
	"context"
	"errors"
	"io"
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// repeatBatch is how many records are repeated between two acknowledgements.
const repeatBatch = 1000

// Repeat gives records a new place, because an aggregator has others in theirs: those of a run from a record
// on. This happens when a virtual machine is resumed from a snapshot with its memory: then two processes
// write one run. If it is the present run, another one begins. Each record is appended again with the detail
// "of", which names its first place, and the old run then counts as acknowledged. It waits while the spool
// has no room.
func (s *Spool) Repeat(ctx context.Context, run audit.Run, from uint64) error {
	if err := s.leave(ctx, run, from); err != nil {
		return err
	}
	s.mu.Lock()
	segments := slices.Clone(s.segments)
	s.mu.Unlock()
	for _, seg := range segments {
		if seg.run != run {
			continue
		}
		if err := s.repeat(ctx, seg, from); err != nil {
			return err
		}
	}
	return nil
}

// leave waits until the spool writes another run than this one. The new run's first record names this one up
// to a size: what others hold, too.
func (s *Spool) leave(ctx context.Context, run audit.Run, size uint64) error {
	s.mu.Lock()
	left := s.run != run
	s.mu.Unlock()
	if left {
		return nil
	}
	shared, err := s.treeAt(run, size)
	if err != nil {
		return err
	}
	for {
		s.mu.Lock()
		left, closed := s.run != run, s.closed
		if s.leaving = shared; left {
			s.leaving = nil
		}
		s.mu.Unlock()
		switch {
		case left:
			return nil
		case closed:
			return fault.New(fault.Unavailable, "end run %s: the audit spool is closed", run)
		}
		if err := wait.For(ctx, s.Hasten()); err != nil {
			return err
		}
		s.mu.Lock()
		waits := s.run == run // for a segment
		s.mu.Unlock()
		if !waits {
			continue
		}
		if err := wait.Sleep(ctx, checkpointEvery/10); err != nil {
			return err
		}
	}
}

// treeAt returns the tree over the first records of a run.
func (s *Spool) treeAt(run audit.Run, size uint64) (*audit.Tree, error) {
	s.mu.Lock()
	segments := slices.Clone(s.segments)
	s.mu.Unlock()
	for _, seg := range segments {
		if seg.run != run || size < seg.first || size > seg.seqEnd {
			continue
		}
		frames := audit.NewFrameReader(io.NewSectionReader(seg.file, 0, 1<<62))
		for tree := audit.NewTree(); ; {
			f, err := frames.Next()
			if err != nil {
				return nil, fault.New(fault.Unavailable, "read run %s: %w", run, err)
			}
			switch {
			case f.Kind == audit.EdgeFrame:
				if tree, err = f.Tree(); err != nil {
					return nil, err
				}
			case f.Kind == audit.RecordFrame:
				tree.Append(audit.LeafHash(f.Body))
			}
			if tree.Size() == size {
				return tree, nil
			}
		}
	}
	return nil, fault.New(fault.NotFound, "run %s: the audit spool does not have record %d", run, size)
}

// repeat repeats the records of one segment.
func (s *Spool) repeat(ctx context.Context, seg *segment, from uint64) error {
	s.mu.Lock()
	from, end, size := max(from, s.acks[seg.run].Next), seg.seqEnd, seg.end
	s.mu.Unlock()
	if end <= from {
		return nil
	}
	var last Ticket
	settle := func(next uint64) error {
		if last.spool != nil {
			if err := last.Wait(ctx); err != nil {
				return err
			}
		}
		return s.settle(seg.run, ack{Next: next})
	}
	frames := audit.NewFrameReader(io.NewSectionReader(seg.file, 0, size))
	for repeated := 1; ; {
		f, err := frames.Next()
		if errors.Is(err, io.EOF) {
			return settle(end)
		}
		if err != nil {
			return fault.New(fault.Unavailable, "repeat records of run %s: %w", seg.run, err)
		}
		if f.Kind != audit.RecordFrame || f.Seq < from {
			continue
		}
		r, err := audit.Decode(f.Body)
		if err != nil || r.Kind == audit.KindRun {
			continue // the new run has a first record of its own
		}
		if r.Detail["of"] == "" {
			if r.Detail == nil {
				r.Detail = map[string]string{}
			}
			r.Detail["of"] = audit.ID{Node: s.cfg.Node, Run: seg.run.String(), Seq: f.Seq}.String()
		}
		if last, err = s.appendWaiting(ctx, &r); err != nil {
			return err
		}
		if repeated++; repeated%repeatBatch == 0 {
			if err := settle(f.Seq + 1); err != nil {
				return err
			}
		}
	}
}

// appendWaiting appends a record, and waits for room if there is none.
func (s *Spool) appendWaiting(ctx context.Context, r *audit.Record) (Ticket, error) {
	for {
		t, err := s.Append(r)
		if !fault.Is(err, fault.Exhausted) {
			return t, err
		}
		if err := wait.Sleep(ctx, checkpointEvery); err != nil {
			return Ticket{}, err
		}
	}
}

// changeRun begins another run if Repeat wants one. Only the committing goroutine calls it.
func (s *Spool) changeRun() {
	for s.commit() == nil {
		s.mu.Lock()
		if s.leaving == nil {
			s.mu.Unlock()
			return
		}
		if len(s.work.chunks) > 0 { // appended meanwhile
			s.mu.Unlock()
			continue
		}
		if len(s.ahead) == 0 {
			s.mu.Unlock()
			wait.Signal(s.prepare) // and it is tried again at the next checkpoint
			return
		}
		seg := s.ahead[0]
		shared := s.leaving
		s.ahead, s.latest, s.leaving = s.ahead[1:], nil, nil
		err := s.startRun(seg, s.run, shared)
		s.mu.Unlock()
		wait.Signal(s.prepare)
		if err != nil {
			_ = s.poisonWith(err)
		}
	}
}
