// Package waittest lets a test wait for a condition.
package waittest

import (
	"testing"
	"time"
)

// maxWait limits each wait. A passing test never reaches it, even on a busy machine.
const maxWait = 2 * time.Minute

// Eventually waits until ok returns true, or fails the test. The state may change again right afterwards, so
// wait for a condition that stays true, or assert on the values that ok read. The description what is a
// clause that completes "waiting until", such as "the key has expired".
func Eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	if !poll(ok) {
		t.Fatalf("timed out after %s waiting until %s", maxWait, what)
	}
}

// NoError is like Eventually, but waits until try returns nil. The failure includes the last error.
func NoError(t testing.TB, what string, try func() error) {
	t.Helper()
	var err error
	succeeds := func() bool {
		err = try()
		return err == nil
	}
	if !poll(succeeds) {
		t.Fatalf("timed out after %s waiting until %s: %v", maxWait, what, err)
	}
}

// poll reports whether ok returned true within maxWait.
func poll(ok func() bool) bool {
	for began := time.Now(); !ok(); {
		waited := time.Since(began)
		if waited > maxWait {
			return false
		}
		<-time.After(min(max(waited/10, time.Millisecond), 5*time.Millisecond))
	}
	return true
}
