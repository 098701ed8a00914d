package control

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// rejoinAfter is how long a new leader delays rejoins, so that it can first recover lost revocations from the
// audit log.
const rejoinAfter = 5 * time.Second

// stopRecordWithin is how long a status response waits for a commit. It is longer than a tick, and shorter
// than the node waits for the response.
const stopRecordWithin = 2 * time.Second

// maxNodeCertificate limits the size of a certificate in a status request. A real one has about 500 bytes.
const maxNodeCertificate = 4 << 10

// AnswerStatus is the leader's part of EnrollService.MembershipStatus. It records whether the caller has
// stopped serving, and responds to a node whose view belongs to a history that the mesh has lost. It returns
// nil if the response should be built from the node's record, or if this node is not the leader. ekm is the
// connection's exported keying material.
func (c *Controller) AnswerStatus(
	ctx context.Context, req *iapmeshv1.MembershipStatusRequest, ekm [32]byte,
) *iapmeshv1.MembershipStatusResponse {
	v := c.Source.Load()
	if term, _ := c.Leading(); term == 0 || v == nil {
		return nil
	}

	n := v.Keyring.Node(req.NodeId)
	switch {
	case n == nil:
		return c.answerUnknown(ctx, req, ekm)
	case !signedBy(n.PublicKey, req, ekm):
	case n.State == keyring.NodeQuarantined:
		c.HearStatus(n, req.Stopped)
		if !req.Stopped {
			return c.repeatQuarantine(ctx, n.ID)
		}
		c.awaitStopRecord(ctx, n.ID)
	case n.State.Final():
		c.HearStatus(n, req.Stopped)
		if req.Stopped {
			c.awaitStopRecord(ctx, n.ID)
		}
	case n.Trusted():
		if err := c.checkEpoch(ctx, req.Revision); err != nil {
			return &iapmeshv1.MembershipStatusResponse{State: iapmeshv1.NodeState_NODE_STATE_QUARANTINED,
				Reason: report.ReasonLostEpoch, Since: state.Stamp(c.Now())}
		}
	}
	return nil
}

// awaitStopRecord waits briefly until a node's confirmation that it has stopped is committed. A removed node
// exits when it gets the response, so it could not repeat the confirmation to the next leader.
func (c *Controller) awaitStopRecord(ctx context.Context, id string) {
	ctx, cancel := context.WithTimeout(ctx, stopRecordWithin)
	defer cancel()

	_, _ = c.Source.Wait(ctx, func(v *state.View) bool {
		n := v.Keyring.Node(id)
		return n == nil || n.Trusted() || n.HasStopped() || v.Keyring.Unconfirmed() != nil
	})
}

// repeatQuarantine returns a quarantine response stamped with the current time instead of the record's time.
// A node ignores a quarantine that is older than its own record, and the mesh may have lost the commit that
// released the node.
func (c *Controller) repeatQuarantine(ctx context.Context, id string) *iapmeshv1.MembershipStatusResponse {
	// Read the time before the view, so that any later release from quarantine has a later timestamp.
	now := c.Now()

	// Use a short timeout, so that even without a quorum the node gets the response based on its record before
	// it starts serving.
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	v := c.latestView(ctx)
	if v == nil {
		return nil
	}

	n := v.Keyring.Nodes[id]
	if n == nil || n.State != keyring.NodeQuarantined || !now.After(n.StateSince) {
		return nil
	}
	return &iapmeshv1.MembershipStatusResponse{State: iapmeshv1.NodeState_NODE_STATE_QUARANTINED,
		Reason: n.Reason, Since: state.Stamp(now)}
}

func signedBy(key ed25519.PublicKey, req *iapmeshv1.MembershipStatusRequest, ekm [32]byte) bool {
	return len(key) == ed25519.PublicKeySize &&
		ed25519.Verify(key, keyring.MembershipMessage(ekm, req.NodeId), req.Signature)
}

// latestView returns a view that a quorum has confirmed to include all commits, or nil. Only such a view
// proves that something is missing. Without this check, a deposed leader or the old engine after a migration
// could stop healthy nodes.
func (c *Controller) latestView(ctx context.Context) *state.View {
	ctx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()

	at, err := c.Store.Sync(ctx)
	if err != nil {
		return nil
	}
	v, err := c.Source.WaitRevision(ctx, at)
	if err != nil || c.Moved() {
		return nil
	}
	return v
}

// checkEpoch returns an error if a node's view is from a later epoch than the leader's state, for example
// because a disk was rolled back to before a restore. Such a node applies no changes, yet its revision would
// appear to acknowledge all of them.
func (c *Controller) checkEpoch(ctx context.Context, seen *iapmeshv1.Revision) error {
	if seen.GetEpoch() <= c.Source.Revision().Epoch {
		return nil
	}
	if v := c.latestView(ctx); v == nil || seen.GetEpoch() <= v.Revision.Epoch {
		return nil
	}
	return fault.New(fault.Denied, "%s", report.ReasonLostEpoch)
}

// answerUnknown tells a node that has no record to stop serving. The caller does not have to authenticate,
// because its certificate may be from a CA that the mesh has lost.
func (c *Controller) answerUnknown(
	ctx context.Context, req *iapmeshv1.MembershipStatusRequest, ekm [32]byte,
) *iapmeshv1.MembershipStatusResponse {
	v := c.latestView(ctx)
	if v == nil || v.Keyring.Node(req.NodeId) != nil {
		return nil
	}
	lost, err := c.LostCommits(ctx)
	if err != nil {
		return nil
	}

	_, since := c.Leading()
	resp := &iapmeshv1.MembershipStatusResponse{
		State: iapmeshv1.NodeState_NODE_STATE_QUARANTINED, Reason: report.ReasonUnknownNode,
		Since:     state.Stamp(c.Now()),
		MayRejoin: req.Stopped && v.Keyring.Unconfirmed() == nil && c.Now().Sub(since) >= rejoinAfter,
	}
	denied := lostState(v, lost, req.NodeId)
	if denied != "" && req.Stopped {
		resp.MayRejoin, resp.Reason = false, fmt.Sprintf("it was %s before the mesh lost its record", denied)
		if denied == keyring.NodeRevoked {
			resp.State = iapmeshv1.NodeState_NODE_STATE_REVOKED
		}
	}

	if n := c.verifyCaller(v, req, ekm); n != nil {
		c.HearStatus(n, req.Stopped)
		if denied == "" {
			c.noteLostJoin(ctx, v, n, req.Revision)
		}
	}
	return resp
}

// verifyCaller returns a description of the calling node if it holds the key of a node certificate that the
// mesh can verify, and nil otherwise.
func (c *Controller) verifyCaller(
	v *state.View, req *iapmeshv1.MembershipStatusRequest, ekm [32]byte,
) *keyring.Node {
	if len(req.Certificate) > maxNodeCertificate || names.Valid("node", req.Name) != nil {
		return nil
	}
	leaf, err := x509.ParseCertificate(req.Certificate)
	if err != nil {
		return nil
	}
	key, _ := leaf.PublicKey.(ed25519.PublicKey)
	if keyring.NodeID(key) != req.NodeId || !signedBy(key, req, ekm) {
		return nil
	}
	// Accept a node that was verified earlier, even if the CA has been rotated since.
	if n := c.UnknownNode(req.NodeId); n != nil {
		return n
	}

	id, err := v.Keyring.VerifyLaterNode(leaf, req.Succession)
	if err != nil {
		return nil
	}
	return &keyring.Node{ID: req.NodeId, Name: req.Name, Region: id.Region, PublicKey: key}
}

// lostState returns NodeRevoked or NodeQuarantined if the last restore or the lost commits list the node in
// that state. Otherwise it returns an empty state.
func lostState(v *state.View, lost *iapmeshv1.LostCommits, id string) (found keyring.NodeState) {
	denials := state.DenialsOf(lost.GetDenials())
	if r := v.Keyring.Restoration; r != nil {
		denials = slices.Concat(denials, r.Refused)
	}

	for _, d := range denials {
		switch {
		case d.Kind != keyring.DenyNode || d.Value != id || d.State == string(keyring.NodeLeft):
		case d.State == string(keyring.NodeQuarantined):
			found = keyring.NodeQuarantined
		default:
			return keyring.NodeRevoked
		}
	}
	return found
}

// noteLostJoin raises the warning about lost commits, at most once per term, if no restore explains why a
// node has no record. The node may hold the only evidence of the loss, and it discards its view when it
// rejoins.
func (c *Controller) noteLostJoin(
	ctx context.Context, v *state.View, n *keyring.Node, seen *iapmeshv1.Revision,
) {
	term, _ := c.Leading()
	if seen.GetEpoch() < v.Revision.Epoch || v.Keyring.Unconfirmed() != nil ||
		c.lostJoinTerm.Swap(uint64(term)) == uint64(term) {
		return
	}

	c.Logger.Warn("a node has connected that the leader has no record of: commits may be lost", "peer", n.ID,
		"reporter", n.Name)
	if err := c.recordMissing(ctx, n, state.RevisionOf(seen)); err != nil {
		c.lostJoinTerm.Store(0) // retry on the node's next request
	}
}
