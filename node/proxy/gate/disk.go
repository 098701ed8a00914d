package gate

import (
	"time"

	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// await waits until a record is on disk. It ignores the request's context, because a request that was
// canceled still gets a response, which must not precede its record.
func (g *Gate) await(ticket spool.Ticket) error {
	done := ticket.Done()
	select {
	case <-done:
		return ticket.Err()
	default:
	}
	select {
	case <-done:
		return ticket.Err()
	case <-g.recordTimeout():
		return fault.New(fault.Unavailable, "audit record %s is not on disk after %s", ticket.ID(),
			g.cfg.RecordWait)
	}
}

// deadline is a timer shared by all requests that start waiting at nearly the same time.
type deadline struct {
	passed  chan struct{}
	goodFor time.Time // waits that start before this time can share the timer
}

// recordTimeout returns a channel that is closed after RecordWait, plus up to a sixteenth of it.
func (g *Gate) recordTimeout() <-chan struct{} {
	d, now := g.deadline.Load(), time.Now()
	if d == nil || now.After(d.goodFor) {
		slack, passed := g.cfg.RecordWait/16, make(chan struct{})
		time.AfterFunc(slack+g.cfg.RecordWait, func() { close(passed) })
		d = &deadline{passed, now.Add(slack)}
		g.deadline.Store(d)
	}
	return d.passed
}

// maxAhead is how long routes with after_answer may keep responding while a record is not yet on disk.
const maxAhead = 25 * time.Millisecond

// unsynced is an audit record that may not be on disk yet, because the response was sent without waiting for
// it.
type unsynced struct {
	ticket spool.Ticket
	due    time.Time
}

// awaitOverdue replaces await on routes with after_answer. It waits only for an earlier record that should be
// on disk by now. A slow disk therefore slows down responses, which limits how many records a crash can lose.
func (g *Gate) awaitOverdue(ticket spool.Ticket) error {
	earlier, now := g.unsynced.Load(), time.Now()
	if earlier != nil {
		if now.Before(earlier.due) {
			return nil
		}
		if err := g.await(earlier.ticket); err != nil {
			return err
		}
	}
	g.unsynced.CompareAndSwap(earlier, &unsynced{ticket, now.Add(maxAhead)})
	return nil
}
