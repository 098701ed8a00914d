// Package proclimit determines this process's limits on memory and open files. A limit that cannot be read is
// treated as unlimited.
package proclimit

import (
	"math"
	"os"
	"runtime/debug"
	"runtime/metrics"
)

// Unlimited is the value of a limit that is not set.
const Unlimited int64 = math.MaxInt64

const (
	// usablePercent is the share of the operating system's limit that the Go runtime may use. The rest is
	// reserved for socket buffers, the binary's code and fragmentation.
	usablePercent = 80

	minMemory     = 32 << 20
	assumedMemory = 16 << 30 // used if even the physical memory size is unknown
)

// Memory returns how many bytes of live data the process can hold. It is based on the lowest of GOMEMLIMIT,
// the limits of the process's cgroup and its parents, RLIMIT_AS, RLIMIT_DATA and physical memory.
func Memory() int64 { return usable(debug.SetMemoryLimit(-1), systemMemory()) }

// MaxMemory is like [Memory], but ignores a GOMEMLIMIT that is far below the operating system's limit.
// Exceeding such a limit slows the process down, but does not kill it.
func MaxMemory() int64 { return maxUsable(debug.SetMemoryLimit(-1), systemMemory()) }

func maxUsable(runtimeLimit, systemLimit int64) int64 {
	return max(usable(runtimeLimit, systemLimit), usable(Unlimited, systemLimit))
}

func usable(runtimeLimit, systemLimit int64) int64 {
	switch {
	case runtimeLimit == Unlimited && systemLimit == Unlimited:
		return assumedMemory
	case runtimeLimit > systemLimit:
		// The garbage collector does not know the limit, and lets the heap grow to twice the live data.
		return max(minMemory, systemLimit/2)
	}
	return max(minMemory, min(runtimeLimit, systemLimit/100*usablePercent))
}

// SetRuntimeLimit tells the garbage collector the operating system's memory limit, unless GOMEMLIMIT is set.
// It affects the whole process, so only main calls it.
func SetRuntimeLimit() {
	if os.Getenv("GOMEMLIMIT") != "" {
		return
	}
	if limit := systemMemory(); limit != Unlimited {
		debug.SetMemoryLimit(usable(limit, limit))
	}
}

// LiveMemory returns the size of all goroutine stacks, and of the heap after the last garbage collection.
func LiveMemory() int64 {
	return runtimeBytes("/gc/heap/live:bytes") + runtimeBytes("/memory/classes/heap/stacks:bytes")
}

func runtimeBytes(metric string) int64 {
	sample := []metrics.Sample{{Name: metric}}
	metrics.Read(sample)
	return int64(sample[0].Value.Uint64())
}
