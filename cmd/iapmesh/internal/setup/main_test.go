package setup_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	m.Run()
}
