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
