// Package txntest provides helpers shared by the tests of all store engines.
package txntest

import (
	"context"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
)

// stepTimeout limits each step. A working store never reaches it, even on a busy machine.
const stepTimeout = 2 * time.Minute

// Put returns a transaction that writes the given alternating keys and values.
func Put(pairs ...string) store.Txn {
	var t store.Txn
	for i := 0; i < len(pairs); i += 2 {
		t.Puts = append(t.Puts, store.Entry{Key: pairs[i], Value: []byte(pairs[i+1])})
	}
	return t
}

// Commit commits a transaction, or fails the test.
func Commit(t testing.TB, s store.Store, txn store.Txn) store.Revision {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), stepTimeout)
	defer cancel()

	rev, err := s.Commit(ctx, txn)
	if err != nil {
		t.Fatalf("commit: %v", err)
	}
	return rev
}

// Wait waits until a reader reaches a revision, or fails the test.
func Wait(t testing.TB, r store.Reader, at store.Revision) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), stepTimeout)
	defer cancel()

	if err := r.Wait(ctx, at); err != nil {
		t.Fatalf("wait for %v: %v", at, err)
	}
}
