package acme

import (
	"os"
	"testing"
	"time"
)

func TestMain(m *testing.M) {
	renewEach = time.Second
	os.Exit(m.Run())
}

// SetShortestPause is called before Run.
func (m *Manager) SetShortestPause(d time.Duration) { m.pause = d }
