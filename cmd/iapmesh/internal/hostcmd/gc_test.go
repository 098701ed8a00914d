package hostcmd

import "testing"

func TestGOGCAdaptsToRecentAllocation(t *testing.T) {
	t.Parallel()
	const mb = 1 << 20
	for _, tc := range []struct {
		name         string
		recent, base uint64
		want         int
	}{
		{"an idle node keeps Go's default", 10 * mb, 20 * mb, 100},
		{"a busy node lets the garbage of ten seconds pile up", 40 * mb, 20 * mb, 200},
		{"it never is more than 64 MB", 1000 * mb, 16 * mb, 400},
		{"large nodes keep Go's default", 1000 * mb, 500 * mb, 100},
		{"before the first collection", 1000 * mb, 0, 1600},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			if got := gogcFor(tc.recent, tc.base); got != tc.want {
				t.Errorf("gogcFor = %d, want %d", got, tc.want)
			}
		})
	}
}

func TestControlNodeGOGCFallsAsHeapGrows(t *testing.T) {
	t.Parallel()
	for base, want := range map[uint64]int{96 << 20: 200, 384 << 20: 50, 4 << 30: 30} {
		if got := controlNodeGOGC(base); got != want {
			t.Errorf("%d MiB: GOGC %d, want %d", base>>20, got, want)
		}
	}
}
