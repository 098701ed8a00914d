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
	minHeap     = 4 << 20  // heap size at which Go first collects with the default GOGC
	idleGarbage = 1 << 20  // bytes per second; an idle mesh's leader allocates a fifth of this
	idleSeconds = 10       // idle time after which memory is returned to the OS
)

// adjustGC tunes GOGC so that a busy node collects garbage less often. By default, Go collects when there is
// as much garbage as live memory, and most nodes have little live memory. The tuning costs a busy node at
// most 64 MiB, and an idle node nothing. When the node becomes idle, adjustGC returns unused memory to the
// OS. It does nothing if the GOGC environment variable is set.
func adjustGC(ctx context.Context, controlNode bool) {
	if os.Getenv("GOGC") != "" {
		return
	}
	startupgc.End()

	samples := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"},
		{Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"}}
	metrics.Read(samples)
	before, recent, percent := samples[0].Value.Uint64(), uint64(0), defaultGOGC
	idle := 0 // consecutive idle seconds
	for range wait.Ticks(ctx, time.Second) {
		metrics.Read(samples)
		allocated, base := samples[0].Value.Uint64(), uint64(0)
		for _, s := range samples[1:] {
			base += s.Value.Uint64()
		}

		recent += allocated - before - recent/10
		idle++
		if allocated-before > idleGarbage {
			idle = 0
		}
		if idle == idleSeconds {
			debug.FreeOSMemory()
		}
		before = allocated

		next := gogcFor(recent, base)
		if controlNode {
			next = min(next, controlNodeGOGC(base))
		}
		if next != percent {
			debug.SetGCPercent(next)
			percent = next
		}
	}
}

// gogcFor returns the GOGC value that lets as much garbage accumulate as was allocated in the last ten
// seconds, up to maxGarbage. base is the amount of memory that GOGC is relative to.
func gogcFor(recent, base uint64) int {
	return max(defaultGOGC, int(100*min(recent, maxGarbage)/max(base, minHeap)))
}

// controlNodeGOGC returns the maximum GOGC for a control node. A large heap on a control node consists mostly
// of sign-ins, which rarely change, and Go's default would reserve the same amount again for garbage.
func controlNodeGOGC(base uint64) int {
	const enoughGarbage, minGOGC = 192 << 20, 30
	return max(minGOGC, int(100*enoughGarbage/max(base, minHeap)))
}
