//go:build linux

package harness

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/mesh"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// FreeAddress returns an address for another process to listen on, reserved until the test ends. A port
// obtained by listening on ":0" is not safe, because any connection or test can take it once it is closed.
func FreeAddress(t testing.TB) string {
	t.Helper()
	return nodetest.Addresses(t)()
}

// FreePort is like FreeAddress, but returns only the port.
func FreePort(t testing.TB) string {
	t.Helper()
	_, port, _ := net.SplitHostPort(FreeAddress(t))
	return port
}

// AwaitListener waits until an address accepts connections. A process that has started, or even printed its
// address, may not be listening yet.
func AwaitListener(ctx context.Context, address string) error {
	ctx, cancel := context.WithTimeout(ctx, ReadyWithin)
	defer cancel()
	for {
		c, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil {
			return c.Close()
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait until something listens on %s: %w", address, err)
		case <-time.After(PollEvery):
		}
	}
}

// ListensOn waits until each address accepts connections, and fails the test on timeout.
func ListensOn(t testing.TB, addresses ...string) {
	t.Helper()
	for _, address := range addresses {
		if err := AwaitListener(t.Context(), address); err != nil {
			t.Fatal(err)
		}
	}
}

// ReserveBasePort returns a base port for `iapmesh dev` that is reserved until the test ends, even against
// tests in other suites. Checking that a port is unused is not enough, because another mesh may not have
// started yet, or may be restarting.
func ReserveBasePort(t testing.TB) int {
	t.Helper()

	// Start below the ephemeral ports, and below the ports of other packages' tests (testkit/nodetest/ports.go).
	for from := 2000; ; {
		base, err := mesh.FreeBasePort(from)
		if err != nil {
			t.Fatal(err)
		}
		from = base + 100

		claim, err := net.Listen("unix", claimName(base))
		if err != nil {
			continue
		}
		if overlapsClaim(base) {
			claim.Close()
			continue
		}
		t.Cleanup(func() { claim.Close() })
		return base
	}
}

// claimName returns the name of the abstract Unix socket that reserves a base port. Like a port, the socket
// is scoped to a network namespace and is released when its process exits.
func claimName(base int) string { return "@iapmesh-e2e-base-port-" + strconv.Itoa(base) }

// overlapsClaim reports whether another test has reserved a base port whose ports overlap with those for
// base. The offsets come from dev/mesh/ports.go.
func overlapsClaim(base int) bool {
	for _, distance := range []int{-3000, -2000, -1000, -500, 500, 1000, 2000, 3000} {
		if c, err := net.Dial("unix", claimName(base+distance)); err == nil {
			c.Close()
			return true
		}
	}
	return false
}
