package txn

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// The leader's spool is one disk, and its machine may never return. So a record stays pending until an
// aggregator has it, and the next leader writes it again otherwise.

const (
	// shipWithin is how long the answer to an action waits for an aggregator.
	shipWithin = time.Second
	shipLook   = 2 * time.Millisecond
	// maxUnshipped is how many commits may be pending before the leader's spool alone must do. It leaves room
	// below maxPending for records that are in no spool.
	maxUnshipped = 500
)

// shipping is an AuditLog that sends its records to an aggregator.
type shipping interface {
	// Ship hurries. The result reports whether an aggregator has all that was recorded before.
	Ship() (stored func() bool)
	// Lag is for how long records have waited without an aggregator taking any.
	Lag() time.Duration
}

// ship returns what reports that all records written until now are as safe as they will get.
func (w *Writer) ship() (safe func() bool) {
	log, ok := w.AuditLog.(shipping)
	if !ok {
		return func() bool { return true }
	}
	stored := log.Ship()
	return func() bool { return stored() || !w.hasAggregator() }
}

func (w *Writer) hasAggregator() bool {
	v := w.Source.Load()
	return v != nil && len(v.Keyring.Aggregators()) > 0
}

// awaitShipped reports whether safe has become true. While aggregators take nothing, it does not wait.
func (w *Writer) awaitShipped(ctx context.Context, safe func() bool) bool {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shipWithin)
	defer cancel()
	for range wait.NowAndTicks(ctx, shipLook) {
		if safe() {
			return true
		}
		if log, ok := w.AuditLog.(shipping); ok && log.Lag() > 2*shipWithin {
			break
		}
	}
	return false
}
