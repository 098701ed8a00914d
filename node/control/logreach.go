package control

import (
	"context"
	"maps"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A control node whose disk was rolled back has lost commits that it had acknowledged, and must not vote. It
// cannot detect this by itself, so the other nodes record its last log index and tell it when it starts.

// recordLogReach stores the last log index that each control node has reported.
func (c *Controller) recordLogReach(ctx context.Context, v *state.View) error {
	before, err := c.logReach(ctx)
	if err != nil {
		return err
	}

	now := map[string]uint64{}
	for _, n := range v.Keyring.ControlNodes() {
		id := n.ID
		now[id] = before[id]
		if report, ok := c.Reports.Get(id); ok && report.GetLogReached() != 0 {
			now[id] = report.GetLogReached()
		}
		if now[id] == 0 {
			delete(now, id)
		}
	}
	if maps.Equal(now, before) {
		return nil
	}

	value, err := proto.MarshalOptions{Deterministic: true}.Marshal(&iapmeshv1.LogReach{Index: now})
	if err != nil {
		return fault.New(fault.Internal, "encode %s: %w", state.PathLogReach, err)
	}

	_, err = c.Act(ctx, "record how far logs reach", func(t *txn.Tx) error {
		t.Upkeep(action.OfHistory)
		t.Put(store.Entry{Key: state.PathLogReach, Value: value})
		return nil
	})
	return err
}

// logReach returns the recorded log index of each control node, as known to this node.
func (c *Controller) logReach(ctx context.Context) (map[string]uint64, error) {
	e, err := c.Store.Get(ctx, state.PathLogReach)
	if fault.Is(err, fault.NotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var reach iapmeshv1.LogReach
	if err := proto.Unmarshal(e.Value, &reach); err != nil {
		return nil, fault.New(fault.Internal, "decode %s: %w", state.PathLogReach, err)
	}
	return reach.Index, nil
}

// BeforeVote implements MeshService.
func (m *MeshServer) BeforeVote(
	ctx context.Context, req *iapmeshv1.BeforeVoteRequest,
) (*iapmeshv1.BeforeVoteResponse, error) {
	node, err := m.Caller(ctx)
	if err != nil {
		return nil, err
	}

	c := m.Controller
	v, err := c.View()
	if err != nil {
		return nil, err
	}
	if !v.Keyring.IsControl(node) {
		return nil, fault.New(fault.Denied, "node %s is not a control node and cannot vote", node)
	}

	reach, err := c.logReach(ctx)
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.BeforeVoteResponse{Reached: reach[node]}
	if c.Leader != nil {
		out.LeaderId, out.LeaderAddress = c.Leader()
	}
	out.Leads = out.LeaderId == c.NodeID && m.Barrier != nil && m.Barrier(ctx) == nil
	if req.LogEnd < out.Reached && !out.Leads {
		c.LostLog(v.Keyring.Nodes[node].Name)
	}
	return out, nil
}
