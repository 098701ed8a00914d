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

// Events records any number of events with one sync. First it waits for as long as their size demands. If ctx
// ends that wait, it returns the cause and has recorded nothing. The ctx must end with that of the permit.
func (r *Recorder) Events(ctx context.Context, events ...Event) error {
	for rest, burst := costOf(events)-r.pace.Burst(), r.pace.Burst(); rest > 0; rest -= burst {
		if err := r.wait(ctx, min(rest, burst)); err != nil {
			return err
		}
	}
	return r.write(events...)
}

// Later returns at once. The event is written with the next one, or after a second, so a crash can lose it.
// It is not slowed: use it only to say how something has ended that has an event already.
func (r *Recorder) Later(name string, detail map[string]string) {
	l := &r.later
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.events = append(l.events, event(name, detail)); len(l.events) == 1 {
		l.timer = time.AfterFunc(laterWithin, func() { _ = r.write() }) // the next call returns the error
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
