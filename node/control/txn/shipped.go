package txn

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/internal/optional"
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

// ship returns what reports that all records written until now are as safe as they will get.
func (w *Writer) ship() (safe func() bool) {
	log, ok := w.AuditLog.(optional.AuditShipper)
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
		if log, ok := w.AuditLog.(optional.AuditShipper); ok && log.Lag() > 2*shipWithin {
			break
		}
	}
	return false
}
