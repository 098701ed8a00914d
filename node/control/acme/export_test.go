package acme

import (
	"os"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	renewEach = time.Second
	os.Exit(m.Run())
}

// SetShortestPause sets the minimum backoff after a failure. Call it before Run.
func (m *Manager) SetShortestPause(d time.Duration) { m.pause = d }

// Failure exposes the pacing of failed attempts.
type Failure struct{ failure }

// Add records a failed attempt that tries the given number of challenge types, and returns the earliest time
// for the next attempt.
func (f *Failure) Add(err error, now time.Time, validations int) time.Time {
	f.add(err, now, attemptCost{validations: validations, pause: shortestPause})
	return f.NotBefore
}

// Cause returns the reason that a warning gives.
func (f *Failure) Cause() string { return f.cause() }

// Hosts returns the hosts for which Run would obtain certificates now.
func (m *Manager) Hosts() []string { return m.due().hosts }
