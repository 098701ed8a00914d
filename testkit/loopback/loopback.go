// Package loopback guards tests that need more than one loopback address. Linux has all of 127.0.0.0/8, but
// macOS has only 127.0.0.1, and drops packets for the other addresses, so such tests would hang there.
package loopback

import (
	"net"
	"os"
	"runtime"
	"testing"
)

// Require skips the test unless this machine can listen on each of the IP addresses. Under CI=true on Linux,
// it fails the test instead, so that CI cannot lose these tests unnoticed.
func Require(t testing.TB, addresses ...string) {
	t.Helper()
	stop := t.Skipf
	if os.Getenv("CI") == "true" && runtime.GOOS == "linux" {
		stop = t.Fatalf
	}

	for _, address := range addresses {
		listener, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
		if err != nil {
			stop("this test needs the loopback address %s: %v", address, err)
			return
		}
		listener.Close()
	}
}
