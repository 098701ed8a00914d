package gate

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// IdleError indicates that access has ended because the connection was idle for its route's idle_timeout.
type IdleError struct{ Timeout time.Duration }

func (e *IdleError) Error() string {
	return "ended by the idle timeout after " + phrase.Duration(e.Timeout) + " of inactivity"
}

// IdleTimer ends a connection that has had no activity for some time (docs/connections.md). Each protocol
// decides what counts as activity, and reports it with Touch, or with Begin and End. These three methods take
// no lock, and do nothing on a nil IdleTimer. Without a timeout, no timer runs and no clock is read.
type IdleTimer struct {
	expire  func(cause error)
	created time.Time // the monotonic time base, so that wall clock jumps do not close connections

	timeout atomic.Int64 // a time.Duration, or 0 if disabled; written with mu held
	last    atomic.Int64 // the time from created to the last activity
	busy    atomic.Int64 // operations between Begin and End

	mu    sync.Mutex
	timer *time.Timer
}

// NewIdleTimer returns a timer without a timeout. It calls expire, which must not block, with an *IdleError.
func NewIdleTimer(expire func(cause error)) *IdleTimer {
	return &IdleTimer{expire: expire, created: time.Now()}
}

// Touch reports activity.
func (t *IdleTimer) Touch() {
	if t != nil && t.timeout.Load() != 0 {
		t.last.Store(int64(time.Since(t.created)))
	}
}

// Begin reports activity that lasts until the matching End, such as a statement. Operations may overlap.
func (t *IdleTimer) Begin() {
	if t != nil {
		t.busy.Add(1)
	}
}

// End reports that an operation is over.
func (t *IdleTimer) End() {
	if t != nil {
		t.Touch() // before decrementing busy, so that check does not count a long operation as idle time
		t.busy.Add(-1)
	}
}

// SetTimeout changes the timeout. Zero disables it. If it was disabled, the idle time starts now.
func (t *IdleTimer) SetTimeout(timeout time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.timeout.Swap(int64(timeout)) == 0 {
		t.Touch()
	}
	t.check()
}

// check ends the connection if it has timed out, and otherwise schedules the next check. The caller must hold
// mu.
func (t *IdleTimer) check() {
	if t.timer != nil {
		t.timer.Stop()
	}
	timeout := time.Duration(t.timeout.Load())
	if timeout == 0 {
		return
	}

	var idle time.Duration
	if now := time.Since(t.created); t.busy.Load() == 0 {
		idle = max(0, now-time.Duration(t.last.Load()))
	}
	if idle >= timeout {
		t.expire(&IdleError{Timeout: timeout})
		return
	}

	t.timer = time.AfterFunc(timeout-idle, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.check()
	})
}

// WatchIdle enforces the route's idle_timeout on a tunnel, including later changes to it. Only the node that
// connects to the server calls it, because a relaying node cannot recognize keep-alives or statements.
func (p *Permit) WatchIdle() *IdleTimer {
	c := p.connection
	timer := NewIdleTimer(c.cancel)

	c.mu.Lock()
	c.idle = timer
	c.mu.Unlock()

	p.updateIdleTimeout()
	return timer
}

// updateIdleTimeout applies the idle timeout from the newest view, if WatchIdle has been called.
func (p *Permit) updateIdleTimeout() {
	c := p.connection
	if c == nil {
		return
	}

	c.mu.Lock() // lock before reading the view, so that an older view cannot overwrite a newer one
	defer c.mu.Unlock()
	if c.idle == nil {
		return
	}
	if route := p.gate.Rematch(p.gate.cfg.View(), p.request); route != nil {
		c.idle.SetTimeout(time.Duration(route.IdleTimeout))
	}
}

func (c *connection) stopIdleTimer() {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.idle != nil {
		c.idle.SetTimeout(0)
		c.idle = nil
	}
}
