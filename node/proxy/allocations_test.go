package proxy_test

import (
	"bufio"
	"math"
	"runtime"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

// The counts include net/http and the application, so a new Go release can change them. To find an
// allocation, run BenchmarkOneAtATime with -memprofile and -memprofilerate=1.
//
// The test is not parallel, because the counters cover the whole process.
func TestProxiedRequestStaysWithinAllocationBudget(t *testing.T) {
	if tier.Race {
		t.Skip("the race detector adds allocations and makes sync.Pool drop items")
	}
	const maxAllocations, maxBytes = 104, 13_600

	client := dialOneAtATime(t)
	responses := bufio.NewReader(client.conns[0])

	// Background work, cold caches and slow responses can only add allocations, so the test uses the minimum
	// over many requests.
	allocations, size := uint64(math.MaxUint64), uint64(math.MaxUint64)
	for range 1000 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		if err := client.sendRequests(client.conns[0], responses, 2); err != nil {
			t.Fatal(err)
		}
		runtime.ReadMemStats(&after)

		allocations = min(allocations, (after.Mallocs-before.Mallocs)/2)
		size = min(size, (after.TotalAlloc-before.TotalAlloc)/2)
		if allocations <= maxAllocations && size <= maxBytes {
			return
		}
	}
	t.Errorf("a request makes %d allocations of %d bytes in total, want at most %d and %d",
		allocations, size, maxAllocations, maxBytes)
}
