package gate

import (
	"time"

	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// await waits until a record is on disk. It does not end with the request: one that ended early gets a
// response, too, and not before its record is there.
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
	case <-g.late():
		return fault.New(fault.Unavailable, "audit record %s is not on disk after %s", ticket.ID(),
			g.cfg.RecordWait)
	}
}

// deadline is shared by all who begin to wait at nearly the same time.
type deadline struct {
	passed  chan struct{}
	goodFor time.Time // those who begin before then
}

// late returns a channel that is closed after RecordWait, or up to a sixteenth of it later.
func (g *Gate) late() <-chan struct{} {
	d, now := g.deadline.Load(), time.Now()
	if d == nil || now.After(d.goodFor) {
		slack, passed := g.cfg.RecordWait/16, make(chan struct{})
		time.AfterFunc(slack+g.cfg.RecordWait, func() { close(passed) })
		d = &deadline{passed, now.Add(slack)}
		g.deadline.Store(d)
	}
	return d.passed
}

// maxAhead is how long responses of routes with after_answer may go on while a record is not on disk.
const maxAhead = 25 * time.Millisecond

// unsynced is a record whose response did not wait for it.
type unsynced struct {
	ticket spool.Ticket
	due    time.Time
}

// awaitOverdue is await for a route with after_answer. It waits only for an earlier record that should be on
// disk by now. So a slow disk slows responses, and what a crash can lose is bounded.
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
