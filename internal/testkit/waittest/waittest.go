// Package waittest lets a test wait for a condition.
package waittest

import (
	"testing"
	"time"
)

// maxWait limits each wait. A passing test never reaches it, even on a busy machine.
const maxWait = 2 * time.Minute

// Eventually waits until ok returns true, or fails the test. The state may change again right afterwards, so
// wait for a condition that stays true, or assert on the values that ok read.
func Eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for began := time.Now(); !ok(); {
		waited := time.Since(began)
		if waited > maxWait {
			t.Fatalf("timed out waiting until %s (after %s)", what, maxWait)
		}
		<-time.After(min(max(waited/10, time.Millisecond), 5*time.Millisecond))
	}
}
