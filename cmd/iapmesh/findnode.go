package main

import (
	"cmp"
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// findNode finds a node by id or name. Of several with one name, it is the one that is trusted, or else the
// one that joined last.
func findNode(s *iapmeshv1.Status, ref string) (found *iapmeshv1.NodeStatus) {
	for _, n := range s.Nodes {
		switch {
		case n.Node.Id == ref:
			return n
		case n.Node.Name != ref:
		case found == nil || trusted(n.Node):
			found = n
		case !trusted(found.Node) && n.Node.EnrolledAt.AsTime().After(found.Node.EnrolledAt.AsTime()):
			found = n
		}
	}
	return found
}

// status has every node that has ever joined.
func (c *cli) status(ctx context.Context) (*iapmeshv1.Status, error) {
	return c.statusFor(ctx, &iapmeshv1.GetStatusRequest{})
}

// summary has the control nodes and aggregators of now, but may lack other nodes.
func (c *cli) summary(ctx context.Context) (*iapmeshv1.Status, error) {
	return c.statusFor(ctx, &iapmeshv1.GetStatusRequest{Summary: true})
}

func (c *cli) statusFor(ctx context.Context, req *iapmeshv1.GetStatusRequest) (*iapmeshv1.Status, error) {
	resp, err := unary(ctx, c, iapmeshv1.ClusterServiceClient.GetStatus, req)
	health.Complete(resp.GetStatus())
	return resp.GetStatus(), err
}

// namesOf returns how people call a node; its id if that is not known.
func namesOf(s *iapmeshv1.Status) func(string) string {
	names := map[string]string{}
	for _, n := range s.GetNodes() {
		names[n.Node.Id] = n.Node.Name
	}
	return func(id string) string { return cmp.Or(names[id], id) }
}

func hasRole(n *iapmeshv1.Node, role iapmeshv1.Role) bool { return slices.Contains(n.Roles, role) }

func trusted(n *iapmeshv1.Node) bool {
	return (&keyring.Node{State: state.NodeStateOf(n.State)}).Trusted()
}

// collects reports whether a node is an aggregator that can be asked.
func collects(n *iapmeshv1.Node) bool {
	return hasRole(n, iapmeshv1.Role_ROLE_AGGREGATOR) && n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE &&
		n.Addresses.GetMesh() != ""
}
