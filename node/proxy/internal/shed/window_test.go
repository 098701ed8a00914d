package shed_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
)

func TestFlowControlWindowsHaveSeparateMemoryShare(t *testing.T) {
	t.Parallel()
	const share = room * cost / 8
	l := newLimiter(1e6, share)
	if !l.ReserveWindow(share) || l.ReserveWindow(1) {
		t.Fatal("want ReserveWindow to grant exactly an eighth of the memory and refuse one more byte")
	}
	l.ReleaseWindow(share)
	if !l.ReserveWindow(share) {
		t.Fatal("ReserveWindow failed after ReleaseWindow, want the released memory available again")
	}

	if got, want := len(fill(l, new(shed.Route))), len(fill(newLimiter(1e6, 0), new(shed.Route))); got != want {
		t.Errorf("%d requests admitted while the window share is fully reserved, want %d as without windows", got, want)
	}
}

func TestReserveWindowFailsUnderMemoryPressure(t *testing.T) {
	t.Parallel()
	if newLimiter(1e6, room*cost/2).ReserveWindow(1) {
		t.Error("ReserveWindow succeeded while half of the memory is live, want it refused")
	}

	l := newLimiter(1e6, 0)
	fill(l, new(shed.Route))
	if l.ReserveWindow(1) {
		t.Error("ReserveWindow succeeded while a hanging route is at its limit, want it refused")
	}
}

func TestNewRequestsAreShedBeforeRunningDownloads(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	l := shed.New(shed.Config{Memory: 120 * mib, StreamMemory: 120 * mib, Files: 1e6, LiveMemory: func() int64 { return 0 }})
	admits := func(route *shed.Route) bool {
		_, ok := l.Acquire(route, 44<<10, 0)
		return ok
	}
	buffers := func(route *shed.Route) bool {
		b := l.ResponseBuffer(route)
		return b.Resize(mib)
	}

	slow, gradual := new(shed.Route), 0
	for ; admits(slow); gradual++ {
		if !buffers(slow) {
			t.Fatalf("download %d was admitted but then denied its buffer, want new requests shed first", gradual)
		}
	}

	burst := 0
	for burst < 120 && buffers(slow) {
		burst++
	}
	if gradual < 80 || burst < 5 || gradual+burst > 100 {
		t.Errorf("of 120 MiB, downloads hold %d MiB when new requests are shed and %d MiB more when downloads are interrupted; want at least 80, at least 5 more, and at most 100 in total",
			gradual, burst)
	}

	if other := new(shed.Route); !admits(other) || !buffers(other) {
		t.Error("a download on another route was shed, want it admitted and buffered")
	}
}
