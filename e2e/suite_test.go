// Package e2e_test tests iapmesh the way a user experiences it: it runs the binary, reads its output, and
// uses its routes with real browsers, clients and servers. Deployment is tested in e2e/deploy, and
// performance in e2e/bench.
package e2e_test

import (
	"os"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }
