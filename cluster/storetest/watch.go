package storetest

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func testWatchFromNothing(t *testing.T, h ReaderHarness) {
	w := follow(testContext(t), h.Reader, store.Revision{})
	if c := w.next(t); !c.Reset || len(c.Entries) != 0 {
		t.Fatalf("first change of an empty state = %+v, want an empty reset", c)
	}

	r1 := mustCommit(t, h.Commit, put("b", "1", "a", "1"))
	if c := w.next(t); c.Revision != r1 || c.Reset || render(c.Entries) != fmt.Sprintf("a=1@%v b=1@%v", r1, r1) {
		t.Errorf("change of the first commit = %+v, want a and b written at its revision", c)
	}

	r2 := mustCommit(t, h.Commit, put("c", "2"))
	mustWait(t, h.Reader, r2)
	late := follow(testContext(t), h.Reader, store.Revision{})
	if c := late.next(t); !c.Reset || c.Revision.Before(r2) ||
		render(c.Entries) != fmt.Sprintf("a=1@%v b=1@%v c=2@%v", r1, r1, r2) {
		t.Errorf("first change of a late watch = %+v, want a reset with all three keys at %v or later", c, r2)
	}
}

func testWatchShowsDeletions(t *testing.T, h ReaderHarness) {
	r1 := mustCommit(t, h.Commit, put("a", "1", "b", "1", "c", "1"))
	w := follow(testContext(t), h.Reader, r1)
	r2 := mustCommit(t, h.Commit, store.Txn{Puts: []store.Entry{{Key: "b", Value: []byte("2")}},
		Deletes: []string{"c", "a", "absent"}})
	if c := w.next(t); c.Reset || c.Revision != r2 ||
		render(c.Entries) != fmt.Sprintf("-a@%v b=2@%v -c@%v", r2, r2, r2) {
		t.Errorf("change = %+v, want a and c deleted, b written, and no entry for the absent key", c)
	}
}

func testWatchesSeeWholeCommits(t *testing.T, h ReaderHarness) {
	const commits, watchers = 120, 4
	ctx := testContext(t)
	last := make(chan store.Revision, watchers)
	var wg sync.WaitGroup

	for range watchers {
		w := follow(ctx, h.Reader, store.Revision{})
		wg.Go(func() {
			var r replayed
			var until store.Revision
			ask := last
			for until.IsZero() || r.at.Before(until) {
				select {
				case until = <-ask:
					ask = nil // take only one value, and leave the rest for the other watchers
				case c := <-w.changes:
					if err := r.apply(c); err != nil {
						t.Errorf("the watch yielded an invalid change: %v", err)
						return
					}
					// Each commit writes the same number to x/a and x/b, so a partial commit would make them differ.
					if a, b := r.state["x/a"], r.state["x/b"]; string(a.Value) != string(b.Value) ||
						a.Revision != b.Revision {
						t.Errorf("change %v contains a partial commit: %s; want x/a and x/b to match",
							c.Revision, render(c.Entries))
						return
					}
				case err := <-w.failed:
					t.Errorf("the watch failed: %v", err)
					return
				}
			}

			entries, at, err := h.Reader.List(ctx, "")
			if diff := r.differs(entries); err != nil || at != r.at || diff != "" {
				t.Errorf("the state replayed to %v differs from List at %v: %s (error: %v)", r.at, at, diff, err)
			}
		})
	}

	var rev store.Revision
	for i := range commits {
		txn := put("x/a", strconv.Itoa(i), "x/b", strconv.Itoa(i), "y/"+strconv.Itoa(rand.IntN(8)), "v")
		if i%3 == 0 {
			txn = store.Txn{Deletes: []string{"x/a", "x/b", "y/" + strconv.Itoa(rand.IntN(8))}}
		}
		var err error
		if rev, err = h.Commit(ctx, txn); err != nil {
			t.Errorf("commit: %v", err)
			break
		}
	}

	for range watchers {
		last <- rev
	}
	wg.Wait()
}

func testWatchAfterDiscardedHistory(t *testing.T, h ReaderHarness) {
	if h.Forget == nil {
		t.Skip("this harness cannot discard the reader's history")
	}
	old := mustCommit(t, h.Commit, put("k", "1"))
	rev := mustCommit(t, h.Commit, put("k", "2"))
	mustWait(t, h.Reader, rev)
	h.Forget(t)

	var r replayed
	if err := r.apply(follow(testContext(t), h.Reader, old).next(t)); err != nil {
		t.Fatalf("watch from a discarded revision did not start with a valid reset: %v", err)
	}
	if e := r.state["k"]; string(e.Value) != "2" || e.Revision != rev {
		t.Errorf("k after the reset = %+v, want value 2 at revision %v", e, rev)
	}
}

func testWatchEndsOnClose(t *testing.T, h ReaderHarness) {
	w := follow(testContext(t), h.Reader, store.Revision{})
	w.next(t)
	h.Reopen(t)
	wantKind(t, "watch of a reader that closed", w.end(t), fault.Unavailable)
}
