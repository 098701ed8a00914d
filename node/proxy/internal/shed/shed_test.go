package shed_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
)

// In these tests, one request costs 1,000 bytes, and a limiter has memory for 6,400 requests.
const cost, room = 1000, 6400

func newLimiter(files, live int64) *shed.Limiter {
	return shed.New(shed.Config{Memory: room * cost, StreamMemory: 2 * room * cost, Files: files,
		LiveMemory: func() int64 { return live }})
}

func fill(l *shed.Limiter, route *shed.Route) (slots []shed.Slot) {
	for range 2 * room {
		slot, ok := l.Acquire(route, cost, 2)
		if !ok {
			break
		}
		slots = append(slots, slot)
	}
	return slots
}

func TestSingleRouteIsLimitedByMemoryAndFileDescriptors(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		files, live int64
		want        int
	}{
		"three quarters of the memory": {1e6, 0, 4800},
		"three quarters of the files":  {128 + 800, 0, 300},
		"the memory is in use":         {1e6, room * cost, 101},
	} {
		l, route := newLimiter(c.files, c.live), new(shed.Route)
		for round := range 2 {
			slots := fill(l, route)
			if len(slots) != c.want {
				t.Errorf("%s, round %d: %d requests admitted, want %d", name, round, len(slots), c.want)
			}
			for _, slot := range slots {
				slot.Release()
				slot.Release()
			}
		}
	}
}

func TestHangingRoutesDoNotStarveNewRouteOrExceedMemoryLimit(t *testing.T) {
	t.Parallel()
	l, total := newLimiter(1e6, 0), 0
	for hanging := range 1000 {
		admitted := len(fill(l, new(shed.Route)))
		if hanging <= 20 && admitted < 15 {
			t.Errorf("with %d hanging routes, a new route was admitted %d requests, want at least 15", hanging, admitted)
		}
		total += admitted
	}

	if total > room {
		t.Errorf("%d requests were admitted in total, want at most the %d that fit into memory", total, room)
	}
}

func TestHangingRoutesUseAtMostHalfOfFileDescriptors(t *testing.T) {
	t.Parallel()
	l, sockets := newLimiter(256, 0), 0
	for range 100 {
		sockets += 2 * len(fill(l, new(shed.Route)))
	}
	if sockets != 128 {
		t.Errorf("waiting requests hold %d of 256 files, want 128", sockets)
	}
}

func TestLateRouteGetsAnEqualShare(t *testing.T) {
	t.Parallel()
	l := newLimiter(1e6, 0)
	var early, late shed.Route
	var earlyCount, lateCount int

	for _, slot := range fill(l, &early) {
		slot.Release() // the request has timed out
		earlyCount += len(fill(l, &early))
		lateCount += len(fill(l, &late))
	}

	if lateCount < earlyCount*9/10 {
		t.Errorf("the early route was admitted %d requests and the late route %d, want the late route to get at least 90%% as many",
			earlyCount, lateCount)
	}
}

func TestStreamsAreRefusedOnlyNearTheLimits(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		files, live int64
		want        int
	}{
		"there is room":                {1e6, 0, 2 * room},
		"above a soft memory limit":    {1e6, room * cost, 2 * room},
		"seven eighths of the files":   {128 + 800, 0, 350},
		"only the reserve is left":     {1e6, 2*room*cost - 1, 101},
		"not even the reserve is left": {1e6, 2 * room * cost, 1},
	} {
		l, route := newLimiter(c.files, c.live), new(shed.Route)
		for round := range 2 {
			var open []shed.Slot
			for range 2 * room {
				if slot, ok := l.Acquire(route, cost, 2); ok {
					slot.StartStream()
					open = append(open, slot)
				}
			}

			other, served := l.Acquire(new(shed.Route), cost, 2)
			if len(open) != c.want || !served {
				t.Errorf("%s, round %d: %d streams admitted, want %d; another route's request admitted = %t, want true",
					name, round, len(open), c.want, served)
			}
			for _, slot := range append(open, other) {
				slot.Release()
			}
		}
	}
}

func TestAcquireDoesNotAllocate(t *testing.T) {
	l, route := newLimiter(1e6, 0), new(shed.Route)
	allocations := testing.AllocsPerRun(100, func() {
		slot, _ := l.Acquire(route, cost, 2)
		slot.Release()
	})
	if allocations != 0 {
		t.Errorf("Acquire and Release made %v allocations, want 0", allocations)
	}
}

func TestAdmittedRequestsCanGrowAfterNewOnesAreShed(t *testing.T) {
	t.Parallel()
	l, route := newLimiter(1e6, 0), new(shed.Route)
	admitted, buffer := len(fill(l, route)), l.Buffer(route)
	for size := int64(0); size < room*cost; size += cost {
		buffer.Resize(size)
	}

	if grown := int(buffer.Size() / cost); grown < room/20 || admitted+grown > room*7/8 {
		t.Errorf("%d admitted requests grew by the cost of %d more, with memory for %d; want growth of at least 1/20 and a total of at most 7/8 of the memory",
			admitted, grown, room)
	}
}

func TestBufferGrowthIsRefusedOnlyWhenLiveMemoryNearsLimit(t *testing.T) {
	t.Parallel()
	const memory = room * cost
	for live, want := range map[int64]bool{memory * 7 / 8: true, memory: false} {
		buffer := newLimiter(1e6, live).Buffer(new(shed.Route))
		if got := buffer.Resize(memory/2) && buffer.Resize(memory*3/4); got != want {
			t.Errorf("with %d of %d bytes live: growth allowed = %t, want %v", live, memory, got, want)
		}
	}
}
