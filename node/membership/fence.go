package membership

import (
	"context"
	"crypto/ed25519"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A node fences itself when it learns that its view belongs to a history that the mesh has abandoned. A fence
// works like a quarantine and survives a restart. But no administrator has ordered it, so it is not reported
// as a revocation, and does not prevent a rejoin.

// fence stops this node from serving requests with view v, unless it has already stopped.
func (m *Membership) fence(v *state.View, reason string) {
	if v == nil {
		return
	}
	own := v.Keyring.Nodes[m.Identity.NodeID]
	if own == nil || !own.Trusted() {
		return
	}

	m.statusMu.Lock()
	defer m.statusMu.Unlock()

	m.Logger.Warn("this node is no longer serving requests", "reason", reason)
	m.writeStatus(state.MembershipStatus{Node: own.ID, State: keyring.NodeQuarantined, Reason: reason,
		Epoch: v.Revision.Epoch,
		// The status must be newer than the node's record, regardless of the clocks.
		Since: own.StateSince.Add(time.Nanosecond)})
}

// stopped reports whether the node refuses all requests because of its status.
func (m *Membership) stopped() bool {
	own := m.own()
	return own != nil && !own.Trusted()
}

// requestStatus asks a control node for this node's status. The request identifies the node even to a mesh
// that has no record of it, and says whether the node has stopped serving.
func (m *Membership) requestStatus(
	ctx context.Context, s *server,
) (*iapmeshv1.MembershipStatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, AnswerWithin)
	defer cancel()

	id := m.Identity
	req := &iapmeshv1.MembershipStatusRequest{
		NodeId: id.NodeID, Signature: ed25519.Sign(id.NodeKey(), keyring.MembershipMessage(s.ekm, id.NodeID)),
		Features: feature.All().Names(), Name: id.Name, Certificate: m.Presented.Certificate().Leaf.Raw,
	}
	if v := m.Source.Load(); v != nil {
		req.Revision, req.Stopped = state.RevisionProto(v.Revision), m.stopped()
		if active := v.Keyring.ActiveAuthority(); active != nil {
			req.Succession = active.Succession
		}
	} else {
		req.Stopped = m.search.handedOver.Load() // until handedOver is set, the view may still be loading
	}

	resp, err := iapmeshv1.NewEnrollServiceClient(s.client).MembershipStatus(ctx, req)
	return resp, fault.FromStatus(err)
}

// confirmStop tells the control nodes that this node has stopped serving, before it exits.
func (m *Membership) confirmStop(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, startWithin)
	defer cancel()

	_, _ = m.Source.Wait(ctx, func(*state.View) bool { return m.stopped() })
	var wg sync.WaitGroup
	for _, control := range m.Leader.Candidates() {
		if control.NodeID != m.Identity.NodeID {
			// If this fails, rollouts keep listing the node as unconfirmed.
			wg.Go(func() { _, _ = m.askControlNode(ctx, control) })
		}
	}
	wg.Wait()
}

// statusOf converts a trusted control node's response. A proxy that may rejoin is treated as having left.
func (m *Membership) statusOf(resp *iapmeshv1.MembershipStatusResponse) state.MembershipStatus {
	st := state.MembershipStatus{Node: m.Identity.NodeID, State: state.NodeStateOf(resp.GetState()),
		Reason: resp.GetReason(), Since: state.Time(resp.GetSince()),
		Revision: state.RevisionOf(resp.GetStateRevision())}
	if resp.GetMayRejoin() && m.mayRejoin() {
		st.State = keyring.NodeLeft
	}
	return st
}

// mayRejoin reports whether this node may discard its identity and join again. Control nodes and aggregators
// may not, because they hold data that an administrator must look after. A quarantined node may not either,
// because a quarantine must not end just because the mesh has lost its record.
func (m *Membership) mayRejoin() bool {
	if !m.search.handedOver.Load() || m.isControl() || m.Identity.HasRole(keyring.RoleAggregator) {
		return false
	}
	if m.Source.Load() == nil {
		return m.Source.StatusOverride() == nil
	}

	own := m.own()
	return own != nil && own.OnlyProxy() && report.IsFence(own.Reason)
}
