// Package waittest lets a test wait for a condition.
package waittest

import (
	"testing"
	"time"
)

// patience bounds a wait. A test that works never reaches it, even on a busy machine.
const patience = 2 * time.Minute

// Eventually waits until ok returns true, or ends the test. Wait for what stays true, or assert on what ok
// has read: the state may change again right after.
func Eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for began := time.Now(); !ok(); {
		waited := time.Since(began)
		if waited > patience {
			t.Fatalf("%s: not within %s", what, patience)
		}
		<-time.After(min(max(waited/10, time.Millisecond), 5*time.Millisecond))
	}
}
