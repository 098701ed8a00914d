package control

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// transferPoll is how often the old leader checks whether a new leader has been elected.
	transferPoll = 20 * time.Millisecond
	// demoteTimeout is how long the old leader waits to be demoted when a transfer has left exactly two voters.
	demoteTimeout = 5 * time.Second
	// receiptTimeout is how long a transfer waits for its receipt to be stored. The wait is limited because the
	// leader may be unable to commit.
	receiptTimeout = time.Second
)

// TransferLeadership transfers leadership to the requested control node or, by default, to the most
// up-to-date live one. A nonvoter is promoted first, and as the new leader it then restores an odd number of
// voters. The call returns once the new leader has been elected. It does nothing if the requested node is
// already the leader, or if the node that should step down is not the leader.
func (c *Controller) TransferLeadership(
	ctx context.Context, req *iapmeshv1.TransferLeadershipRequest,
) (*iapmeshv1.TransferLeadershipResponse, error) {
	term, err := c.RequireLeader()
	if err != nil {
		return nil, err
	}

	earlier := &iapmeshv1.TransferLeadershipResponse{From: req.From}
	receipt.Earlier(ctx, earlier) // a retry must not transfer leadership a second time
	if earlier.From != "" && earlier.From != c.NodeID {
		return &iapmeshv1.TransferLeadershipResponse{From: earlier.From, Leader: c.NodeID}, nil
	}

	// A transfer would interrupt a running restore, which would resume only if an administrator repeated it.
	if !c.Restores.Writing.TryLock() {
		return nil, fault.New(fault.Conflict,
			"transfer leadership: a restore or another transfer is in progress")
	}
	defer c.Restores.Writing.Unlock()

	if c.Voters == nil {
		if err := c.resign(ctx, req.To); err != nil {
			return nil, err
		}
	} else {
		c.voting.Lock()
		defer c.voting.Unlock()
		to, err := c.successor(ctx, req.To)
		if err != nil {
			return nil, err
		}
		if to.ID == c.NodeID {
			return &iapmeshv1.TransferLeadershipResponse{From: c.NodeID, Leader: c.NodeID}, nil
		}
		c.announceTransfer(ctx, to.ID)
		if err := c.handOver(ctx, to); err != nil {
			return nil, err
		}
	}

	leader, err := c.awaitNewLeader(ctx, term)
	if err != nil {
		return nil, err
	}
	c.Note(ctx, action.Transfer, txn.Caller(ctx), map[string]string{"from": c.NodeID, "leader": leader})
	return &iapmeshv1.TransferLeadershipResponse{From: c.NodeID, Leader: leader}, nil
}

// handOver asks the storage engine to transfer leadership to a member, promoting the member first if
// necessary.
func (c *Controller) handOver(ctx context.Context, to rollout.Voter) error {
	if to.Voter {
		return c.Voters.TransferLeadershipTo(ctx, to.ID, to.Address)
	}
	if err := c.promote(ctx, to.ID, to.Address); err != nil {
		return fmt.Errorf("transfer leadership: %w", err)
	}
	if err := c.Voters.TransferLeadershipTo(ctx, to.ID, to.Address); err != nil {
		return err
	}
	// Wait for the number of voters to change from two. The caller may want to stop this node, and with two
	// voters, stopping either one loses the quorum.
	c.awaitServers(ctx, demoteTimeout, func(servers []rollout.Voter) bool {
		return len(slices.DeleteFunc(servers, func(s rollout.Voter) bool { return !s.Voter })) != 2
	})
	return nil
}

// announceTransfer writes the audit record for the request while this node is still the leader. to is empty
// if etcd chooses the successor. The transfer proceeds even if the write fails, because it is how a leader
// that cannot write is replaced.
func (c *Controller) announceTransfer(ctx context.Context, to string) {
	by, detail := txn.Caller(ctx), map[string]string{"from": c.NodeID, "to": to}
	if _, err := c.ActConcurrently(ctx, "transfer leadership", func(t *txn.Tx) error {
		t.Record(action.RequestTransfer, by, detail)
		return nil
	}); err != nil {
		c.Note(ctx, action.RequestTransfer, by, detail)
	}

	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()
	if err := receipt.Save(ctx, &iapmeshv1.TransferLeadershipResponse{From: c.NodeID}); err != nil {
		c.Logger.Warn("cannot store the result of a leadership transfer, so a retried request cannot report it",
			"error", err)
	}
}

// resign gives up leadership on etcd, where the first control node to campaign becomes the next leader.
func (c *Controller) resign(ctx context.Context, to string) error {
	v, err := c.View()
	if err != nil {
		return err
	}
	if to != "" {
		return fault.New(fault.Invalid, "with etcd, the next leader cannot be chosen: omit the node")
	}
	for _, n := range v.Keyring.Nodes {
		if n.ID != c.NodeID && n.State == keyring.NodeActive && n.HasRole(keyring.RoleControl) &&
			c.Reports.Live(n.ID) {
			c.announceTransfer(ctx, "")
			c.StopLeading()
			return nil
		}
	}
	return fault.New(fault.Conflict,
		"transfer leadership: no other control node is live")
}

// successor returns the member that should become the leader. If ref is not empty, it is that member's ID or
// name. Otherwise successor picks the member with the newest view, preferring voters.
func (c *Controller) successor(ctx context.Context, ref string) (best rollout.Voter, err error) {
	v, err := c.View()
	if err != nil {
		return best, err
	}
	servers, err := c.Voters.Servers(ctx)
	if err != nil {
		return best, err
	}

	if ref != "" {
		n, err := v.Keyring.FindNode(ref)
		if err != nil {
			return best, err
		}
		i := slices.IndexFunc(servers, func(s rollout.Voter) bool { return s.ID == n.ID })
		switch {
		case n.ID == c.NodeID:
			return rollout.Voter{ID: n.ID}, nil
		case i < 0:
			return best, fault.New(fault.Conflict, "transfer leadership: node %s is not a voter", n.ID)
		}
		return servers[i], c.electable(v, servers[i])
	}

	var newest revision.Revision
	for _, s := range servers {
		if s.ID == c.NodeID || c.electable(v, s) != nil {
			continue
		}
		report, _ := c.Reports.Get(s.ID)
		served := state.RevisionOf(report.GetRevision())
		if best.ID == "" || s.Voter && !best.Voter || s.Voter == best.Voter && newest.Before(served) {
			best, newest = s, served
		}
	}

	if best.ID == "" {
		err = fault.New(fault.Conflict, "transfer leadership: no other control node is a live voter")
	}
	return best, err
}

// electable returns an error if a member cannot currently win an election. Transferring leadership to such a
// member would leave the mesh without a leader until another voter wins.
func (c *Controller) electable(v *state.View, s rollout.Voter) error {
	n := v.Keyring.Nodes[s.ID]
	switch {
	case n == nil || n.State != keyring.NodeActive:
		return fault.New(fault.Conflict, "transfer leadership: node %s is not active", s.ID)
	case !s.Voter && !c.keepsUp(v, s):
		return fault.New(fault.Conflict, "transfer leadership: node %s is not a voter and cannot be promoted "+
			"now: it is not reporting, unreachable or far behind", s.ID)
	case !c.Reports.Live(s.ID):
		return fault.New(fault.Conflict, "transfer leadership: node %s is not reporting", s.ID)
	case c.AuditLogEnd(n).Closed:
		return fault.New(fault.Conflict, "transfer leadership: node %s has stopped", s.ID)
	case !s.Reached():
		return fault.New(fault.Conflict, "transfer leadership: the leader cannot reach node %s at %s", s.ID,
			s.Address)
	}
	return nil
}

// awaitNewLeader waits for another node to become the leader and returns its ID. It returns Unavailable if
// this node is reelected in a later term instead.
func (c *Controller) awaitNewLeader(ctx context.Context, oldTerm store.Term) (string, error) {
	for range wait.NowAndTicks(ctx, transferPoll) {
		if id, _ := c.Leader(); id != "" && id != c.NodeID {
			return id, nil
		}
		if term, _ := c.Leading(); term > oldTerm {
			return "", fault.New(fault.Unavailable,
				"this node gave up leadership and was elected again")
		}
	}
	return "", fault.New(fault.Unavailable, "this node gave up leadership, and no new leader is known yet: %w",
		context.Cause(ctx))
}
