package keyring_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

func TestKeyGrantsAccessDetectsChangesThatWidenAccess(t *testing.T) {
	t.Parallel()
	keyInState := func(s keyring.KeyState) *keyring.Key { return &keyring.Key{State: s} }
	awaiting, approved := &keyring.Key{State: keyring.KeyPending,
		NeedsApproval: true}, &keyring.Key{State: keyring.KeyActive, NeedsApproval: true, ApprovedAt: now}
	proposed := &keyring.Key{State: keyring.KeyPending, ProposedBy: "n-1", Predecessor: "k-0"}

	for name, tc := range map[string]struct {
		before, after *keyring.Key
		want          bool
	}{
		"issued":      {nil, keyInState(keyring.KeyActive), false},
		"a successor": {nil, &keyring.Key{State: keyring.KeyActive, Predecessor: "k-0"}, true},
		"a successor that waits": {nil, &keyring.Key{State: keyring.KeyPending, Predecessor: "k-0",
			NeedsApproval: true}, false},
		"proposed": {nil, proposed, false},
		"its rotation is complete": {proposed, &keyring.Key{State: keyring.KeyActive, ProposedBy: "n-1",
			Predecessor: "k-0"}, true},
		"resumed":                 {keyInState(keyring.KeySuspended), keyInState(keyring.KeyActive), true},
		"resumed into retirement": {keyInState(keyring.KeySuspended), keyInState(keyring.KeyRetiring), true},
		"approved":                {awaiting, approved, true},
		"a use returned":          {keyInState(keyring.KeyExhausted), keyInState(keyring.KeyActive), true},
		"its time has come":       {keyInState(keyring.KeyPending), keyInState(keyring.KeyActive), false},
		"rotated":                 {keyInState(keyring.KeyActive), keyInState(keyring.KeyRetiring), false},
		"suspended":               {keyInState(keyring.KeyActive), keyInState(keyring.KeySuspended), false},
		"revoked":                 {keyInState(keyring.KeySuspended), keyInState(keyring.KeyRevoked), false},
		"suspended, another reason": {keyInState(keyring.KeySuspended),
			&keyring.Key{State: keyring.KeySuspended, Reason: "x"}, false},
		"revoked while it waits": {awaiting, keyInState(keyring.KeyRevoked), false},
		"approved, its secret waits": {proposed, &keyring.Key{State: keyring.KeyPending, ProposedBy: "n-1",
			NeedsApproval: true, ApprovedAt: now}, false},
	} {
		if got := keyring.KeyGrantsAccess(tc.before, tc.after); got != tc.want {
			t.Errorf("%s: KeyGrantsAccess = %t, want %t", name, got, tc.want)
		}
	}
}

func TestNodeGrantsAccessDetectsEnrolmentReleaseAndRebind(t *testing.T) {
	t.Parallel()
	nodeInState := func(s keyring.NodeState) *keyring.Node { return &keyring.Node{State: s, BoundKey: "k-1"} }

	for name, tc := range map[string]struct {
		before, after *keyring.Node
		want          bool
	}{
		"enrolled":             {nil, nodeInState(keyring.NodeEnrolled), true},
		"unknown, quarantined": {nil, nodeInState(keyring.NodeQuarantined), false},
		"released":             {nodeInState(keyring.NodeQuarantined), nodeInState(keyring.NodeActive), true},
		"recovered":            {nodeInState(keyring.NodeExpired), nodeInState(keyring.NodeActive), false},
		"confirmed":            {nodeInState(keyring.NodeEnrolled), nodeInState(keyring.NodeActive), false},
		"quarantined":          {nodeInState(keyring.NodeActive), nodeInState(keyring.NodeQuarantined), false},
		"revoked":              {nodeInState(keyring.NodeQuarantined), nodeInState(keyring.NodeRevoked), false},
		"re-bound": {nodeInState(keyring.NodeActive), &keyring.Node{State: keyring.NodeActive, BoundKey: "k-2"},
			true},
	} {
		if got := keyring.NodeGrantsAccess(tc.before, tc.after); got != tc.want {
			t.Errorf("%s: NodeGrantsAccess = %t, want %t", name, got, tc.want)
		}
	}
}

func TestScheduledRotationIsOverdueOnlyAfterToleranceElapses(t *testing.T) {
	t.Parallel()
	k := keyring.Key{State: keyring.KeyActive, NotBefore: now, ExpiresAt: now.Add(90 * 24 * time.Hour),
		RotateEvery: time.Hour, Rotator: "n-1"}
	due := now.Add(time.Hour)
	suspended, unscheduled := k, k
	suspended.State, unscheduled.RotateEvery = keyring.KeySuspended, 0

	for name, tc := range map[string]struct {
		key  keyring.Key
		at   time.Time
		want bool
	}{
		"not yet due":          {k, due.Add(-time.Second), false},
		"just due":             {k, due.Add(keyring.OverdueAfter), false},
		"overdue":              {k, due.Add(keyring.OverdueAfter + time.Second), true},
		"nobody may rotate it": {suspended, due.Add(time.Hour), false},
		"without a schedule":   {unscheduled, due.Add(time.Hour), false},
	} {
		if got := keyring.RotationOverdue(tc.key, tc.at); got != tc.want {
			t.Errorf("%s: RotationOverdue = %t, want %t", name, got, tc.want)
		}
	}
}
