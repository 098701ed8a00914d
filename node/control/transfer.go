package control

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// transferPoll is how often the old leader looks whether another has been elected.
	transferPoll = 20 * time.Millisecond
	// demotedWithin is how long it then waits until the new leader has taken its vote, if they are only two.
	demotedWithin = 5 * time.Second
	// receiptWithin is how long a transfer waits for its receipt. The leader may be unable to commit.
	receiptWithin = time.Second
)

// TransferLeadership makes another control node the leader: the one that is named, or the live one that is
// least behind. One that does not vote gets a vote for it, and then makes the number of voters odd again. The
// call returns once that one leads. Nothing happens if the named node leads already, or if the node that
// should give up leadership does not lead.
func (c *Controller) TransferLeadership(
	ctx context.Context, req *iapmeshv1.TransferLeadershipRequest,
) (*iapmeshv1.TransferLeadershipResponse, error) {
	term, err := c.RequireLeader()
	if err != nil {
		return nil, err
	}
	begun := &iapmeshv1.TransferLeadershipResponse{From: req.From}
	receipt.Earlier(ctx, begun) // a retry must not move the leadership a second time
	if begun.From != "" && begun.From != c.NodeID {
		return &iapmeshv1.TransferLeadershipResponse{From: begun.From, Leader: c.NodeID}, nil
	}
	// Which would end in the middle; it would go on, but only when somebody repeats it.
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
	leader, err := c.awaitAnother(ctx, term)
	if err != nil {
		return nil, err
	}
	c.Note(ctx, action.Transfer, txn.Caller(ctx), map[string]string{"from": c.NodeID, "leader": leader})
	return &iapmeshv1.TransferLeadershipResponse{From: c.NodeID, Leader: leader}, nil
}

// handOver has the engine elect a member.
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
	// The caller may want to stop this node, and of two voters neither can stop.
	c.awaitServers(ctx, demotedWithin, func(servers []rollout.Voter) bool {
		return len(slices.DeleteFunc(servers, func(s rollout.Voter) bool { return !s.Voter })) != 2
	})
	return nil
}

// announceTransfer records the request while this node still leads; to is empty if etcd chooses. The transfer
// goes on in any case: it is the way out for a leader that cannot write.
func (c *Controller) announceTransfer(ctx context.Context, to string) {
	by, detail := txn.Caller(ctx), map[string]string{"from": c.NodeID, "to": to}
	if _, err := c.ActConcurrently(ctx, "transfer leadership", func(t *txn.Tx) error {
		t.Record(action.RequestTransfer, by, detail)
		return nil
	}); err != nil {
		c.Note(ctx, action.RequestTransfer, by, detail)
	}

	ctx, cancel := context.WithTimeout(ctx, receiptWithin)
	defer cancel()
	if err := receipt.Save(ctx, &iapmeshv1.TransferLeadershipResponse{From: c.NodeID}); err != nil {
		c.Logger.Warn("cannot store the receipt of a leadership transfer", "error", err)
	}
}

// resign gives up leadership where etcd decides who is next: whichever control node asks first.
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

// successor returns the member that is to lead next: the one with this id or name or, if ref is empty, the
// one with the newest view. Voters come first.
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

// electable returns an error for a member that cannot win an election now. The mesh would have no leader
// until another voter wins.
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
	case !s.Reached():
		return fault.New(fault.Conflict, "transfer leadership: the leader cannot reach node %s at %s", s.ID,
			s.Address)
	}
	return nil
}

// awaitAnother waits until another node leads, or this one leads again in a later term.
func (c *Controller) awaitAnother(ctx context.Context, led store.Term) (string, error) {
	for range wait.NowAndTicks(ctx, transferPoll) {
		if id, _ := c.Leader(); id != "" && id != c.NodeID {
			return id, nil
		}
		if term, _ := c.Leading(); term > led {
			return "", fault.New(fault.Unavailable,
				"this node gave up leadership and was elected again")
		}
	}
	return "", fault.New(fault.Unavailable, "this node gave up leadership, and no new leader is known yet: %w",
		context.Cause(ctx))
}
