package spool

import (
	"maps"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// ack is what an aggregator has stored of a run.
type ack struct {
	Next uint64     // after the last record stored
	Root audit.Hash // of the tree of that size
	Note []byte     // the checkpoint, countersigned
}

type position struct {
	run  audit.Run
	next uint64
}

// Acknowledge notes, durably, that an aggregator has stored all records of a run before next, whose tree has
// this root, and frees the segments that hold nothing else. signed is the checkpoint with the aggregator's
// countersignature. The root must be that of a checkpoint which a Reader has handed out: Invalid if there is
// none of this size, Conflict if the root is another.
func (s *Spool) Acknowledge(run audit.Run, next uint64, root audit.Hash, signed []byte) error {
	s.mu.Lock()
	want, ok := s.roots[position{run, next}]
	switch {
	case !ok:
		s.mu.Unlock()
		return fault.New(fault.Invalid, "acknowledge run %s at %d: this node sent no such checkpoint", run, next)
	case want != root:
		s.mu.Unlock()
		return fault.New(fault.Conflict, "acknowledge run %s at %d: the aggregator has root %x, this node has "+
			"%x", run, next, root[:8],
			want[:8])
	}
	maps.DeleteFunc(s.roots, func(p position, _ audit.Hash) bool { return p.run == run && p.next < next })
	if s.acks[run].Next >= next && next > 0 { // an idle checkpoint: nothing new is stored
		s.mu.Unlock()
		return nil
	}
	s.mu.Unlock()
	return s.settle(run, ack{Next: next, Root: root, Note: signed})
}

// settle notes, durably, that records of a run are no longer needed here, and frees the segments that hold
// nothing else.
func (s *Spool) settle(run audit.Run, stored ack) error {
	s.mu.Lock()
	s.acks[run] = stored
	s.refundAnonymous()
	s.waits = time.Time{}
	if s.depth() > 0 {
		s.waits = s.cfg.Now()
	}
	file := acksFile{}
	for run, a := range s.acks {
		file[run.String()] = a
	}
	s.mu.Unlock()

	if err := atomicfile.WriteJSON(s.path("acks"), file); err != nil {
		return fault.New(fault.Unavailable, "acknowledge run %s at %d: %w", run, stored.Next, err)
	}
	s.mu.Lock()
	released := s.releasable()
	s.mu.Unlock()
	return s.discard(released)
}

// acksFile is the form of the file "acks": run → what is stored of it.
type acksFile map[string]ack

// Lag is for how long records have waited without an aggregator acknowledging any; 0 if none waits.
func (s *Spool) Lag() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.waits.IsZero() {
		return 0
	}
	return max(0, s.cfg.Now().Sub(s.waits))
}
