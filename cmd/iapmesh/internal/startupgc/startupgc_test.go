package startupgc

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func currentGOGC() uint64 {
	sample := []metrics.Sample{{Name: "/gc/gogc:percent"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

// start repeats the package's initialization with the given environment variable and a GOGC of 100.
func start(t *testing.T, variable string) {
	t.Helper()
	End()
	t.Setenv("GOGC", variable)
	previous := debug.SetGCPercent(100)
	t.Cleanup(func() { debug.SetGCPercent(previous) })

	runtime.GC() // so that no collection is in progress
	t.Cleanup(postpone())
}

func TestFirstGarbageCollectionRestoresDefaultGOGC(t *testing.T) {
	start(t, "")
	if got := currentGOGC(); got != startupGOGC {
		t.Fatalf("GOGC is %d at startup, want %d", got, startupGOGC)
	}

	runtime.GC()
	waittest.Eventually(t, "GOGC is 100 again after a collection", func() bool { return currentGOGC() == 100 })
}

func TestGOGCEnvironmentVariableTakesPrecedence(t *testing.T) {
	start(t, "100")
	if got := currentGOGC(); got != 100 {
		t.Errorf("GOGC is %d, want 100", got)
	}
}
