package audit

import (
	"fmt"
	"slices"
	"time"
)

// maxDrift is how far the time of a record may lie from those of the checkpoints around it. A record is
// signed within a second; a machine that sleeps, or a disk that stalls, takes longer.
const maxDrift = 10 * time.Minute

// maxWait is how long a record may wait between its date and its place in the log.
const maxWait = time.Minute

// times holds the records of a run against its checkpoints. Their clock may be wrong, and may be set at any
// moment: then the records before it fit the checkpoint before it, and those after it the one after it.
type times struct {
	began time.Time // when the run began
	last  time.Time // of the checkpoint before; at first, when the run began
	grown time.Time // of the last checkpoint that covered new records; at first, when the run began
	// The checkpoints on both sides of the last jump of the clock; zero: there was none lately. A record is
	// dated a moment before it is appended, so one of before the jump can follow the checkpoint after it.
	before, after time.Time
	early, late   dated // of the records since then; zero: there are none
	clockReported bool
}

type dated struct {
	seq uint64
	at  time.Time
}

func (t *times) begin(run Run) {
	t.began = run.Started()
	t.last, t.grown = t.began, t.began
}

// repeated reports whether a checkpoint without new records may have been signed before the last one. A node
// that connects again sends the checkpoint on its disk, which is as old as its last record.
func (t *times) repeated(c Checkpoint) bool {
	return c.Time.Before(t.last) && !c.Time.Before(t.grown.Add(-maxDrift))
}

// note takes a record that the next checkpoint covers. One that counts events that are over, or repeats a
// record of another run ("of"), may be older.
func (t *times) note(seq uint64, r *Record) {
	if t.late.at.IsZero() || r.Time.After(t.late.at) {
		t.late = dated{seq, r.Time}
	}
	if r.Kind != KindGap && r.Kind != KindRefusals && r.Detail["of"] == "" &&
		(t.early.at.IsZero() || r.Time.Before(t.early.at)) {
		t.early = dated{seq, r.Time}
	}
}

// check ends a stretch at a checkpoint that was verified. stored is when an aggregator countersigned it, by
// its own clock; zero: unknown.
func (t *times) check(s *runState, c Checkpoint, stored time.Time) {
	from, to := t.last, c.Time
	if to.Before(from) {
		from, to = to, from
		t.clock(s, c, t.last.Sub(c.Time), "was set back by")
	}
	if t.last.Sub(t.after).Abs() > maxWait {
		t.before = time.Time{}
	}
	jumped := to.Sub(from) > maxDrift
	if !t.before.IsZero() {
		both := []time.Time{from, to, t.before}
		from, to = slices.MinFunc(both, time.Time.Compare), slices.MaxFunc(both, time.Time.Compare)
	}
	if jumped {
		t.before, t.after = t.last, c.Time
	}
	if !stored.IsZero() {
		t.clock(s, c, c.Time.Sub(stored), "was ahead of the aggregator's by")
	}
	if t.late.at.After(to.Add(maxDrift)) {
		s.find(FindingForged, t.late.seq, t.late.seq+1,
			fmt.Sprintf("it is dated %s, and was signed by %s", stamp(t.late.at), stamp(to)))
	}
	if !t.early.at.IsZero() && t.early.at.Before(from.Add(-maxDrift)) {
		s.find(FindingForged, t.early.seq, t.early.seq+1,
			fmt.Sprintf("it is dated %s, and was written after %s", stamp(t.early.at), stamp(from)))
	}
	t.last, t.early, t.late = c.Time, dated{}, dated{}
}

// clock reports, once for a run, a clock that was wrong.
func (t *times) clock(s *runState, c Checkpoint, by time.Duration, what string) {
	if by > maxDrift && !t.clockReported {
		t.clockReported = true
		s.find(FindingClock, c.Size, c.Size, fmt.Sprintf("the node's clock %s %s", what, by.Round(time.Second)))
	}
}

func stamp(t time.Time) string { return t.UTC().Format(time.RFC3339) }
