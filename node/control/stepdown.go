package control

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// StepDown transfers leadership to a live control node that reports no problem. Unlike TransferLeadership, it
// writes nothing, because it is meant for a leader whose disk hangs. If there is no such node, it returns
// Conflict, and this node remains the leader so that it can still report the problem.
func (c *Controller) StepDown(ctx context.Context) error {
	v, err := c.View()
	if err != nil {
		return err
	}

	fit := func(id string) bool {
		report, _ := c.Reports.Get(id)
		return id != c.NodeID && c.Reports.Live(id) && report.GetProblem() == ""
	}
	none := fault.New(fault.Conflict, "give up leadership: no other control node is live and ready")

	if c.Voters == nil {
		for _, n := range v.Keyring.Nodes {
			if n.State == keyring.NodeActive && n.HasRole(keyring.RoleControl) && fit(n.ID) {
				c.StopLeading()
				return nil
			}
		}
		return none
	}

	servers, err := c.Voters.Servers(ctx)
	if err != nil {
		return err
	}
	for _, s := range servers {
		if s.Voter && fit(s.ID) && c.electable(v, s) == nil {
			return c.Voters.TransferLeadershipTo(ctx, s.ID, s.Address)
		}
	}
	return none
}
