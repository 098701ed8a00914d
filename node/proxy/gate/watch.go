package gate

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

// Most requests finish within milliseconds. Such requests need no context, timer or session.Live entry of
// their own, because Sync checks for a newer view before the response starts. A permit is therefore watched
// only once it is older than holdFor, when there is a newer view, or when a caller waits on its context
// (docs/decisions/0058-one-gate-for-all-protocols.md).
//
// As a result, iapmesh_live_open omits most short requests.

// lazyContext is the context of a Permit. Until it is watched, it delegates to the context passed to Admit.
type lazyContext struct {
	permit  *Permit
	parent  context.Context
	watched atomic.Pointer[watch]

	mu     sync.Mutex // held while setting watched
	closed atomic.Bool
}

// watch is a permit's entry in session.Live.
type watch struct {
	ctx     context.Context
	release func()
	stop    func() bool // prevents Protocol.Interrupt from being called
}

func (c *lazyContext) current() context.Context {
	if w := c.watched.Load(); w != nil {
		return w.ctx
	}
	return c.parent
}

func (c *lazyContext) Deadline() (time.Time, bool) { return c.parent.Deadline() }
func (c *lazyContext) Value(key any) any           { return c.current().Value(key) }
func (c *lazyContext) Done() <-chan struct{}       { return c.watch().ctx.Done() }

func (c *lazyContext) Err() error {
	if c.closed.Load() {
		c.watch()
	}
	return c.current().Err()
}

// watch registers the permit with session.Live, which immediately checks it against the newest view.
func (c *lazyContext) watch() *watch {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := c.watched.Load()
	if w != nil {
		return w
	}

	w = new(watch)
	if p := c.permit; c.closed.Load() {
		w.ctx, w.release = context.WithCancel(c.parent)
		w.release()
	} else {
		w.ctx, w.release = p.gate.cfg.Live.Register(c.parent, p.entry())
		w.stop = context.AfterFunc(w.ctx, func() {
			if endedBy(w.ctx) != nil {
				p.request.Protocol.Interrupt()
			}
		})
	}

	c.watched.Store(w)
	return w
}

// close cancels the context. Subsequent calls do nothing.
func (c *lazyContext) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w := c.watched.Load(); !c.closed.Swap(true) && w != nil {
		w.stop()
		w.release()
	}
}

func (p *Permit) entry() session.Entry {
	r := p.request
	e := session.Entry{
		View: r.View, Session: r.Caller.Session, Route: r.Route, Stream: r.Stream, Decide: p.redecide,
		Temporary: p.member.groups(),
	}
	if isService(e.Session) {
		e.Holds = p.recheckService
	} else {
		e.Renew = p.renew
	}
	return e
}

// youngPermits is the list of open permits that were granted less than holdFor ago. They share one timer.
type youngPermits struct {
	mu    sync.Mutex
	ring  listNode // the list's sentinel; ring.next is the oldest permit
	armed bool     // a sweep is scheduled
}

// listNode is a permit's node in the youngPermits list. It is guarded by youngPermits.mu.
type listNode struct {
	prev, next *listNode // nil if the permit is not in the list
	permit     *Permit
	due        time.Time
}

func (y *youngPermits) add(p *Permit) {
	at := &p.place
	at.permit, at.due = p, time.Now().Add(holdFor)
	y.mu.Lock()
	defer y.mu.Unlock()
	at.prev, at.next = y.ring.prev, &y.ring
	at.prev.next, y.ring.prev = at, at
	if !y.armed {
		y.armed = true
		time.AfterFunc(holdFor, y.sweep)
	}
}

func (y *youngPermits) remove(p *Permit) {
	y.mu.Lock()
	defer y.mu.Unlock()
	p.place.unlink()
}

func (at *listNode) unlink() {
	if at.next != nil {
		at.prev.next, at.next.prev = at.next, at.prev
		at.prev, at.next = nil, nil
	}
}

// sweep starts watching the permits that are older than holdFor, and appends their decision records.
func (y *youngPermits) sweep() {
	var old []*Permit
	y.mu.Lock()
	for now := time.Now(); y.ring.next != &y.ring && !y.ring.next.due.After(now); y.ring.next.unlink() {
		old = append(old, y.ring.next.permit)
	}
	if y.armed = y.ring.next != &y.ring; y.armed {
		time.AfterFunc(time.Until(y.ring.next.due), y.sweep)
	}
	y.mu.Unlock()
	for _, p := range old {
		_ = p.append() // Sync returns the error
		p.ctx.watch()
	}
}
