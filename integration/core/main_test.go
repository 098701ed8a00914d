// Package core_test contains the whole-mesh tests that `make test` runs. It covers the main guarantees:
// joining by key, one sign-in for all regions, rotation, revocation, partitions, restores, a verified audit
// log and status over gRPC. Keep it small, and put other scenarios in the parent package.
package core_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	m.Run()
}
