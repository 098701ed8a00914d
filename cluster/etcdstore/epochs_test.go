package etcdstore_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
)

func TestEpochOfReturnsEpochThatContainsIndex(t *testing.T) {
	t.Parallel()
	for index, want := range map[int64]uint64{1: 1, 7: 1, 4710: 1, 4711: 2, 4999: 2, 5000: 9, 1 << 50: 9} {
		r, _, err := etcdstore.EpochOf([]byte("1@7 2@4711 9"), 5000, index)
		if err != nil || r != (store.Revision{Epoch: want, Index: uint64(index)}) {
			t.Errorf("EpochOf for index %d = %v, %v; want epoch %d", index, r, err, want)
		}
	}

	if _, next, err := etcdstore.EpochOf([]byte("1@7-50 2"), 60, 60); err != nil || next != "1@7-50 2@60 3" {
		t.Errorf("next value after a truncated epoch = %q, error %v; want \"1@7-50 2@60 3\"", next, err)
	}

	for _, bad := range []string{"", "0", "x", "1@7", "2 1", "1@7 1", "2@7 1", "1 2", "1@x 2", "1@7  2",
		"-1", "18446744073709551616"} {
		if r, _, err := etcdstore.EpochOf([]byte(bad), 10, 5); err == nil {
			t.Errorf("the invalid value %q was parsed as %v, want an error", bad, r)
		}
	}
}

func TestLacksIdentifiesCommitsLostInRollback(t *testing.T) {
	t.Parallel()
	const value = "1@7-50 4@60 6@90-95 9" // etcd was rolled back in epochs 1 and 6
	for at, want := range map[store.Revision]bool{
		{Epoch: 1, Index: 50}: false, {Epoch: 1, Index: 51}: true, {Epoch: 2, Index: 3}: true,
		{Epoch: 4, Index: 99}: false,
		{Epoch: 5, Index: 99}: false, {Epoch: 6, Index: 95}: false, {Epoch: 6, Index: 96}: true,
		{Epoch: 8, Index: 1}: true, {Epoch: 9, Index: 1}: false,
	} {
		if got := etcdstore.Lacks(value, at); got != want {
			t.Errorf("Lacks(%v) = %v, want %v", at, got, want)
		}
	}
}

// FuzzEpochs checks that if a value of the epoch key parses, the next epoch's value parses too, and maps
// past indexes to the same revisions.
func FuzzEpochs(f *testing.F) {
	f.Add([]byte("1"), int64(5), int64(7))
	f.Add([]byte("1@7 2@4711 9"), int64(5000), int64(4800))
	f.Add([]byte("1@ 2"), int64(1), int64(1))
	f.Add([]byte("1@7-50 2"), int64(60), int64(55))

	f.Fuzz(func(t *testing.T, value []byte, mod, index int64) {
		r, next, err := etcdstore.EpochOf(value, mod, index)
		if err != nil || mod > 1<<60 || index <= 0 || index > mod || next == "" {
			return
		}
		after, _, err := etcdstore.EpochOf([]byte(next), mod+1, index)
		if err != nil || after != r {
			t.Errorf("value %q at revision %d: index %d mapped to %v, but to %v in the next epoch (error %v); want no change",
				value, mod, index, r, after, err)
		}
	})
}
