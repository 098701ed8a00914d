package ratelimit_test

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/ratelimit"
)

func TestTableTakeEnforcesPerMinuteLimitAndReturnsWaitTime(t *testing.T) {
	t.Parallel()
	type step struct {
		after     time.Duration
		key       string
		perMinute int
		wait      time.Duration
		first     bool
	}
	const s = time.Second
	for name, steps := range map[string][]step{
		"a burst, and then one at a time": {
			{0, "a", 2, 0, false}, {0, "a", 2, 0, false}, {0, "a", 2, 30 * s, true},
			{30 * s, "a", 2, 0, false}, {0, "a", 2, 30 * s, false},
		},
		"a pause saves no more than one burst": {
			{0, "a", 1, 0, false}, {time.Hour, "a", 1, 0, false}, {0, "a", 1, 60 * s, true},
		},
		"refusals take nothing": {
			{0, "a", 1, 0, false}, {20 * s, "a", 1, 40 * s, true}, {20 * s, "a", 1, 20 * s, false},
			{20 * s, "a", 1, 0, false},
		},
		"one refusal in a minute is the first, also if the bucket was full in between": {
			{0, "a", 1, 0, false}, {50 * s, "a", 1, 10 * s, true}, {30 * s, "a", 1, 0, false},
			{0, "a", 1, 60 * s, false}, {30 * s, "a", 1, 30 * s, true},
		},
		"a higher limit keeps what was used": {
			{0, "a", 1, 0, false}, {0, "a", 2, 0, false}, {0, "a", 2, 30 * s, true},
		},
		"a lower limit keeps what was used, up to its burst": {
			{0, "a", 6, 0, false}, {0, "a", 6, 0, false}, {0, "a", 1, 60 * s, true}, {60 * s, "a", 1, 0, false},
		},
		"a full table forgets nobody, and new keys share a bucket": {
			{0, "a", 1, 0, false}, {0, "b", 1, 0, false}, {0, "c", 1, 0, false}, {0, "d", 1, 60 * s, true},
			{30 * s, "e", 1, 30 * s, false}, {0, "a", 1, 30 * s, true},
		},
		"full buckets make room": {
			{0, "a", 1, 0, false}, {0, "b", 1, 0, false}, {61 * s, "c", 1, 0, false}, {0, "d", 1, 0, false},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var table ratelimit.Table[string]
				for i, step := range steps {
					time.Sleep(step.after)
					wait, first := table.Take(ratelimit.Call[string]{Key: step.key, MaxKeys: 2, Shared: "others",
						Limit: ratelimit.Limit{Calls: step.perMinute, Period: time.Minute}})
					if wait != step.wait || first != step.first {
						t.Errorf("step %d: Take = %s, %t; want %s, %t", i, wait, first, step.wait, step.first)
					}
				}
			})
		})
	}
}

func TestTableCountsConcurrentCallsExactly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var table ratelimit.Table[string]
		var allowed, firsts atomic.Int64
		var callers sync.WaitGroup

		for range 200 {
			callers.Go(func() {
				wait, first := table.Take(ratelimit.Call[string]{Key: "a", MaxKeys: 1,
					Limit: ratelimit.Limit{Calls: 70, Period: time.Second}})
				if wait == 0 {
					allowed.Add(1)
				}
				if first {
					firsts.Add(1)
				}
			})
		}
		callers.Wait()

		if allowed.Load() != 70 || firsts.Load() != 1 {
			t.Errorf("allowed calls = %d, refusals marked as first = %d; want 70 and 1", allowed.Load(), firsts.Load())
		}
	})
}
