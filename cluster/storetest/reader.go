package storetest

import (
	"context"
	"errors"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func testGet(t *testing.T, h ReaderHarness) {
	r1 := mustCommit(t, h.Commit, put("a", "1", "empty", ""))
	mustWait(t, h.Reader, r1)

	_, err := h.Reader.Get(testContext(t), "absent")
	wantKind(t, "get of an absent key", err, fault.NotFound)
	for key, want := range map[string]string{"a": "1", "empty": ""} {
		e := get(t, h.Reader, key)
		if e.Key != key || string(e.Value) != want || e.Revision != r1 || e.Deleted {
			t.Errorf("Get(%q) = %+v, want the value %q at the commit's revision", key, e, want)
		}
	}

	r2 := mustCommit(t, h.Commit, store.Txn{Puts: []store.Entry{{Key: "empty", Value: []byte("2"),
		Revision: store.Revision{Epoch: 9, Index: 9}}}, Deletes: []string{"a", "never"}})
	mustWait(t, h.Reader, r2)
	_, err = h.Reader.Get(testContext(t), "a")
	wantKind(t, "get of a deleted key", err, fault.NotFound)
	if e := get(t, h.Reader, "empty"); string(e.Value) != "2" || e.Revision != r2 {
		t.Errorf("overwritten entry = %+v, want value 2 at revision %v", e, r2)
	}
}

func testWait(t *testing.T, h ReaderHarness) {
	rev := mustCommit(t, h.Commit, put("k", "v"))
	for _, at := range []store.Revision{{}, {Epoch: rev.Epoch - 1, Index: 1 << 40}, rev} {
		mustWait(t, h.Reader, at)
	}
	if got := string(get(t, h.Reader, "k").Value); got != "v" {
		t.Errorf("k after Wait = %q, want \"v\"", got)
	}

	ctx, cancel := context.WithCancel(testContext(t))
	for _, future := range []store.Revision{{Epoch: rev.Epoch, Index: 1 << 62},
		{Epoch: rev.Epoch + 1, Index: 1}} {
		failed := make(chan error, 1)
		go func() { failed <- h.Reader.Wait(ctx, future) }()
		select {
		case err := <-failed:
			t.Fatalf("Wait for the future revision %v returned %v, want it to block", future, err)
		default:
		}
		defer func() {
			if err := <-failed; !errors.Is(err, context.Canceled) {
				t.Errorf("Wait for %v returned %v, want context.Canceled", future, err)
			}
		}()
	}

	mustWait(t, h.Reader, mustCommit(t, h.Commit, put("k", "w")))
	cancel()
}

func testRestartKeepsState(t *testing.T, h ReaderHarness) {
	mustCommit(t, h.Commit, put("a", "1", "b", "1"))
	rev := mustCommit(t, h.Commit, store.Txn{Puts: []store.Entry{{Key: "c", Value: []byte("2")}},
		Deletes: []string{"a"}})
	mustWait(t, h.Reader, rev)
	before, _, err := h.Reader.List(testContext(t), "")
	if err != nil {
		t.Fatalf("list: %v", err)
	}

	reader := h.Reopen(t)
	mustWait(t, reader, rev)
	after, at, err := reader.List(testContext(t), "")
	if err != nil || render(after) != render(before) || at.Before(rev) {
		t.Errorf("state after a restart = %q at %v, want %q at %v or later (error: %v)",
			render(after), at, render(before), rev, err)
	}
}
