package shed_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/internal/shed"
)

func TestWindowsHaveTheirOwnShare(t *testing.T) {
	t.Parallel()
	const share = room * cost / 8
	l := newLimiter(1e6, share)
	if !l.ReserveWindow(share) || l.ReserveWindow(1) {
		t.Fatal("windows do not get exactly an eighth of the memory")
	}
	l.ReleaseWindow(share)
	if !l.ReserveWindow(share) {
		t.Fatal("a released window is still reserved")
	}

	if got, want := len(fill(l, new(shed.Route))), len(fill(newLimiter(1e6, 0), new(shed.Route))); got != want {
		t.Errorf("%d requests beside full windows, and %d without", got, want)
	}
}

func TestNoWindowUnderPressure(t *testing.T) {
	t.Parallel()
	if newLimiter(1e6, room*cost/2).ReserveWindow(1) {
		t.Error("granted while half of the memory is live")
	}

	l := newLimiter(1e6, 0)
	fill(l, new(shed.Route))
	if l.ReserveWindow(1) {
		t.Error("granted while a route hangs")
	}
}

func TestUnreadResponsesLeaveRoomForOtherTraffic(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	l := shed.New(shed.Config{Memory: 120 * mib, StreamMemory: 120 * mib, Files: 1e6, LiveMemory: func() int64 { return 0 }})
	buffers := func(route *shed.Route, size int64) bool {
		b := l.ResponseBuffer(route)
		return b.Resize(size)
	}

	slow, count := new(shed.Route), 0
	for buffers(slow, mib) {
		count++
	}
	if count != 70 {
		t.Errorf("slow downloads hold %d MiB of 120, want 70", count)
	}

	if !buffers(slow, mib/4) || !buffers(new(shed.Route), mib) {
		t.Error("a small response or another route's download was shed")
	}
	for i := range 400 {
		if _, ok := l.Acquire(slow, 44<<10, 0); !ok {
			t.Fatalf("request %d was shed", i)
		}
	}
}
