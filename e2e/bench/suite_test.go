// Package bench_test measures the real binary: large meshes, many users, large audit logs, and a comparison
// with other proxies. The `make bench-*` targets run the full sizes. `make e2e` runs a short form of the
// large mesh, which checks bytes and commits but no timings. docs/performance.md has the methods and the
// results.
package bench_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

func TestMain(m *testing.M) {
	if address := os.Getenv(childAddress); address != "" {
		fmt.Fprintln(os.Stderr, "e2e:", runChild(address, os.Args[1:]))
		os.Exit(1)
	}
	os.Exit(harness.Main(m))
}
