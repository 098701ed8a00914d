package bench_test

import (
	"math"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestLargeMeshStaysWithinTrafficAndCommitBudgets is the short form of TestLargeMeshCosts. It checks bytes, commit counts and results, but no
// timings.
func TestLargeMeshStaysWithinTrafficAndCommitBudgets(t *testing.T) {
	if !harness.InOwnNetwork(t) {
		return
	}
	const size = 200
	m := startLargeMesh(t, largeConfig{size: size, quietPeriod: 300 * time.Millisecond, patience: 3 * time.Minute})
	must := func(what string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
	}
	must("grow", m.growTo(size))

	least := math.Inf(1) // Take the smallest of three joins, because an unrelated commit may coincide with one.
	for range 3 {
		join, err := m.repeat("join", 1, m.joinOne)
		must("join", err)
		m.say("a join: %s", join)
		least = min(least, join.bytes)
	}
	if least > 4000 {
		t.Errorf("a join sent %.0f bytes to another proxy, want at most 4000", least)
	}

	departure, err := m.repeat("departure", 1, m.leaveOne)
	must("leave", err)
	m.say("a departure: %s", departure)

	must("revoke a user", m.revokeUser()())

	rotation, err := m.repeat("rotation", 1, m.rotateSessionKeys)
	must("rotate", err)
	m.say("the rotation of all session keys: %s", rotation)
	// Without batching, each key takes three commits. A slow machine makes more batches, because they are
	// flushed on a timer.
	if rotation.commits > size {
		t.Errorf("rotating %d session keys took %.0f commits, want at most one per key", size, rotation.commits)
	}
	// The benchmark checks the target of 250 bytes. Here, a slow machine can add the records of late nodes.
	if perKey := rotation.bytes / size; perKey > 600 {
		t.Errorf("the rotation sent a proxy %.0f bytes per session key, want at most 600", perKey)
	}

	killed, err := m.killLeader()
	must("kill the leader", err)
	m.startReal(killed)
	m.say("all follow the new leader")

	must("the leader's status", m.await("the leader hears all nodes", m.allAreLive))
	m.VerifiesAuditLog()
	m.hasFewConnectionsToSites()
	must("requests of users", m.visitors.failed())
}
