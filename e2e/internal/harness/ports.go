package harness

import (
	"context"
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/nodetest"
)

// FreeAddress is an address for another program to listen on. It is the test's own until the test ends. A
// port that the system has chosen for ":0" is not: once it is closed, any connection or test can take it.
func FreeAddress(t testing.TB) string {
	t.Helper()
	return nodetest.Addresses(t)()
}

// FreePort is the port of a freeAddress.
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
