package txn_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/control/txn"
)

// A term can end by itself while a transfer of leadership is in progress.
func TestStopLeadingIsNoOpAfterTermHasEnded(t *testing.T) {
	t.Parallel()
	w, calls := txn.New(txn.Config{Now: time.Now}), 0
	w.Lead(1, func() { calls++ })

	w.StopLeading()
	w.Lead(0, nil)
	w.StopLeading()

	if calls != 1 {
		t.Errorf("the term was given up %d times, want once", calls)
	}
}
