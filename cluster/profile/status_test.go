package profile_test

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// follower starts a node that knows no leader, and responds to requests that set any_node with the given
// status. It returns the node's address.
func (m *mesh) follower(status *iapmeshv1.Status) string {
	n := m.serve(follows(func() string { return "" }))
	n.anyNode.Store(status)
	return n.address
}

func TestStatusPrefersTheLeaderToAPartialAnswer(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	partitioned := m.follower(&iapmeshv1.Status{WithoutLeader: true})
	knowsMajority := m.follower(&iapmeshv1.Status{WithoutLeader: true, Nodes: []*iapmeshv1.NodeStatus{{
		Node: &iapmeshv1.Node{State: iapmeshv1.NodeState_NODE_STATE_ACTIVE,
			Roles:     []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL},
			Addresses: &iapmeshv1.Addresses{Mesh: m.serve(leads).address}},
	}}})
	candidate := m.serve(func(asked int32) (string, error) {
		if asked < 5 {
			return "", fault.New(fault.Unavailable, "an election is in progress")
		}
		return "", nil
	})

	for name, addresses := range map[string][]string{
		"through a follower":         {partitioned, m.follower(&iapmeshv1.Status{})},
		"after an election":          {partitioned, candidate.address},
		"leader outside the profile": {knowsMajority},
	} {
		c := dial(t, m.profile(time.Now(), addresses...))
		got, err := c.Status(t.Context(), &iapmeshv1.GetStatusRequest{}, time.Minute)
		if err != nil || got.WithoutLeader {
			t.Errorf("%s: Status = %v, %v; want the leader's status", name, got, err)
		}
	}
}

func TestPartialStatusDoesNotWaitForAHungNode(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	hung := m.serve(func(int32) (string, error) {
		<-t.Context().Done()
		return "", nil
	})
	c := dial(t, m.profile(time.Now(), hung.address, m.follower(&iapmeshv1.Status{WithoutLeader: true})))

	got, err := c.Status(t.Context(), &iapmeshv1.GetStatusRequest{}, 0)

	if !got.GetWithoutLeader() || !fault.Is(err, fault.Unavailable) {
		t.Errorf("Status = %v, %v; want the follower's partial status and Unavailable", got, err)
	}
}

func TestSharedControlNameIsNotAcceptedAsNodeID(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	n := m.serve(leads)

	err := dial(t, m.profile(time.Now(), n.address)).CallNode(t.Context(), keyring.ControlName, n.address,
		func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
			_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{})
			return err
		})

	if err == nil || n.asked.Load() > 0 {
		t.Errorf("CallNode with the shared name as node ID: got error %v, want it to fail without reaching the node", err)
	}
}
