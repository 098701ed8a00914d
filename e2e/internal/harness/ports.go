//go:build linux

package harness

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/dev/mesh"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

// FreeAddress is an address for another program to listen on. It is the test's own until the test ends. A
// port that the system has chosen for ":0" is not: once it is closed, any connection or test can take it.
func FreeAddress(t testing.TB) string {
	t.Helper()
	return nodetest.Addresses(t)()
}

// FreePort is the port of a FreeAddress.
func FreePort(t testing.TB) string {
	t.Helper()
	_, port, _ := net.SplitHostPort(FreeAddress(t))
	return port
}

// AwaitListener waits until something listens on an address. A program that has started, or that has printed
// its address, may not listen yet.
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

// ListensOn fails the test unless something begins to listen on each address.
func ListensOn(t testing.TB, addresses ...string) {
	t.Helper()
	for _, address := range addresses {
		if err := AwaitListener(t.Context(), address); err != nil {
			t.Fatal(err)
		}
	}
}

// reserveBasePort returns a base port for `iapmesh dev` that belongs to the test until it ends, also against the
// tests of other suites. It is not enough that nobody listens on a port: a mesh may not have started yet, or
// may be restarting.
func reserveBasePort(t testing.TB) int {
	t.Helper()

	// Start below the ephemeral ports, and below the ports of other packages' tests (node/nodetest/ports.go).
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

// claimName is an abstract socket. Like a port, it belongs to a network namespace, and ends with its process.
func claimName(base int) string { return "@iapmesh-e2e-base-port-" + strconv.Itoa(base) }

// overlapsClaim reports whether another mesh shares ports with this one, by the offsets of
// internal/dev/mesh/ports.go.
func overlapsClaim(base int) bool {
	for _, distance := range []int{-3000, -2000, -1000, -500, 500, 1000, 2000, 3000} {
		if c, err := net.Dial("unix", claimName(base+distance)); err == nil {
			c.Close()
			return true
		}
	}
	return false
}
