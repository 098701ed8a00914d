package gate

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Event is something that happened during a request. It is recorded as an outcome with the request's ID and
// actor, but without the decision's ID. Package node/proxy/recording numbers events and splits
// text to fit.
type Event struct {
	Detail  map[string]string // must include audit.DetailEvent; at most maxEventDetail bytes
	Content []byte            // at most audit.MaxContent bytes; omitted unless the route records content

	// KeepContent records the content even if the route does not record content. It is for text that would go
	// in Detail, except that not all administrators may read it.
	KeepContent bool
}

// maxEventDetail limits the total size of an event's detail names and values, so that the record is not
// truncated even if every byte is escaped.
const maxEventDetail = 8<<10 + 256

// maxFullness is the fraction of the spool that events may fill, so that one command cannot block all routes.
const maxFullness = 0.5

// maxUnsynced is how many unsynced bytes one call may leave in the spool's memory, which all routes share. A
// short event counts as 1 KiB.
const maxUnsynced = 1 << 20

// RecordsContent reports whether this node forwards the request, and the route had audit.content set when the
// request was admitted. Only the protocol knows where the request is forwarded to, and it must write events
// only if the destination is the application. If the destination is another node, that node records the
// content according to its own view.
func (p *Permit) RecordsContent() bool { return p.request.Forwarded && p.request.Route.Audit.Content }

// Record writes events after the decision's record. It returns nil if they are on disk and access has not
// ended. Otherwise it returns ErrNotRecorded or the result of Err, and the request must end. A route that
// serves without records counts a gap instead of failing. A node that does not forward the request writes no
// events.
func (p *Permit) Record(events ...Event) error {
	if err := p.append(); err != nil {
		return err
	}
	if r := p.request; r.Forwarded {
		if err := p.writeEvents(events); err != nil && !r.Route.ServeUnrecorded() {
			return fmt.Errorf("%w: %w", ErrNotRecorded, err)
		} else if err != nil {
			p.gate.cfg.Spool.Gap(r.Route.Name, p.eventGapReason())
		}
	}
	return p.Sync(Outcome{})
}

func (p *Permit) writeEvents(events []Event) error {
	g, r := p.gate, p.request
	if g.cfg.Spool.Fullness() >= maxFullness {
		return fault.New(fault.Exhausted, "the audit spool is half full, and takes no more events")
	}
	if err := g.cfg.Spool.AdmitsAnonymous(); err != nil && r.Caller.Session == nil {
		return err
	}

	var decision audit.Record
	g.describe(&decision, r, audit.Allow, g.cfg.Now())
	unsynced := 0
	for i, e := range events {
		if err := e.check(); err != nil {
			return err
		}

		rec := audit.Record{
			Kind: audit.KindOutcome, Time: decision.Time, RequestID: r.ID, Route: r.Route.Name, Actor: decision.Actor,
			SourceIP: decision.SourceIP, Region: g.cfg.Region, Detail: e.Detail,
		}
		if len(e.Content) > 0 && (e.KeepContent || p.RecordsContent()) {
			rec.SetContent(e.Content)
		}
		if r.Route.SSH != nil && len(e.Content) == 0 {
			p.nameTarget(&rec, &decision)
		}

		confirms := p.confirmLogin(&rec)
		ticket, err := g.cfg.Spool.Append(&rec)
		if err != nil {
			return err
		}
		if confirms {
			p.unconfirmed.Store(false)
		}

		p.count(e)
		unsynced += max(e.detailSize()+len(e.Content), 1<<10)
		// The spool writes in order, so waiting for the last is enough.
		if unsynced >= maxUnsynced || i == len(events)-1 {
			if err := g.await(ticket); err != nil {
				return err
			}
			unsynced = 0
		}
	}
	return nil
}

// nameTarget adds the server and the account to an SSH event, so that a reader or a SIEM can tell where a
// command ran without looking up the decision.
func (p *Permit) nameTarget(event, decision *audit.Record) {
	event.Destination = p.request.Upstream
	addDetail(event, "account", p.current().Op.Account)

	if p.request.Route.IsFleet() {
		event.Host = decision.Host
		addDetail(event, "server", decision.Detail["server"])
	}
}

// count tallies shells, commands and statements for the outcome record, so that its readers need not search
// all events.
func (t *trail) count(e Event) {
	name, part := e.Detail[audit.DetailEvent], e.Detail["part"]
	first := part == "" || strings.HasPrefix(part, "1/") // a long command has several events
	if !first || name != "shell" && name != "command" && name != "statement" {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.counts == nil {
		t.counts = map[string]int{}
	}
	t.counts[name]++
}

// countsAsDetail returns the counts as the details "shells", "commands" and "statements", or nil if nothing
// was counted.
func (t *trail) countsAsDetail() map[string]string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.counts == nil {
		return nil
	}
	detail := map[string]string{}
	for name, n := range t.counts {
		detail[name+"s"] = strconv.Itoa(n)
	}
	return detail
}

func (e Event) detailSize() (size int) {
	for name, value := range e.Detail {
		size += len(name) + len(value)
	}
	return size
}

func (e Event) check() error {
	if e.Detail[audit.DetailEvent] == "" || e.detailSize() > maxEventDetail ||
		len(e.Content) > audit.MaxContent {
		return fault.New(fault.Internal, "an event has no name, or is too long")
	}
	return nil
}
