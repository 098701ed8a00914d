package replica_test

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func revisionAt(index uint64) store.Revision { return store.Revision{Epoch: 1, Index: index} }

func resetChange(index uint64, keys ...string) store.Change {
	c := store.Change{Revision: revisionAt(index), Reset: true}
	for _, k := range keys {
		c.Entries = append(c.Entries, store.Entry{Key: k, Value: []byte("v"), Revision: revisionAt(index)})
	}
	return c
}

func commitChange(index uint64, key string, deleted bool) store.Change {
	return store.Change{Revision: revisionAt(index),
		Entries: []store.Entry{{Key: key, Value: []byte("w"), Revision: revisionAt(index), Deleted: deleted}}}
}

// FuzzFile checks that arbitrary records are loaded safely, and that a valid file with some bytes
// overwritten yields at most its original changes.
func FuzzFile(f *testing.F) {
	records := replica.Records(replica.Payload(resetChange(3, "a", "b")),
		replica.Payload(commitChange(4, "a", true), commitChange(5, "c", false)), replica.Payload(commitChange(6, "d", false)))
	f.Add(records, 0, []byte{})
	f.Add(records, len(records)-3, []byte{})
	f.Add(records, 100, []byte{1})
	f.Add(replica.Records([]byte{5, 1, 2}), 0, []byte{0})
	f.Add([]byte{0, 0, 0, 40}, 0, []byte{})

	f.Fuzz(func(t *testing.T, b []byte, where int, with []byte) {
		// These records are authentic but malformed. No attacker can create them, but they must still do no harm.
		changes, _, err := replica.LoadRecords(replica.Records(b, with))
		checkLoadedChanges(t, changes, err)
		changes, _, err = replica.LoadRecords(b)
		checkLoadedChanges(t, changes, err)

		damaged := slices.Clone(records)
		where = max(0, min(where, len(damaged)))
		copy(damaged[where:], with)
		changes, end, err := replica.LoadRecords(damaged)
		checkLoadedChanges(t, changes, err)
		if err == nil && end > int64(len(damaged)) || len(changes) > 4 {
			t.Errorf("loaded %d changes up to byte %d of %d, want at most 4 and an end within the file",
				len(changes), end, len(damaged))
		}
	})
}

// checkLoadedChanges fails the test if a load succeeded without yielding an initial state.
func checkLoadedChanges(t *testing.T, changes []store.Change, err error) {
	t.Helper()
	if err == nil && (len(changes) == 0 || changes[0].Revision.IsZero()) {
		t.Errorf("LoadRecords returned %+v without an error, want an error for a file without a state", changes)
	}
}

// FuzzMessages checks that, whatever a source sends, either the state advances with its keys in order, or
// nothing changes.
func FuzzMessages(f *testing.F) {
	var seed []byte
	for _, c := range []store.Change{resetChange(3, "a", "b"), commitChange(4, "a", true), commitChange(5, "c", false)} {
		for _, p := range replica.Parts(c, "") {
			b, err := proto.Marshal(p)
			if err != nil {
				f.Fatal(err)
			}
			seed = append(append(seed, byte(len(b))), b...)
		}
	}

	f.Add(seed)
	f.Add([]byte{2, 16, 1})
	f.Add([]byte{4, 10, 2, 8, 1})

	f.Fuzz(func(t *testing.T, b []byte) {
		follower := replica.NewFollower()
		for len(b) > 0 {
			n := min(int(b[0]), len(b)-1)
			var m iapmeshv1.Change
			if err := proto.Unmarshal(b[1:1+n], &m); err != nil {
				return
			}
			b = b[1+n:]

			before, entries := follower.Revision(), follower.Entries()
			err := follower.Add(&m)
			after := follower.Revision()
			if after.Before(before) || err != nil && (after != before || !slices.EqualFunc(entries, follower.Entries(),
				func(a, b store.Entry) bool { return a.Key == b.Key && a.Revision == b.Revision })) {
				t.Fatalf("revision went from %v to %v with error %v, want no rollback and no change after an error",
					before, after, err)
			}

			for i, e := range follower.Entries() {
				if e.Key == "" || e.Deleted || after.Before(e.Revision) || i > 0 && follower.Entries()[i-1].Key >= e.Key {
					t.Fatalf("invalid or unordered entry %+v in the state at %v", e, after)
				}
			}
			if err != nil {
				return
			}
		}
	})
}
