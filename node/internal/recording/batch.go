package recording

import (
	"context"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/gate"
)

// laterWithin is how long an event of Later waits for the sync of another one.
const laterWithin = time.Second

// Event is one for Events. Its Detail names it, and belongs to the Recorder afterwards.
type Event = gate.Event

// Events records any number of events together. First it waits until the user's budget allows them. If ctx
// ends that wait, it returns the cause and has recorded nothing. The ctx must end with that of the permit.
func (r *Recorder) Events(ctx context.Context, events ...Event) error {
	if err := r.spend(ctx, events); err != nil {
		return err
	}
	return r.commit(events...)
}

// Urgent is Event without the wait for the budget. Use it at most once in a request.
func (r *Recorder) Urgent(name string, detail map[string]string) error {
	e := event(name, detail)
	r.permit.Spend(sizeOf(e))
	return r.commit(e)
}

// Later returns at once. The event is written with the next one, or after a second, so a crash can lose it.
// It is not slowed: use it only to say how something has ended that has an event already.
func (r *Recorder) Later(name string, detail map[string]string) {
	e := event(name, detail)
	r.permit.Spend(sizeOf(e)) // the next event waits for it
	l := &r.later
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, e)
	if len(l.events) == 1 {
		l.timer = time.AfterFunc(laterWithin, func() { _ = r.commit() }) // the next call returns the error
	}
}

// later holds the events of Later. It has its own lock, so that they do not wait for the disk.
type later struct {
	mu     sync.Mutex
	events []gate.Event
	timer  *time.Timer
}

func (l *later) take() []gate.Event {
	l.mu.Lock()
	defer l.mu.Unlock()
	events := l.events
	if l.events = nil; events != nil {
		l.timer.Stop()
	}
	return events
}
