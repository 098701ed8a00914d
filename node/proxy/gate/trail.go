package gate

import (
	"cmp"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// A short request produces a single audit record (docs/decisions/0042-a-short-request-has-one-record.md).
const (
	holdFor = 25 * time.Millisecond // how long a decision's record is held back for the response
	// onTime is how much longer than expected a response may take before it needs a separate outcome record.
	onTime = 100 * time.Millisecond
)

// Outcome describes how a request ended. The zero value means that the outcome is unknown.
type Outcome struct {
	Status            int
	BytesIn, BytesOut int64
	Duration          time.Duration
	Receipt           string // the receipt from the application
	Upstream          string // the upstream that responded; if empty, Request.Upstream
	Reason            string // why the response was incomplete or reported a failure; otherwise empty
	cause             string // the code for Reason, if access has ended
}

func (o *Outcome) addTo(rec *audit.Record) {
	rec.Status, rec.BytesIn, rec.BytesOut, rec.UpstreamReceipt = o.Status, o.BytesIn, o.BytesOut, o.Receipt
	rec.DurationMS = float64(o.Duration.Microseconds()) / 1000
	rec.Destination = cmp.Or(o.Upstream, rec.Destination)
}

// trail writes the audit records of one request: the decision, and a separate outcome record if the
// decision's record does not include the outcome.
type trail struct {
	gate    *Gate
	request *Request
	settled atomic.Bool // settled is set once sync no longer needs to wait for the record.
	denied  bool

	unconfirmed atomic.Bool           // the server has accepted a login, and no record says so yet
	login       atomic.Pointer[login] // nil unless Authorize has allowed an account

	mu        sync.Mutex
	held      *audit.Record // the decision's record, until it is appended
	forwarded bool          // the application may have received the request
	expected  Outcome       // the outcome included in the decision's record
	ticket    spool.Ticket  // zero if the record was not appended
	err       error         // why the record is missing, in which case no response may be sent

	counts map[string]int // the number of shells, commands and statements, by event name
}

// begin builds the record of a decision, and holds it without appending it.
func (t *trail) begin(g *Gate, r *Request, v *verdict, now time.Time) {
	decision := audit.Allow
	if v.err != nil {
		decision, t.denied = audit.Deny, true
	}
	t.gate, t.request, t.held = g, r, g.records.Get().(*audit.Record)
	g.describe(t.held, r, decision, now)
	v.addTo(t.held, r)
	g.cfg.Decided.Observe(g.cfg.Now().Sub(now).Seconds())
}

// DecisionID returns the ID of the decision's record. It is zero until the record has been appended to the
// audit log.
func (t *trail) DecisionID() audit.ID {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ticket == (spool.Ticket{}) {
		return audit.ID{}
	}
	return t.ticket.ID()
}

// expect adds the expected outcome to the decision's record, if that record is still held.
func (t *trail) expect(o Outcome) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.held != nil {
		o.addTo(t.held)
		t.expected = o
	}
}

// append appends the decision's record to the spool, if it is still held. If the spool has no room, append
// returns an error, unless the route serves without records. The missing record is counted as a gap if the
// route serves without records, or if the application may have received the request.
func (t *trail) append() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.held == nil {
		return t.err
	}
	ticket, err := t.gate.cfg.Spool.Append(t.held)
	t.gate.records.Put(t.held)
	t.held = nil
	if err != nil {
		t.fail(err, fault.KindOf(err).String(), t.forwarded)
	} else {
		t.ticket = ticket
	}
	return t.err
}

// fail handles a missing record. The caller must hold mu.
func (t *trail) fail(err error, reason string, count bool) {
	route := t.request.Route
	if count || route.ServeUnrecorded() {
		t.gate.cfg.Spool.Gap(route.Name, reason)
	}
	if route.ServeUnrecorded() {
		t.settled.Store(true)
	} else {
		t.err = fmt.Errorf("%w: %w", ErrNotRecorded, err)
	}
}

// sync appends the decision's record and calls wait, which is Gate.await or Gate.awaitOverdue. If the route
// serves without records, sync returns nil even if the record is missing.
func (t *trail) sync(wait func(spool.Ticket) error) error {
	if err := t.append(); err != nil {
		return err
	}
	if t.settled.Load() {
		return nil
	}
	// Wait without holding mu, because youngPermits.sweep needs it and would stall for all permits.
	err := wait(t.ticket)
	t.mu.Lock()
	defer t.mu.Unlock()
	if err != nil {
		t.fail(err, "not_durable", false)
	}
	t.settled.Store(t.err == nil)
	return t.err
}

// Close records the request's outcome, unless the decision's record already includes it. It does not wait for
// the disk.
func (t *trail) Close(o Outcome) {
	if o.Reason == "" {
		t.expect(o)
	}
	_ = t.append() // append itself counts a missing record
	onSchedule := o
	onSchedule.Duration = t.expected.Duration
	asExpected := onSchedule == t.expected && o.Duration-t.expected.Duration < onTime
	if t.ticket == (spool.Ticket{}) || asExpected && !t.unconfirmed.Load() {
		return
	}
	cfg, r := &t.gate.cfg, t.request
	rec := audit.Record{
		Kind: audit.KindOutcome, Time: cfg.Now(), RequestID: r.ID, Route: r.Route.Name, DecisionID: t.ticket.ID(),
		Region: cfg.Region, Reason: o.Reason, Detail: t.countsAsDetail(),
	}
	o.addTo(&rec)
	addDetail(&rec, diag.DetailCause, o.cause)

	// Rebuild the decision's record, so that short requests avoid the cost of retaining it.
	var decision audit.Record
	t.gate.describe(&decision, r, audit.Allow, rec.Time)
	auditfacts.CopyRequest(&rec, &decision)
	t.confirmLogin(&rec)
	if t.denied {
		rec = rec.With(auditfacts.DetailDenied, "yes")
	}

	if _, err := cfg.Spool.Append(&rec); err != nil {
		cfg.Spool.Gap(rec.Route, "outcome") // only the outcome is lost, not the decision
	}
}
