package audit

import (
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// maxDrift is the maximum difference between a record's timestamp and the times of the surrounding
// checkpoints. A record is normally signed within a second, but a suspended machine or a stalled disk takes
// longer.
const maxDrift = 10 * time.Minute

// maxWait is the maximum delay between timestamping a record and appending it to the log.
const maxWait = time.Minute

// times checks the timestamps of a run's records against its checkpoints. The node's clock may be wrong and
// may jump at any moment. Records from before a jump then match the preceding checkpoint, and records from
// after the jump match the following checkpoint.
type times struct {
	began time.Time // the run's start time
	last  time.Time // time of the previous checkpoint; initially the run's start time
	grown time.Time // time of the last checkpoint that covered new records; initially the run's start time
	// before and after are the times of the checkpoints around the last clock jump, or zero if there was no
	// recent jump. A record is timestamped shortly before it is appended, so a record from before the jump can
	// follow the first checkpoint after the jump.
	before, after time.Time
	early, late   dated // the earliest and latest records since the last checkpoint; zero if none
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

// repeated reports whether c, which covers no new records, may be an older checkpoint that was sent again. A
// node that reconnects sends the checkpoint from its disk, which is as old as its last record.
func (t *times) repeated(c Checkpoint) bool {
	return c.Time.Before(t.last) && !c.Time.Before(t.grown.Add(-maxDrift))
}

// note tracks the timestamp of a record that the next checkpoint covers. Some records may legitimately be
// older than the previous checkpoint: gap and refusal counts, which summarize past events, and records with
// the "of" detail. That detail marks copies of another run's records, and records that are deliberately
// written late.
func (t *times) note(seq uint64, r *Record) {
	if t.late.at.IsZero() || r.Time.After(t.late.at) {
		t.late = dated{seq, r.Time}
	}
	if r.Kind != KindGap && r.Kind != KindRefusals && r.Detail["of"] == "" &&
		(t.early.at.IsZero() || r.Time.Before(t.early.at)) {
		t.early = dated{seq, r.Time}
	}
}

// check compares the timestamps noted since the previous checkpoint with the verified checkpoint c. stored is
// the time at which an aggregator countersigned c, by the aggregator's clock, or zero if unknown.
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
		s.flag(FindingForged, t.late.seq, t.late.seq+1,
			fmt.Sprintf("it is dated %s, and was signed by %s", phrase.Time(t.late.at), phrase.Time(to)))
	}
	if !t.early.at.IsZero() && t.early.at.Before(from.Add(-maxDrift)) {
		s.flag(FindingForged, t.early.seq, t.early.seq+1,
			fmt.Sprintf("it is dated %s, and was written after %s", phrase.Time(t.early.at), phrase.Time(from)))
	}

	t.last, t.early, t.late = c.Time, dated{}, dated{}
}

// clock adds a FindingClock if the node's clock was off by more than maxDrift, at most once per run.
func (t *times) clock(s *runState, c Checkpoint, by time.Duration, what string) {
	if by > maxDrift && !t.clockReported {
		t.clockReported = true
		s.flag(FindingClock, c.Size, c.Size, fmt.Sprintf("the node's clock %s %s", what, by.Round(time.Second)))
	}
}
