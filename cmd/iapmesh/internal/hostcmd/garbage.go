package hostcmd

import (
	"context"
	"os"
	"runtime/debug"
	"runtime/metrics"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/startupgc"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	defaultGOGC = 100      // Go's default for GOGC
	maxGarbage  = 64 << 20 // bytes
	minHeap     = 4 << 20  // where Go collects at first, with the default
	idleGarbage = 1 << 20  // in a second; the leader of an idle mesh makes a fifth of it
	idleSeconds = 10       // after which memory is given back to the system
)

// adjustGC lets a busy node collect garbage less often. By default, Go collects when there is as much garbage
// as live memory, and most nodes have little live memory. A busy node uses at most 64 MiB more because of
// this, an idle one nothing. When the work is over, adjustGC returns unused memory to the system. If the environment
// variable GOGC is set, it does nothing.
func adjustGC(ctx context.Context, controlNode bool) {
	if os.Getenv("GOGC") != "" {
		return
	}
	startupgc.End()

	samples := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"},
		{Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"}}
	metrics.Read(samples)
	before, recent, percent := samples[0].Value.Uint64(), uint64(0), defaultGOGC
	idle := 0 // seconds
	for range wait.Ticks(ctx, time.Second) {
		metrics.Read(samples)
		allocated, base := samples[0].Value.Uint64(), uint64(0)
		for _, s := range samples[1:] {
			base += s.Value.Uint64()
		}
		recent += allocated - before - recent/10
		if idle++; allocated-before > idleGarbage {
			idle = 0
		}
		if idle == idleSeconds {
			debug.FreeOSMemory()
		}
		before = allocated
		next := garbageFor(recent, base)
		if controlNode {
			next = min(next, controlNodeGOGC(base))
		}
		if next != percent {
			debug.SetGCPercent(next)
			percent = next
		}
	}
}

// garbageFor returns the GOGC by which as much garbage piles up as was allocated in the last ten seconds, but
// at most maxGarbage. base is the memory to which GOGC refers.
func garbageFor(recent, base uint64) int {
	return max(defaultGOGC, int(100*min(recent, maxGarbage)/max(base, minHeap)))
}

// controlNodeGOGC returns the highest GOGC for a control node. A large heap there consists mostly of sign-ins,
// which rarely change, and Go's default would reserve as much memory again for garbage.
func controlNodeGOGC(base uint64) int {
	const enoughGarbage, minGOGC = 192 << 20, 30
	return max(minGOGC, int(100*enoughGarbage/max(base, minHeap)))
}
