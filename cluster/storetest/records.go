package storetest

import (
	"context"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// recordsOf returns the engine's store.Records, or skips the test if the harness has none. In a multi-member
// cluster, only the leader serves records.
func recordsOf(t *testing.T, s store.Store) store.Records {
	t.Helper()
	r, ok := s.(store.Records)
	if !ok {
		t.Skip("this harness has no records")
	}
	return r
}

func allRecords(t *testing.T, r store.Records) map[string]string {
	t.Helper()
	all := map[string]string{}
	for e, err := range r.Records(testContext(t)) {
		if err != nil {
			t.Fatal(err)
		}
		all[e.Key] = string(e.Value)
	}
	return all
}

func testRecords(t *testing.T, h Harness) {
	records := recordsOf(t, h.Store)
	ctx := testContext(t)
	l := lead(t, h.Store)
	term := l.term(t)
	before := mustCommit(t, h.Store.Commit, put("k", "v"))

	write := store.Txn{Term: term, Puts: []store.Entry{
		{Key: "a", Value: []byte("1")}, {Key: "b", Value: []byte("2")}, {Key: "c", Value: []byte("3")}}}
	if err := records.WriteRecords(ctx, write); err != nil {
		t.Fatal(err)
	}
	if err := records.WriteRecords(ctx, store.Txn{Term: term, Puts: []store.Entry{{Key: "a",
		Value: []byte("4")}},
		Deletes: []string{"b", "absent"}}); err != nil {
		t.Fatal(err)
	}

	want := map[string]string{"a": "4", "c": "3"}
	if diff := cmp.Diff(want, allRecords(t, records)); diff != "" {
		t.Errorf("records differ (-want +got):\n%s", diff)
	}
	if value, err := records.Record(ctx, "a"); err != nil || string(value) != "4" {
		t.Errorf("Record(a) = %q, %v; want \"4\"", value, err)
	}
	if _, err := records.Record(ctx, "b"); !fault.Is(err, fault.NotFound) {
		t.Errorf("Record of a deleted key: got error %v, want NotFound", err)
	}

	for name, tc := range map[string]struct {
		txn  store.Txn
		want fault.Kind
	}{
		"another term": {store.Txn{Term: term + 1, Deletes: []string{"a"}}, fault.Conflict},
		"no term":      {store.Txn{Deletes: []string{"a"}}, fault.Invalid},
		"a guard":      {store.Txn{Term: term, Guards: []store.Guard{{Key: "a"}}}, fault.Invalid},
	} {
		if err := records.WriteRecords(ctx, tc.txn); !fault.Is(err, tc.want) {
			t.Errorf("WriteRecords with %s: got error %v, want %v", name, err, tc.want)
		}
	}

	// Records must not appear in the map or advance its revision.
	mustWait(t, h.Store, before)
	entries, at, err := h.Store.List(ctx, "")
	if err != nil || len(entries) != 1 || at != before {
		t.Errorf("the map has %d entries at %s (%v), want one at %s", len(entries), at, err, before)
	}
	l.end(t)

	again := h.Reopen(t)
	if diff := cmp.Diff(want, allRecords(t, recordsOf(t, again))); diff != "" {
		t.Errorf("records after a restart differ (-want +got):\n%s", diff)
	}
}

func testWatchRecords(t *testing.T, h Harness) {
	records := recordsOf(t, h.Store)
	watcher, ok := records.(interface {
		WatchRecords(ctx context.Context, changed func(keys []string)) error
	})
	if !ok {
		t.Skip("this engine cannot watch records")
	}
	term := lead(t, h.Store).term(t)

	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	changes := make(chan []string, 2)
	go func() {
		defer close(changes)
		_ = watcher.WatchRecords(ctx, func(keys []string) { changes <- keys })
	}()
	if keys, open := <-changes; keys != nil || !open {
		t.Fatalf("first notification = %q, want nil keys from a watch that is still running", keys)
	}

	for _, txn := range []store.Txn{
		{Term: term, Puts: []store.Entry{{Key: "a", Value: []byte("1")}}},
		{Term: term, Deletes: []string{"a"}},
	} {
		if err := records.WriteRecords(ctx, txn); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff([]string{"a"}, <-changes); diff != "" {
			t.Errorf("changed keys differ (-want +got):\n%s", diff)
		}
	}
}
