package spool

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// syncEvery is the minimum interval between the starts of two syncs. A sync starts sooner if as many callers
// are waiting for it as waited for the previous sync.
const syncEvery = time.Millisecond

// batch is a group of records that one sync makes durable. err is set before done is closed.
type batch struct {
	done    chan struct{}
	err     error
	waiting atomic.Int64 // number of callers waiting for the sync
	// The sync starts as soon as the batch has as many waiters as the previous batch had. With fewer waiters,
	// but at least one, it starts at the due time.
	enough int64
	due    time.Time
}

// next returns the batch that follows b. It is called when b's sync starts.
func (b *batch) next() *batch {
	return &batch{done: make(chan struct{}), enough: max(1, b.waiting.Load()), due: time.Now().Add(syncEvery)}
}

// Ticket tracks whether an appended record is durable. Only Append creates valid Tickets; the zero value is
// not usable.
type Ticket struct {
	spool *Spool
	batch *batch
	run   string
	seq   uint64
}

// ID returns the record's ID, which is known before the record is durable.
func (t Ticket) ID() audit.ID {
	return audit.ID{Node: t.spool.cfg.Node, Run: t.run, Seq: t.seq}
}

// Done returns a channel that is closed once the record is on disk or the write has failed; Err reports
// which. Calling Done triggers the write, which could otherwise be delayed by up to 25 ms.
func (t Ticket) Done() <-chan struct{} {
	select {
	case <-t.batch.done:
		return t.batch.done
	default:
	}
	switch n := t.batch.waiting.Add(1); {
	case n == t.batch.enough:
		wait.Signal(t.spool.wake)
	case n == 1:
		t.spool.linger.Reset(time.Until(t.batch.due))
	}
	return t.batch.done
}

// Err returns nil if the record is on disk, and an error of kind Unavailable if it could not be written. It
// must not be called before Done is closed.
func (t Ticket) Err() error { return t.batch.err }

// Wait blocks until the record is on disk. It returns an error of kind Unavailable if the write fails or ctx
// is done first. In the latter case, the record may still become durable.
func (t Ticket) Wait(ctx context.Context) error {
	select {
	case <-t.Done():
		return t.Err()
	case <-ctx.Done():
		return fmt.Errorf("wait for audit record %s: %w", t.ID(), ctx.Err())
	}
}
