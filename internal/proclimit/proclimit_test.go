package proclimit

import (
	"runtime/debug"
	"testing"
)

func TestUsableMemoryIsDerivedFromGOMEMLIMITAndSystemLimit(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ runtime, system, want int64 }{
		"GOMEMLIMIT is lowest":           {2e8, 1e9, 2e8},
		"GOMEMLIMIT leaves no margin":    {1e9, 1e9, 8e8},
		"the collector knows no limit":   {Unlimited, 1e9, 5e8},
		"nothing is known":               {Unlimited, Unlimited, assumedMemory},
		"GOMEMLIMIT is too low for work": {0, 1e9, minMemory},
	} {
		if got := usable(c.runtime, c.system); got != c.want {
			t.Errorf("%s: usable = %d, want %d", name, got, c.want)
		}
	}
}

func TestMaxUsableIgnoresLowGOMEMLIMIT(t *testing.T) {
	t.Parallel()
	for runtimeLimit, want := range map[int64]int64{1e8: 5e8, 7e8: 7e8, 1e9: 8e8} {
		if got := maxUsable(runtimeLimit, 1e9); got != want {
			t.Errorf("maxUsable with GOMEMLIMIT=%d = %d, want %d", runtimeLimit, got, want)
		}
	}
}

func TestSetRuntimeLimitRespectsGOMEMLIMIT(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(Unlimited))

	t.Setenv("GOMEMLIMIT", "off")
	SetRuntimeLimit()
	if got := debug.SetMemoryLimit(-1); got != Unlimited {
		t.Errorf("runtime memory limit with GOMEMLIMIT=off = %d, want Unlimited", got)
	}

	t.Setenv("GOMEMLIMIT", "")
	SetRuntimeLimit()
	if got, live := debug.SetMemoryLimit(-1), LiveMemory(); got >= systemMemory() || live <= 0 || live > got {
		t.Errorf("without GOMEMLIMIT: limit = %d, live bytes = %d; want 0 < live <= limit < system memory", got, live)
	}
}
