package receipt_test

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
)

func revision(index int) store.Revision { return store.Revision{Epoch: 1, Index: uint64(index)} }

// receipts returns count entries of the given size, at revisions 1 to count, newest first.
func receipts(count, size int) (out []store.Entry) {
	value := make([]byte, size)
	for i := count; i > 0; i-- {
		out = append(out, store.Entry{Key: strconv.Itoa(i), Value: value, Revision: revision(i)})
	}
	return out
}

func TestNewLeaderGivesReceiptsAFullLifetime(t *testing.T) {
	t.Parallel()
	var expiry receipt.Expiry
	start := time.Now()

	for _, step := range []struct {
		after  time.Duration
		term   store.Term
		stored int
		want   []string
	}{
		{0, 1, 1, nil},
		{time.Hour, 2, 2, nil},
		{time.Hour + 14*time.Minute, 2, 3, nil},
		{time.Hour + 15*time.Minute, 2, 3, []string{"1", "2"}},
	} {
		got := expiry.Due(receipts(step.stored, 1), revision(step.stored), step.term, start.Add(step.after))
		if !slices.Equal(got, step.want) {
			t.Errorf("receipts due after %s = %v, want %v", step.after, got, step.want)
		}
	}
}

func TestOldestReceiptsAreEvictedOverLimit(t *testing.T) {
	t.Parallel()

	for name, tc := range map[string]struct{ count, size, left int }{
		"at the limit": {4096, 1, 4096},
		"too many":     {4097, 1, 2048},
		"too large":    {129, 128 << 10, 64},
	} {
		due := new(receipt.Expiry).Due(receipts(tc.count, tc.size), revision(tc.count), 1, time.Now())
		if tc.count-len(due) != tc.left || len(due) > 0 && due[0] != "1" {
			t.Errorf("%s: %d receipts remain, want the newest %d", name, tc.count-len(due), tc.left)
		}
	}
}
