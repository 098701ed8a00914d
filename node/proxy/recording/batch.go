package recording

import (
	"context"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

// laterWithin is how long an event queued by Later waits to share another event's fsync.
const laterWithin = time.Second

// Event is an event to pass to Events. Its Detail must contain the event name, and the Recorder takes
// ownership of that map.
type Event = gate.Event

// Events records any number of events together, after waiting until the user's budget allows them. If ctx is
// canceled during that wait, Events records nothing and returns the cause. ctx must be canceled when the
// permit's context is.
func (r *Recorder) Events(ctx context.Context, events ...Event) error {
	if err := r.spend(ctx, events); err != nil {
		return err
	}
	return r.commit(events...)
}

// Urgent is like Event, but does not wait for the budget. Use it at most once per request.
func (r *Recorder) Urgent(name string, detail map[string]string) error {
	e := event(name, detail)
	r.permit.Spend(sizeOf(e))
	return r.commit(e)
}

// Later queues an event and returns immediately. The event is written with the next event or after one
// second, so a crash can lose it. Later is not throttled, so use it only for the outcome of something that
// has already been recorded.
func (r *Recorder) Later(name string, detail map[string]string) {
	e := event(name, detail)
	// Charge the user's budget without waiting. If the budget is exhausted, the next event waits instead.
	r.permit.Spend(sizeOf(e))
	l := &r.later
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, e)
	if len(l.events) == 1 {
		l.timer = time.AfterFunc(laterWithin, func() { _ = r.commit() }) // the next call returns the error
	}
}

// later holds the events queued by Later. It has its own lock, so that Later does not wait for disk writes.
type later struct {
	mu     sync.Mutex
	events []gate.Event
	timer  *time.Timer
}

func (l *later) take() []gate.Event {
	l.mu.Lock()
	defer l.mu.Unlock()
	events := l.events
	l.events = nil
	if events != nil {
		l.timer.Stop()
	}
	return events
}
