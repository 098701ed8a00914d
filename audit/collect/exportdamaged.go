package collect

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// An export normally reads the first-hand lane. For a damaged segment, it reads the records from any lane
// that has them intact. If no lane does, it waits until the records are repaired or their loss is accepted.

// leaveOutDamaged removes the damaged segments from the run's cursor.
func (r *exportedRun) leaveOutDamaged(list *damageList) {
	r.damaged = list.in(r.key)
	if len(r.damaged) == 0 {
		return
	}
	r.log.cursor.segments = slices.DeleteFunc(slices.Clone(r.segments), func(s segment) bool {
		return slices.ContainsFunc(r.damaged, func(d damage) bool { return d.path(list.dir) == s.path })
	})
}

// damagedBefore returns the first damaged segment that held unread records before seq.
func (r *exportedRun) damagedBefore(seq uint64) (damage, bool) {
	for _, d := range r.damaged {
		if max(d.Records.first, r.next) < min(d.Records.next, seq) {
			return d, true
		}
	}
	return damage{}, false
}

// passedOver returns an error if the cursor missed records between next and reached by skipping damaged data.
// The cursor has already notified the Scrubber.
func (e *Exporter) passedOver(lane runKey, c *cursor, next, reached uint64) error {
	path := c.skipped
	c.skipped = ""
	if path == "" || reached <= next {
		return nil
	}
	l, err := e.a.lane(lane)
	if err != nil {
		return err
	}
	if !l.has(path) {
		return nil // retention has deleted the segment
	}
	return errDamagedFile(path)
}

// readDamaged adds the next records of a damaged segment to a batch.
func (e *Exporter) readDamaged(ctx context.Context, r *exportedRun, d damage, b *batch) error {
	stretches, err := e.a.stretchesOf(r.key)
	if err != nil {
		return err
	}

	r.next = max(r.next, d.Records.first)
	resumeAt := d.Records.next // where to resume if the next record is lost
	for _, st := range stretches {
		intact, ok := st.intact().within(recordRange{r.next, d.Records.next})
		if ok && intact.first == r.next {
			return e.readStretch(ctx, r, st, intact.next, b)
		}
		if ok {
			resumeAt = min(resumeAt, intact.first)
		}
	}

	if d.State == damageOpen && holdingOf(stretches).deleted < resumeAt {
		return errDamagedFile(d.Name)
	}
	r.next = resumeAt
	return nil
}

// readStretch reads from a segment of any lane, and adds the run's next records before until to a batch.
func (e *Exporter) readStretch(
	ctx context.Context, r *exportedRun, st laneStretch, until uint64, b *batch,
) error {
	from := laneReader{r.log.recordReader, cursor{run: r.key.run, segments: []segment{st.segment}}}
	c := &from.cursor
	defer c.close()
	if r.detour.path == st.path {
		c.at = r.detour
	}
	r.detour = position{}

	for r.next < until && !b.full() {
		before := c.at.end
		entry, err := from.next(ctx, &selector{})
		if err != nil {
			return err
		}

		reached := until
		if entry != nil {
			reached = min(entry.ID.Seq, until)
		}
		if reached > r.next && c.skipped != "" {
			return errDamagedFile(c.skipped)
		}
		c.skipped = ""

		switch {
		case reached == until:
			r.next = until
			return nil
		case reached >= r.next:
			r.next, b.bytes = reached+1, b.bytes+c.at.end-before
			b.entries = append(b.entries, *entry)
		}
	}

	r.detour = c.at
	return nil
}

func errDamagedFile(name string) error {
	return fault.New(fault.Unavailable, "cannot read all audit records in file %s: %s", name, repairAdvice)
}
