// Package deploy_test installs and deploys iapmesh as the manual says: with setup, the packages, the Helm
// chart, and the Terraform provider and modules. Tests whose names begin with TestRelease need a built release,
// and run only in `make e2e-release`.
package deploy_test

import (
	"os"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }
