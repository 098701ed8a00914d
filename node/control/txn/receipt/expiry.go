package receipt

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/rpc"
)

const (
	// life is the minimum lifetime of a receipt. The maximum is twice that, unless the leader changes.
	life = rpc.RetryWindow + 5*time.Minute

	// When either limit is exceeded, the oldest receipts are deleted early, until usage is down to half.
	maxReceipts = 4096
	maxBytes    = 16 << 20
)

// Expiry chooses the receipts to delete. It compares revisions instead of dates, so a receipt needs no
// timestamp, and the receipts of one period are deleted together. The zero value is ready to use.
type Expiry struct {
	term     store.Term
	marked   store.Revision // the newest revision when the current period began
	markedAt time.Time
	expired  store.Revision // receipts up to this revision have expired
}

// Due returns the keys of the receipts to delete, oldest first. receipts must be all receipts in the state at
// the given revision.
func (e *Expiry) Due(receipts []store.Entry, at store.Revision, term store.Term, now time.Time) []string {
	switch {
	case term != e.term: // a client may have waited for this leader, so all receipts get a new lifetime
		*e = Expiry{term: term, marked: at, markedAt: now}
	case now.Sub(e.markedAt) >= life:
		e.expired, e.marked, e.markedAt = e.marked, at, now
	}

	size, anyExpired := 0, false
	for _, r := range receipts {
		size += len(r.Value)
		anyExpired = anyExpired || !e.expired.Before(r.Revision)
	}
	full := len(receipts) > maxReceipts || size > maxBytes
	if !full && !anyExpired {
		return nil
	}

	var due []string
	byAge := func(a, b store.Entry) int { return a.Revision.Compare(b.Revision) }
	for _, r := range slices.SortedFunc(slices.Values(receipts), byAge) {
		needsRoom := full && (len(receipts)-len(due) > maxReceipts/2 || size > maxBytes/2)
		if e.expired.Before(r.Revision) && !needsRoom {
			break
		}
		due, size = append(due, r.Key), size-len(r.Value)
	}
	return due
}
