package control

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/state"
)

// answerWithin is how long the leader waits for the answer to a heartbeat before it gives a vote.
const answerWithin = 3 * time.Second

// keepVoters is the leader's task for the members of the engine. It uses its own, newest view.
func (c *Controller) keepVoters(ctx context.Context, _ *state.View) error {
	if c.Voters == nil || !c.voting.TryLock() { // a transfer may need two voters for a moment
		return nil
	}
	defer c.voting.Unlock()
	return c.changeVoters(ctx)
}

// settleVoters does the same at once. After a control node has left, its caller may stop the next one.
func (c *Controller) settleVoters(ctx context.Context) {
	if c.Voters == nil {
		return
	}
	c.voting.Lock()
	defer c.voting.Unlock()
	if err := c.changeVoters(ctx); err != nil {
		c.Logger.Warn("leader task failed, will retry", "task", "add and remove voters", "error", err)
	}
}

// changeVoters makes the engine's members follow the state, and gives and takes votes by nextVoterChange.
func (c *Controller) changeVoters(ctx context.Context) error {
	// The engine may know a member that an old view does not: a new leader whose view lags would put it out.
	if err := c.CatchUp(ctx); err != nil {
		return err
	}
	seats, err := c.followMembers(ctx, c.Source.Load())
	if err != nil {
		return err
	}
	demoter, canDemote := c.Voters.(rollout.Demoter)
	if !canDemote { // then each vote stays
		for i := range seats {
			seats[i].leads = seats[i].votes
		}
	}
	for s := nextVoterChange(seats); s != nil && (canDemote || !s.votes); s = nextVoterChange(seats) {
		if s.votes {
			c.Logger.Info("control node no longer votes", "peer", s.id, "peer_region", s.region)
			err = demoter.DemoteVoter(ctx, s.id)
		} else {
			err = c.promote(ctx, s.id, s.address)
		}
		if err != nil {
			return err
		}
		s.votes = !s.votes
	}
	return nil
}

// followMembers removes the nodes that are no longer trusted from the engine, sends its log to new control
// nodes, and tells it of new addresses. It returns the members afterwards.
func (c *Controller) followMembers(ctx context.Context, v *state.View) (seats []seat, err error) {
	servers, err := c.Voters.Servers(ctx)
	if err != nil {
		return nil, err
	}
	have := map[string]rollout.Voter{}
	for _, s := range servers {
		if n := v.Keyring.Nodes[s.ID]; n != nil && n.Trusted() {
			have[s.ID] = s
			continue
		}
		c.Logger.Info("control node removed", "peer", s.ID)
		delete(c.stableSince, s.ID)
		if err := c.Voters.RemoveServer(ctx, s.ID); err != nil {
			return nil, err
		}
	}
	nodes := v.Keyring.ControlNodes()
	for id := range have {
		if !v.Keyring.IsControl(id) {
			nodes = append(nodes, v.Keyring.Nodes[id])
		}
	}
	slices.SortFunc(nodes, keyring.CompareNodes)
	for _, n := range nodes {
		s, known := have[n.ID]
		active := n.State == keyring.NodeActive && n.HasRole(keyring.RoleControl) && n.Addresses.Mesh != ""
		member := seat{id: n.ID, address: n.Addresses.Mesh, region: n.Region, leads: n.ID == c.NodeID,
			votes: s.Voter}
		switch {
		case !active && !known:
			continue
		case !known:
			c.Logger.Info("control node follows", "peer", n.ID, "address", member.address)
			err = c.Voters.AddNonvoter(ctx, n.ID, member.address)
			member.condition = unheard
		case !active:
			delete(c.stableSince, n.ID)
		case s.Address != member.address:
			err = c.moveMember(ctx, s, member.address)
			member.condition = unheard
		default:
			member.condition = c.conditionOf(v, s)
		}
		if err != nil {
			return nil, err
		}
		seats = append(seats, member)
	}
	return seats, nil
}

// moveMember tells the engine where a member is now.
func (c *Controller) moveMember(ctx context.Context, s rollout.Voter, address string) error {
	c.Logger.Info("control node has another address", "peer", s.ID, "from", s.Address, "to", address)
	if s.Voter {
		return c.Voters.AddVoter(ctx, s.ID, address)
	}
	return c.Voters.AddNonvoter(ctx, s.ID, address)
}

// conditionOf also notes since when a member has kept up without a break.
func (c *Controller) conditionOf(v *state.View, s rollout.Voter) condition {
	if !c.keepsUp(v, s) {
		delete(c.stableSince, s.ID)
		if _, since := c.Leading(); c.Now().Sub(since) <= keyring.LiveWithin {
			return unheard
		}
		return down
	}
	since, known := c.stableSince[s.ID]
	switch {
	case !known:
		c.stableSince[s.ID] = c.Now()
	case c.Now().Sub(since) >= c.promoteAfter:
		return steady
	}
	return up
}

// keepsUp reports whether a member reports, is reached, and is not far behind.
func (c *Controller) keepsUp(v *state.View, s rollout.Voter) bool {
	report, _ := c.Reports.Get(s.ID)
	served := state.RevisionOf(report.GetRevision())
	return c.Reports.Live(s.ID) && s.Reached() && served.Epoch == v.Revision.Epoch &&
		served.Index+1000 >= v.Revision.Index
}

// promote gives a member a vote, once it has answered again. It counts as live for 15 s after it has stopped,
// and a second voter that has stopped could not be demoted again: nothing is committed without it.
func (c *Controller) promote(ctx context.Context, id, address string) error {
	asked := time.Now()
	if !c.awaitServers(ctx, answerWithin, func(servers []rollout.Voter) bool {
		return slices.ContainsFunc(servers, func(s rollout.Voter) bool {
			return s.ID == id && s.Silence <= time.Since(asked)
		})
	}) {
		delete(c.stableSince, id)
		return fault.New(fault.Conflict, "node %s cannot become a voter: it is not responding at %s", id, address)
	}
	c.Logger.Info("control node votes", "peer", id)
	return c.Voters.AddVoter(ctx, id, address)
}

// awaitServers reports whether the members of the engine become as wanted within a time.
func (c *Controller) awaitServers(
	ctx context.Context, within time.Duration, wanted func([]rollout.Voter) bool,
) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	for range wait.NowAndTicks(ctx, transferPoll) {
		if servers, err := c.Voters.Servers(ctx); err == nil && wanted(servers) {
			return true
		}
	}
	return false
}
