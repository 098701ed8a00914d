package control

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/quietlog"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// wrongClockFor is how long a leader whose clock is wrong waits before it gives up: where all machines were
	// suspended together, all clocks jump, and each node reports that within a second.
	wrongClockFor = 3 * time.Second
	// clockTicks is how many ticks a new leader waits for the clocks of others: it may be the only one left.
	clockTicks = 10
)

// task is a part of the leader's own work. It commits by itself, and changes nothing where nothing is due.
// Whether the time for something has come, it asks Clock.Confirmed: TestNoTaskReadsTheWallClock holds that.
type task struct {
	name string
	run  func(context.Context, *state.View) error
}

// tasks lists all that the leader does by itself, in this order.
func (c *Controller) tasks() []task {
	return []task{
		{"write pending audit records", c.WritePending},
		{"correct dates of the future", c.correctDates},
		{"record the features of nodes", c.Provision.FollowFeatures},
		{"record how SAML providers are asked", c.settleNameIDDefaults},
		{"update recipient groups", c.Secrets.ReconcileGroups},
		{"encrypt secrets again", c.Secrets.Reencrypt},
		{"advance signing keys", c.Secrets.MoveSigningKeys},
		{"rotate assertion keys", c.Secrets.RotateAssertionKeys},
		{"delete old signing keys", c.Secrets.ForgetSigningKeys},
		{"record the ends of audit logs", c.Provision.KeepAuditLogEnds},
		{"mark silent nodes", c.Provision.MarkSilentNodes},
		{"expire keys, nodes and revocations", c.Provision.Sweep},
		{"bind nodes to rotated keys", c.Provision.FollowRotations},
		{"rotate the CA", c.Secrets.AdvanceAuthorities},
		{"rotate the keys of recipient groups", c.Secrets.RotateGroupKeys},
		{"rotate the gossip key", c.Secrets.AdvanceGossipRing},
		{"make the SAML key", c.Secrets.MakeSAMLKey},
		{"make the SSH keys", c.Secrets.MakeSSHKeys},
		{"close proposed keys", c.Provision.CloseProposals},
		{"update the addresses of nodes", c.Provision.FollowAddresses},
		{"add and remove voters", c.keepVoters},
		{"record how far the logs of control nodes reach", c.recordLogReach},
		{"compare the revisions of nodes", c.noteMissingCommits},
		{"record what is in force everywhere", c.RecordInForce},
	}
}

// loop runs the tasks at each tick, each new view and each report. A task that fails is logged and tried
// again. A leader whose clock is wrong does nothing and, if that lasts, ends with an error: then another
// one leads. So does a leader that lacks a feature in use.
func (c *Controller) loop(ctx context.Context) error {
	ticker := time.NewTicker(c.Tick)
	defer ticker.Stop()
	began := time.Now()
	right := began                  // when the clock was last right
	quiet := quietlog.New(c.Logger) // tasks are tried again with every report
	for {
		changed, reported := c.Source.Changed(), c.Reports.Changed()
		v := c.Source.Load()
		if v != nil && c.CheckFeatures(v) != nil {
			return c.CheckFeatures(v)
		}
		c.WriteTime() // so that it is known if the clock is set back
		mayAct := v != nil && (c.MeasuresClocks(v) || time.Since(began) > clockTicks*c.Tick)
		if err := c.CheckClock(); err == nil {
			right = time.Now()
		} else if mayAct = false; time.Since(right) > wrongClockFor {
			return err
		}
		if v != nil {
			c.DisputeClock(v)
		}
		for _, task := range c.tasks() {
			v := c.Source.Load()
			if !mayAct || c.Moved() || ctx.Err() != nil {
				break
			}
			if err := task.run(ctx, v); err != nil && ctx.Err() == nil {
				quiet.Warn("leader task failed, will retry", "task", task.name, "error", err)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		case <-changed:
		case <-reported:
		}
	}
}
