// Package storetest is the conformance suite for implementations of cluster/store. Run tests storage engines
// (cluster/raftstore and cluster/etcdstore), and RunReader tests followers (cluster/replica). An engine that
// passes is considered correct, so callers may rely only on behavior that is tested here. Reads are
// implemented by cluster/statemap, whose own tests cover them in more detail.
//
// Each test gets a new harness, and all tests run in parallel. The harness can restart an engine or make it
// discard its history. Everything else goes through the cluster/store interfaces.
package storetest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// waitTimeout limits every wait in the suite. It is long enough that a working engine never reaches it, even
// on a loaded machine.
const waitTimeout = 5 * time.Minute

// Harness wraps an engine under test. The engine must start out empty and ready to commit.
type Harness struct {
	Store store.Store
	// Reopen closes the engine, which ends its watches, and reopens it on the same data, ready to commit.
	Reopen func(t *testing.T) store.Store
	// Forget discards the engine's history, so that a Watch cannot resume from any revision older than the
	// current one. It may commit keys under "forget/" to achieve that. Unless Forget is called, the engine must
	// retain at least the last 16 changes.
	Forget func(t *testing.T)
}

// ReaderHarness wraps a reader under test. The reader must start out connected to an empty source.
type ReaderHarness struct {
	Reader store.Reader
	// Commit commits a transaction at the source. The reader receives the change asynchronously.
	Commit func(ctx context.Context, t store.Txn) (store.Revision, error)
	// Reopen closes the reader and reopens it on its persisted data. The source may be unavailable during and
	// after the restart.
	Reopen func(t *testing.T) store.Reader
	// Forget is like Harness.Forget. If it is nil, the tests that need it are skipped.
	Forget func(t *testing.T)
}

// Run tests that an engine conforms to store.Store. open must return a fresh engine, and close it with
// t.Cleanup.
func Run(t *testing.T, open func(t *testing.T) Harness) {
	RunReader(t, func(t *testing.T) ReaderHarness {
		h := open(t)
		return ReaderHarness{
			Reader: h.Store,
			Commit: h.Store.Commit,
			Reopen: func(t *testing.T) store.Reader { return h.Reopen(t) },
			Forget: h.Forget,
		}
	})

	for _, tc := range []struct {
		name string
		test func(t *testing.T, h Harness)
	}{
		{"guards", testGuards},
		{"a refused commit writes nothing", testRefusedWritesNothing},
		{"racing increments lose none", testRacingIncrements},
		{"racing creations: one wins", testRacingCreations},
		{"hostile sizes", testHostileSizes},
		{"the largest commit", testLargestCommit},
		{"the caller keeps its buffers", testCallerKeepsBuffers},
		{"a commit with a finished context writes nothing", testCanceledContext},
		{"sync then wait is linearizable", testSyncIsLinearizable},
		{"revisions grow across a restart", testRevisionsGrowAcrossRestart},
		{"lead gives a term that commits", testLeadCommits},
		{"lead ends with its context", testLeadEnds},
		{"lead seeks again when f returns", testLeadRestartsAfterReturn},
		{"an old term is fenced", testOldTermIsFenced},
		{"records are kept beside the map", testRecords},
		{"a watch names the changed records", testWatchRecords},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			tc.test(t, open(t))
		})
	}
}

// RunReader tests that a follower conforms to store.Reader. open must return a fresh source and reader, and
// close both with t.Cleanup.
func RunReader(t *testing.T, open func(t *testing.T) ReaderHarness) {
	for _, tc := range []struct {
		name string
		test func(t *testing.T, h ReaderHarness)
	}{
		{"get", testGet},
		{"wait", testWait},
		{"watch from nothing resets first", testWatchFromNothing},
		{"watch shows deletions", testWatchShowsDeletions},
		{"watches see whole commits in order", testWatchesSeeWholeCommits},
		{"watch after forgotten history resets", testWatchAfterDiscardedHistory},
		{"watch ends when the reader closes", testWatchEndsOnClose},
		{"a restart keeps the state", testRestartKeepsState},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			tc.test(t, open(t))
		})
	}
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	t.Cleanup(cancel)
	return ctx
}

type committer func(ctx context.Context, t store.Txn) (store.Revision, error)

// mustCommit commits txn and returns its revision. It fails the test if the commit is refused or in doubt.
func mustCommit(t *testing.T, commit committer, txn store.Txn) store.Revision {
	t.Helper()
	rev, err := commit(testContext(t), txn)
	if err != nil {
		t.Fatalf("commit: %v", err)
	}
	if rev.IsZero() {
		t.Fatal("Commit returned the zero revision, want a real one")
	}
	return rev
}

func mustWait(t *testing.T, r store.Reader, at store.Revision) {
	t.Helper()
	if err := r.Wait(testContext(t), at); err != nil {
		t.Fatalf("wait for %v: %v", at, err)
	}
}

func wantKind(t *testing.T, what string, err error, kind fault.Kind) {
	t.Helper()
	if !fault.Is(err, kind) {
		t.Fatalf("%s: error %v of kind %v, want kind %v", what, err, fault.KindOf(err), kind)
	}
}

// put returns a Txn that writes the given alternating keys and values.
func put(pairs ...string) store.Txn {
	var t store.Txn
	for i := 0; i < len(pairs); i += 2 {
		t.Puts = append(t.Puts, store.Entry{Key: pairs[i], Value: []byte(pairs[i+1])})
	}
	return t
}

// lookup is like Get, but returns a zero Entry instead of an error if the key is absent.
func lookup(ctx context.Context, r store.Reader, key string) (store.Entry, error) {
	e, err := r.Get(ctx, key)
	if fault.Is(err, fault.NotFound) {
		return store.Entry{}, nil
	}
	if err == nil && e.Key != key {
		return e, fmt.Errorf("get %q returned key %q", key, e.Key)
	}
	return e, err
}

// get is like lookup, but fails the test on an error.
func get(t *testing.T, r store.Reader, key string) store.Entry {
	t.Helper()
	e, err := lookup(testContext(t), r, key)
	if err != nil {
		t.Fatalf("get %q: %v", key, err)
	}
	return e
}

// retryable reports whether a commit that failed with err should be retried after reading the state again.
func retryable(err error) bool {
	return fault.Is(err, fault.Conflict) || errors.Is(err, store.ErrInDoubt)
}
