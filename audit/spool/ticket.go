package spool

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// syncEvery is how long after another one a sync begins, unless as many wait for it before.
const syncEvery = time.Millisecond

// batch is what one sync makes durable. err is set before done is closed.
type batch struct {
	done    chan struct{}
	err     error
	waiting atomic.Int64 // how many wait for it
	// The sync begins when so many wait as waited for the one before, or at the time due if anybody does.
	enough int64
	due    time.Time
}

// next returns the batch after b, whose sync begins now.
func (b *batch) next() *batch {
	return &batch{done: make(chan struct{}), enough: max(1, b.waiting.Load()), due: time.Now().Add(syncEvery)}
}

// Ticket is held for a record that was appended. The zero Ticket holds nothing: only Append makes one.
type Ticket struct {
	spool *Spool
	batch *batch
	run   string
	seq   uint64
}

// ID names the record; it is known before the record is durable.
func (t Ticket) ID() audit.ID {
	return audit.ID{Node: t.spool.cfg.Node, Run: t.run, Seq: t.seq}
}

// Done is closed once the record is on disk, or will never be: Err tells which. To call it has the record
// written now, instead of within 25 ms.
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

// Err is nil if the record is on disk, of kind Unavailable if it could not be written. It must not be called
// before Done is closed.
func (t Ticket) Err() error { return t.batch.err }

// Wait returns nil once the record is on disk, and an error of kind Unavailable if it could not be written or
// ctx ended first. In that last case the record may still become durable.
func (t Ticket) Wait(ctx context.Context) error {
	select {
	case <-t.Done():
		return t.Err()
	case <-ctx.Done():
		return fmt.Errorf("wait for audit record %s: %w", t.ID(), ctx.Err())
	}
}
