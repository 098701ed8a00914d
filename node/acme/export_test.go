package acme

import (
	"os"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	renewEach = time.Second
	os.Exit(m.Run())
}

// SetShortestPause sets the minimum backoff after a failure. Call it before Run.
func (m *Manager) SetShortestPause(d time.Duration) { m.pause = d }

// Hosts returns the hosts for which Run would obtain certificates now.
func (m *Manager) Hosts() []string { return m.due().hosts }
