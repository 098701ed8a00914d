package keyring_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
)

// A proxy's report can arrive in the middle of the confirmation, or come from the view of an earlier restore.
func TestRestoreIgnoresReportedQuarantineCausedByRestoreItself(t *testing.T) {
	t.Parallel()
	current, other := restoration(), restoration()
	other.Statement.NewEpoch--

	for reason, want := range map[string]keyring.NodeState{
		current.Reason():      keyring.NodeActive,
		other.Reason():        keyring.NodeActive,
		other.HeldByRestore(): keyring.NodeQuarantined,
		"disk stolen":         keyring.NodeQuarantined,
	} {
		state := newMeshRecords()
		state.node("n-proxy", keyring.NodeActive, keyring.RoleProxy)
		reported := keyring.Denial{Kind: keyring.DenyNode, Value: "n-proxy",
			State: string(keyring.NodeQuarantined), Reason: reason}

		got := keyring.PlanRestore(keyring.RestoreFacts{Present: state.clone(), Snapshot: state.clone(),
			Restoration: current, DenyOnly: true, Denials: []keyring.Denial{reported}, Now: now})

		if got := got.Nodes["n-proxy"].State; got != want {
			t.Errorf("after a report with the reason %q, the node is %s, want %s", reason, got, want)
		}
	}
}
