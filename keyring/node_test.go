package keyring_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

var allNodeStates = []keyring.NodeState{
	keyring.NodeEnrolled, keyring.NodeActive, keyring.NodeExpired, keyring.NodeLeft, keyring.NodeQuarantined,
	keyring.NodeRevoked,
}

// Each operation lists its allowed transitions; from any other state it must fail with a Conflict.
// StateSince changes only if the state does.
func TestNodeOperationsFailWithConflictFromDisallowedStates(t *testing.T) {
	t.Parallel()
	later := now.Add(time.Hour)
	type moves map[keyring.NodeState]keyring.NodeState

	for name, tc := range map[string]struct {
		do    func(n keyring.Node) (keyring.Node, error)
		moves moves
	}{
		"confirm": {
			func(n keyring.Node) (keyring.Node, error) { return keyring.ConfirmNode(n, later) },
			moves{keyring.NodeEnrolled: keyring.NodeActive, keyring.NodeActive: keyring.NodeActive},
		},
		"depart": {
			func(n keyring.Node) (keyring.Node, error) { return keyring.MarkNodeLeft(n, "left", later) },
			moves{
				keyring.NodeEnrolled: keyring.NodeLeft, keyring.NodeActive: keyring.NodeLeft,
				keyring.NodeExpired: keyring.NodeLeft, keyring.NodeLeft: keyring.NodeLeft,
			},
		},
		"quarantine": {
			func(n keyring.Node) (keyring.Node, error) { return keyring.QuarantineNode(n, "odd", later) },
			moves{
				keyring.NodeEnrolled: keyring.NodeQuarantined, keyring.NodeActive: keyring.NodeQuarantined,
				keyring.NodeExpired: keyring.NodeQuarantined, keyring.NodeQuarantined: keyring.NodeQuarantined,
			},
		},
		"release": {
			func(n keyring.Node) (keyring.Node, error) { return keyring.ReleaseNode(n, later) },
			moves{keyring.NodeQuarantined: keyring.NodeActive},
		},
		"revoke": {
			func(n keyring.Node) (keyring.Node, error) { return keyring.RevokeNode(n, "stolen", later) },
			moves{
				keyring.NodeEnrolled: keyring.NodeRevoked, keyring.NodeActive: keyring.NodeRevoked,
				keyring.NodeExpired: keyring.NodeRevoked,
				keyring.NodeLeft:    keyring.NodeRevoked, keyring.NodeQuarantined: keyring.NodeRevoked,
				keyring.NodeRevoked: keyring.NodeRevoked,
			},
		},
	} {
		for _, from := range allNodeStates {
			t.Run(name+" "+string(from), func(t *testing.T) {
				t.Parallel()
				after, err := tc.do(withNodeState(enrolled(t, issued(t, nil), "a"), from))
				want, ok := tc.moves[from]
				if !ok {
					wantRefusal(t, err, fault.Conflict, string(from))
					want = from
				} else if err != nil {
					t.Error(err)
				}

				since := later
				if want == from {
					since = now
				}
				if after.State != want || after.StateSince != since {
					t.Errorf("node is %s since %v, want %s since %v", after.State, after.StateSince, want, since)
				}
			})
		}
	}
}

func TestOverlongReasonIsRejected(t *testing.T) {
	t.Parallel()
	n := withNodeState(enrolled(t, issued(t, nil), "a"), keyring.NodeActive)
	after, err := keyring.RevokeNode(n, strings.Repeat("x", 513), now)
	wantRefusal(t, err, fault.Invalid, "reason")
	if after.State != keyring.NodeActive {
		t.Errorf("node state after the rejected revocation = %s, want active", after.State)
	}
}

func TestSilentNodeExpiresAfterOneDayAndLeavesAfterSeven(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		state         keyring.NodeState
		silentFor     time.Duration // for a node that joined 30 days ago
		neverListened bool
		want          keyring.NodeState
		returnsUse    bool
	}{
		"active, heard today":      {keyring.NodeActive, 23 * time.Hour, false, keyring.NodeActive, false},
		"active, silent for a day": {keyring.NodeActive, 24 * time.Hour, false, keyring.NodeExpired, false},
		"expired, silent for six days": {keyring.NodeExpired, 6 * 24 * time.Hour, false, keyring.NodeExpired,
			false},
		"expired, silent for seven": {keyring.NodeExpired, 7 * 24 * time.Hour, false, keyring.NodeLeft,
			false},
		"never confirmed": {keyring.NodeEnrolled, 0, false, keyring.NodeLeft, true},
		"quarantined": {keyring.NodeQuarantined, 9999 * time.Hour, false,
			keyring.NodeQuarantined, false},
		"revoked": {keyring.NodeRevoked, 9999 * time.Hour, false, keyring.NodeRevoked,
			false},
		"active, but nobody has listened": {keyring.NodeActive, 0, true, keyring.NodeActive, false},
	} {
		n := withNodeState(enrolled(t, issued(t, nil), "a"), tc.state)
		at := now.Add(30 * 24 * time.Hour)
		silentSince := at.Add(-tc.silentFor)
		if tc.neverListened {
			silentSince = time.Time{}
		}

		after, changed, returnUse := keyring.SweepNode(n, silentSince, at)
		if after.State != tc.want || changed != (tc.want != tc.state) || returnUse != tc.returnsUse {
			t.Errorf("%s: SweepNode gave state %s, changed = %v, returnUse = %v; want state %v, returnUse = %v, and changed only if the state differs",
				name, after.State, changed, returnUse, tc.want, tc.returnsUse)
		}
	}

	young := enrolled(t, issued(t, nil), "a")
	if _, changed, _ := keyring.SweepNode(young, now, now.Add(9*time.Minute)); changed {
		t.Error("SweepNode changed an enrolled node after 9 minutes, want it to have 10 minutes to confirm")
	}
}

func TestNodesSurviveMonthLongMeshShutdown(t *testing.T) {
	t.Parallel()
	n := withNodeState(enrolled(t, issued(t, nil), "a"), keyring.NodeActive)
	leaderBegan := now.Add(30 * 24 * time.Hour)
	if _, changed, _ := keyring.SweepNode(n, leaderBegan, leaderBegan.Add(time.Minute)); changed {
		t.Error("SweepNode changed the node one minute after the leader started, want it unchanged until it can report")
	}
}

func TestTokensAreValidUnlessNodeIsQuarantinedOrRevoked(t *testing.T) {
	t.Parallel()
	for state, want := range map[keyring.NodeState]bool{
		keyring.NodeEnrolled: true, keyring.NodeActive: true, keyring.NodeExpired: true, keyring.NodeLeft: true,
		keyring.NodeQuarantined: false, keyring.NodeRevoked: false,
	} {
		if n := (&keyring.Node{State: state}); n.TokensCount() != want {
			t.Errorf("state %s: TokensCount = %v, want %v", state, n.TokensCount(), want)
		}
	}
}

func TestNodeRecoversAfterMoreThanOneDayOffline(t *testing.T) {
	t.Parallel()
	node := withNodeState(enrolled(t, issued(t, nil), "a"), keyring.NodeActive)
	node.CertExpiresAt = now

	for name, tc := range map[string]struct {
		state keyring.NodeState
		after time.Duration // time since the node's certificate expired
		want  bool
	}{
		"it has expired":                      {keyring.NodeExpired, 0, true},
		"its certificate expired a day ago":   {keyring.NodeActive, keyring.ExpireAfter, true},
		"its certificate expired an hour ago": {keyring.NodeActive, time.Hour, false},
		"it is quarantined":                   {keyring.NodeQuarantined, keyring.ExpireAfter, false},
		"it has left":                         {keyring.NodeLeft, keyring.ExpireAfter, false},
		"it is revoked":                       {keyring.NodeRevoked, keyring.ExpireAfter, false},
	} {
		at := now.Add(tc.after)
		after, returned := keyring.RecoverNode(withNodeState(node, tc.state), at)
		if returned != tc.want || returned && (after.State != keyring.NodeActive ||
			after.Reason != keyring.ReasonReturned || !after.StateSince.Equal(at)) || !returned &&
			after.State != tc.state {
			t.Errorf("%s: RecoverNode = %t, state %s since %s, reason %q; want %v (a recovered node is active from now with ReasonReturned, any other keeps its state)",
				name, returned, after.State, after.StateSince, after.Reason, tc.want)
		}
	}
}
