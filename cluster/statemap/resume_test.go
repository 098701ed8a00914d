package statemap

import (
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
)

// A watch reads its next change outside the lock, so a concurrent commit may evict that change from the
// history.
func TestChangeStaysIntactAfterHistoryEviction(t *testing.T) {
	at := func(index uint64) store.Revision { return store.Revision{Epoch: 1, Index: index} }
	m := New(at(1), 3)
	commit := func(index uint64) {
		txn := m.Current().Edit()
		changed := txn.Write([]store.Entry{{Key: "a"}}, nil, at(index))
		m.Publish(txn.Commit(at(index)), []store.Change{{Revision: at(index), Entries: changed}})
	}

	for index := uint64(2); index <= 4; index++ {
		commit(index)
	}

	// Run many rounds, because the history is reallocated only in some of them.
	for oldest := uint64(2); oldest < 20; oldest++ {
		change, _, _ := m.resume(&cursor{at: at(oldest - 1)})
		commit(oldest + 3)
		if change == nil || change.Revision != at(oldest) || len(change.Entries) != 1 {
			t.Fatalf("change after %v = %+v, want the next revision with its one entry", at(oldest-1), change)
		}
	}
}
