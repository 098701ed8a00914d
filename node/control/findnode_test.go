package control_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// The name of a removed node can be reused, so an action by name must reach the intended node or fail as
// ambiguous, and never pick whichever record comes first.
func TestActionByReusedNodeNameFindsIntendedNodeOrFails(t *testing.T) {
	t.Parallel()
	w := start(t)
	var left []*joiner
	for range 3 {
		j := w.joined(w.boot, "px", "us-east")
		must.Do(t, errOf2(w.Provision.Leave(t.Context(), j.id())))
		left = append(left, j)
	}

	wantText := "3 nodes have this name, each left; specify the id: n-"
	_, err := w.revoke(onNode, "px", false)
	wantKind(t, "revoke one of three that have left", err, fault.Invalid, wantText)
	_, err = w.blastRadius("px")
	wantKind(t, "its dry run", err, fault.Invalid, wantText)
	_, err = w.Provision.GetNode(t.Context(), &iapmeshv1.GetNodeRequest{Node: "px"})
	wantKind(t, "show it", err, fault.Invalid, wantText)
	for what, err := range map[string]error{
		"remove": errOf2(w.Provision.RemoveNode(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.RemoveNodeRequest{Node: "px"})),
		"quarantine": errOf2(w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.QuarantineNodeRequest{Node: "px", Reason: "odd"})),
		"release": errOf2(w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.ReleaseNodeRequest{Node: "px"})),
	} {
		wantKind(t, what, err, fault.Invalid, wantText)
	}

	held := w.joined(w.boot, "px", "us-east")
	must.Do(t, errOf2(w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "px", Reason: "odd"})))
	must.Do(t, errOf2(w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.ReleaseNodeRequest{Node: "px", Reason: "examined"})))
	must.Do(t, errOf2(w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "px", Reason: "odd"})))

	now := w.joined(w.boot, "px", "us-east")
	must.Do(t, errOf2(w.revoke(onNode, "px", false)))
	if w.node(now).State != keyring.NodeRevoked || w.node(held).State != keyring.NodeQuarantined {
		t.Errorf("after revoking by name, the trusted node is %s and the quarantined node is %s; want revoked and quarantined",
			w.node(now).State, w.node(held).State)
	}

	must.Do(t, errOf2(w.revoke(onNode, left[1].id(), false)))
	for i, want := range []keyring.NodeState{keyring.NodeLeft, keyring.NodeRevoked, keyring.NodeLeft} {
		if n := w.node(left[i]); n.State != want {
			t.Errorf("departed node number %d is %s, want %s", i+1, n.State, want)
		}
	}
}
