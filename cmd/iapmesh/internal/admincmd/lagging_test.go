package admincmd

import (
	"slices"
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestSuggestedRevokeCommandRepeatsOriginalRevocation(t *testing.T) {
	t.Parallel()
	type request = iapmeshv1.RevokeRequest
	type response = iapmeshv1.RevokeResponse
	block := &request{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "okta/1", Block: true}
	address := func(a *iapmeshv1.BlockedAddress) *response {
		a.Email = "ana@example.com"
		return &response{Addresses: []*iapmeshv1.BlockedAddress{a}}
	}

	for want, tc := range map[string]struct {
		req  *request
		resp *response
	}{
		"user okta/1 --block --email ana@example.com": {block, address(&iapmeshv1.BlockedAddress{})},
		"user okta/1 --block --email ana@example.com --all-providers": {block,
			address(&iapmeshv1.BlockedAddress{AllProviders: true})},
		"user okta/1 --block --account-only": {block, address(&iapmeshv1.BlockedAddress{Spared: []string{"okta/2"}})},
		"node n-1 --reason stolen": {&request{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "px-1",
			Reason: "stolen"}, &response{Resolved: "n-1"}},
		"session-key s-1": {&request{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY, Value: "s-1",
			Reason: "two\nlines"}, &response{}},
		"device laptops/1 --block": {&request{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE,
			Value: "laptops/1", Block: true}, &response{}},
	} {
		if got := strings.Join(revokeCommandLine(tc.req, tc.resp), " "); got != "iapmesh revoke "+want {
			t.Errorf("revokeCommandLine = %q, want the arguments %q", got, want)
		}
	}
}

func TestLaggingNodeListOmitsStoppedNodesAndUnsafeAddresses(t *testing.T) {
	t.Parallel()
	status, rollout := &iapmeshv1.Status{}, &iapmeshv1.Rollout{}
	for _, name := range []string{"stopped", "silent", "odd,one", "cut"} {
		status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{CutOff: name == "cut", Node: &iapmeshv1.Node{
			Id: name, Name: name, Addresses: &iapmeshv1.Addresses{Mesh: name + ":7443"},
			AuditLogEnd: &iapmeshv1.AuditLogEnd{Closed: name == "stopped"}}})
		rollout.Behind = append(rollout.Behind, &iapmeshv1.NodeBehind{NodeId: name, Name: name})
	}

	names, addresses := laggingNodes(rollout, status)
	if !slices.Equal(names, []string{"cut (running, but cut off)", "silent", "odd,one"}) ||
		!slices.Equal(addresses, []string{"cut:7443", "silent:7443"}) {
		t.Errorf("laggingNodes = %q, %q; want no stopped node, the cut-off node first, and no address that has a comma",
			names, addresses)
	}
}
