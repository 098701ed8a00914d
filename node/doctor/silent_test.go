package doctor_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/keyring"
)

// withDeadProxies runs the checks in a mesh with one working proxy and the given number of dead ones. It
// also returns how many dead proxies were dialed.
func withDeadProxies(t *testing.T, dead int, markedSilent bool) (checks []string, tried int) {
	t.Helper()
	proxies := []string{"eu/px"}
	for i := range dead {
		proxies = append(proxies, fmt.Sprintf("eu/dead-%02d", i))
	}

	w := newTestMesh(t, []string{"app.localhost"}, proxies...)
	for name, n := range w.view.Keyring.Nodes {
		if markedSilent && strings.HasPrefix(name, "dead") {
			n.Silent, n.CertExpiresAt = true, time.Now()
		}
	}

	var dials atomic.Int32
	w.mesh.Dial = func(n *keyring.Node) (*grpc.ClientConn, error) {
		if !strings.HasPrefix(n.Name, "dead") {
			return w.dial(n)
		}
		dials.Add(1)
		return nil, syscall.ECONNREFUSED
	}
	return w.diagnose(), int(dials.Load())
}

func TestManyDeadProxiesAreSummarizedInOneCheckResult(t *testing.T) {
	t.Parallel()
	few, tried := withDeadProxies(t, health.MaxOfKind, true)
	if tried != health.MaxOfKind || countWithPrefix(few, "FINDING nodes node dead-") != health.MaxOfKind {
		t.Errorf("with few dead proxies, %d were dialed, want all of them and a finding for each; checks: %q", tried, few)
	}

	for marked, want := range map[bool]string{
		true:  "NOT_CHECKED nodes many nodes [] 30 proxies are not reporting and were not checked: dead-00, dead-01, dead-02 and 27 more",
		false: "FINDING nodes many nodes [] 30 proxies are not responding (dead-00, dead-01, dead-02 and 27 more), for example dead-00: connection refused",
	} {
		checks, tried := withDeadProxies(t, 30, marked)
		wantChecks(t, checks, want, "OK clocks node px")
		for _, line := range checks {
			if strings.Contains(line, "node dead-") && !strings.HasPrefix(line, "OK") {
				t.Errorf("marked silent = %t: got the per-node check %s, want the dead proxies merged", marked, line)
			}
		}
		if marked && tried > 0 {
			t.Errorf("%d silent proxies were dialed, want 0", tried)
		}
	}
}

func TestSlowProxiesAreNotReportedAsDown(t *testing.T) {
	t.Parallel()
	proxies := []string{"eu/px", "eu/dead"}
	for i := range 14 {
		proxies = append(proxies, fmt.Sprintf("eu/slow-%02d", i))
	}
	w := newTestMesh(t, []string{"app.localhost"}, proxies...)
	w.mesh.Dial = func(n *keyring.Node) (*grpc.ClientConn, error) {
		switch {
		case n.Name == "dead":
			return nil, syscall.ECONNREFUSED
		case strings.HasPrefix(n.Name, "slow"):
			return nil, status.Error(codes.DeadlineExceeded, "context deadline exceeded")
		}
		return w.dial(n)
	}

	checks := w.diagnose()
	wantChecks(t, checks, "NOT_CHECKED nodes many nodes [] the checks of 14 proxies timed out (slow-00,",
		"FINDING nodes node dead [] it is not responding")
	if countWithPrefix(checks, "FINDING nodes many nodes") > 0 {
		t.Errorf("checks = %q, want slow proxies not reported as a finding", checks)
	}
}
