package outbox

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	attemptTimeout = 10 * time.Second
	retryPause     = time.Second
	maxBackoff     = 30 * time.Second
	drainTimeout   = 2 * time.Second
	workers        = 8 // per queue, for sign-ins and sign-outs

	// maxAge is the age after which every session that an entry refers to has expired.
	maxAge = keyring.MaxSession + 2*keyring.Skew
	// An entry that the leader rejects as invalid is also retried, because the cause may be a wrong clock.
	// After maxInvalidAge, the sign-in's token has expired and the leader will not renew it.
	maxInvalidAge = keyring.SessionTokenLife + keyring.Skew
)

func newBackoff() wait.Backoff { return wait.Backoff{First: retryPause, Max: maxBackoff} }

// Run delivers entries until ctx is canceled. It then briefly tries to drain any remaining entries, because
// the node may never restart.
func (o *Outbox) Run(ctx context.Context) error {
	defer o.start(ctx)()
	<-ctx.Done()

	draining, cancel := context.WithTimeout(context.WithoutCancel(ctx), drainTimeout)
	defer cancel()
	o.awaitEmpty(draining, slog.LevelWarn)
	return nil
}

// Drain delivers the entries of a stopped node. It returns when the outbox is empty, or logs an error if ctx
// is done first.
func (o *Outbox) Drain(ctx context.Context) {
	defer o.start(ctx)()
	o.awaitEmpty(ctx, slog.LevelError)
}

// start runs the workers until stop is called.
func (o *Outbox) start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var group sync.WaitGroup
	for k, q := range o.queues {
		n := 1
		if k == kindSignIn || k == kindSignOut {
			n = workers
		}
		for range n {
			group.Go(func() { o.work(ctx, q) })
		}
	}

	return func() {
		cancel()
		group.Wait()
	}
}

// awaitEmpty waits until the outbox is empty. If ctx is done first, it logs a message at the given level.
func (o *Outbox) awaitEmpty(ctx context.Context, level slog.Level) {
	for {
		o.mu.Lock()
		left := o.lenLocked()
		o.mu.Unlock()
		if left == 0 {
			return
		}

		if wait.For(ctx, o.emptied) != nil {
			o.quiet.Log(ctx, level, "the outbox has sign-ins or sign-outs that the leader has not accepted",
				"entries", left, "dir", o.cfg.Dir)
			return
		}
	}
}

func (o *Outbox) lenLocked() (n int) {
	for _, q := range o.queues {
		n += len(q.entries)
	}
	return n
}

// schedule puts an entry at the end of its queue.
func (o *Outbox) schedule(e *entry) {
	o.mu.Lock()
	defer o.mu.Unlock()
	q := o.queues[e.Kind]
	q.due = append(q.due, e)
	wait.Signal(q.wake)
}

// next dequeues the first due entry that is still pending. It returns nil if there is none.
func (o *Outbox) next(q *queue) *entry {
	o.mu.Lock()
	defer o.mu.Unlock()

	for len(q.due) > 0 {
		e := q.due[0]
		q.due[0] = nil
		q.due = q.due[1:]
		if q.entries[e.Key] == e {
			wait.Signal(q.wake) // wake another worker for the next entry
			return e
		}
	}
	return nil
}

func (o *Outbox) work(ctx context.Context, q *queue) {
	for ctx.Err() == nil {
		if e := o.next(q); e != nil {
			o.attempt(ctx, e)
		} else {
			_ = wait.For(ctx, q.wake) // the loop checks ctx
		}
	}
}

// attempt delivers an entry, or schedules its next attempt.
func (o *Outbox) attempt(ctx context.Context, e *entry) {
	age := o.cfg.Clock.Confirmed().Sub(e.Created)
	if age > maxAge {
		o.drop(e, "expired")
		return
	}

	err := o.deliver(ctx, e)
	if err == nil {
		o.remove(e)
		return
	}

	_ = o.save(e) // the disk may have room again; save logs its error

	level, full := slog.LevelInfo, o.Full()
	if full || age >= retrylog.Grace {
		level = slog.LevelWarn
	}
	o.quiet.Log(ctx, level, "the leader has not accepted an outbox entry yet", "kind", e.Kind,
		"error", err, "outbox_full", full)

	switch {
	case fault.Is(err, fault.Invalid) && age > maxInvalidAge:
		o.drop(e, "invalid")
	case fault.Is(err, fault.Unavailable), fault.Is(err, fault.Exhausted):
		// Other entries would fail in the same way, so the worker pauses.
		_ = wait.Sleep(ctx, retryPause) // the caller checks ctx
		o.schedule(e)
	default:
		time.AfterFunc(e.backoff.Next(), func() { o.schedule(e) })
	}
}

func (o *Outbox) drop(e *entry, reason string) {
	o.cfg.Logger.Warn("dropping an outbox entry that the leader never accepted", "kind", e.Kind,
		"reason", reason)
	o.dropped.WithLabelValues(reason).Inc()
	o.remove(e)
}
