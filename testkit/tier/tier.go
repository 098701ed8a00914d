// Package tier marks the tests that are too slow for `make test`, which passes -short. `make test-all` and
// a plain `go test` run them all. CI runs each of them once, either with or without the race detector:
//
//	                  make test   make race   make test-long
//	no mark           runs        runs
//	Long                          runs
//	LongWithoutRace                           runs
//
// Call a mark directly in the top-level test, where the Makefile and TestEveryTestIsRunByMakeTarget find
// it.
package tier

import (
	"flag"
	"log/slog"
	"os"
	"runtime"
	"strconv"
	"testing"
)

// Long marks a slow test of concurrent code, such as a test that starts a mesh.
func Long(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("long test: run it without -short, or with make test-all")
	}
}

// LongWithoutRace marks a slow test that the race detector would only slow down or disturb, such as a test
// that tries many inputs or starts many processes.
func LongWithoutRace(t *testing.T) {
	t.Helper()
	Long(t)
	if Race {
		t.Skip("this test runs only without the race detector")
	}
}

// SetMeshDefaults prepares the process for tests that start meshes. Call it from TestMain.
func SetMeshDefaults() {
	// The identity provider's library logs each refused request to the default logger, which buries failures.
	if os.Getenv("IAPMESH_TEST_LOG") == "" {
		slog.SetDefault(slog.New(slog.DiscardHandler))
	}

	// Mesh tests spend most of their time waiting, so with one test per processor, a large package would exceed
	// go test's default timeout. The limit matches the Makefile. m.Run parses the command line later, so an
	// explicit -parallel takes precedence.
	parallel := 4 * min(runtime.GOMAXPROCS(0), 4)
	if err := flag.Set("test.parallel", strconv.Itoa(parallel)); err != nil {
		panic(err)
	}
}
