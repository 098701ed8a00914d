package control

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/node/control/leader/livenesslog"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// badClockGrace is how long a leader whose clock appears wrong waits before it steps down. If all machines
	// were suspended together, all clocks jump, and each node reports its new time within a second.
	badClockGrace = 3 * time.Second
	// clockTicks is how many ticks a new leader waits for other nodes to report their clocks. The wait is
	// limited because the leader may be the only node left.
	clockTicks = 10
)

// task is a background job of the leader. It makes its own commits, and changes nothing if no work is due. It
// must use Clock.Confirmed to decide what is due, which TestNoTaskReadsTheWallClock enforces.
type task struct {
	name string
	run  func(context.Context, *state.View) error
	when trigger
}

// tasks returns the leader's background tasks in the order in which they run. The triggers are described in
// schedule.go.
func (c *Controller) tasks() []task {
	return []task{
		{"write pending audit records", c.WritePending, onTick},
		{"correct dates of the future", c.correctDates, onTick},
		{"finish revoking and suspending keys", c.Provision.FinishOperations, onTick},
		{"finish rotating signing keys", c.Secrets.FinishOperations, onTick},
		{"finish confirming the restore", c.Restores.FinishConfirmation, onTick},
		{"record the features of nodes", c.Provision.FollowFeatures, onNews},
		{"update recipient groups", c.Secrets.ReconcileGroups, onNodes | onGroups | immediate},
		{"encrypt secrets again", c.Secrets.Reencrypt, onView | immediate},
		{"advance signing keys", c.Secrets.MoveSigningKeys, onSigningKeys | onAcks},
		{"rotate assertion keys", c.Secrets.RotateAssertionKeys, onSigningKeys | onGroups | immediate},
		{"delete old signing keys", c.Secrets.ForgetSigningKeys, periodic},
		{"commit full batches of routine changes", c.CommitFullBatches, onTick},
		{"commit routine changes", c.CommitBatches, periodic},
		{"record the ends of audit logs", c.Provision.KeepAuditLogEnds, onNews},
		{"record which removed nodes have stopped", c.RecordStops, onTick},
		{"mark silent nodes", c.Provision.MarkSilentNodes, onNews},
		{"let silent proxies leave", c.Provision.DismissSilentProxies, periodic},
		{"expire keys, nodes and revocations", c.Provision.Sweep, onDistrust | immediate},
		{"delete old receipts", c.expireReceipts(), periodic},
		{"move the records of former nodes", c.Provision.MoveFormer, periodic},
		{"bind nodes to rotated keys", c.Provision.FollowRotations, onView},
		{"rotate the CA", c.Secrets.AdvanceAuthorities, onView | onAcks},
		{"rotate the keys of recipient groups", c.Secrets.RotateGroupKeys, periodic},
		{"rotate the gossip key", c.Secrets.AdvanceGossipRing, onView | onAcks},
		{"make the SAML key", c.Secrets.MakeSAMLKey, onView},
		{"make the SSH keys", c.Secrets.MakeSSHKeys, onView},
		{"close proposed keys", c.Provision.CloseProposals, onTick},
		{"update the addresses of nodes", c.Provision.FollowAddresses, onNews},
		{"add and remove voters", c.reconcileVoters, onTick},
		{"record how far the logs of control nodes reach", c.recordLogReach, onTick},
		{"compare the revisions of nodes", c.noteMissingCommits, onNews},
		{"record what is in force everywhere", c.RecordInForce, onView | onAcks},
	}
}

// loop runs a round of tasks on every tick and every new view, and in a small mesh also whenever a node
// reports a change. Failed tasks are logged and retried.
//
// A leader whose clock is wrong runs no tasks. If that persists, or if the leader lacks a feature that is in
// use, loop returns an error so that another node can take over.
func (c *Controller) loop(ctx context.Context) error {
	ticker := time.NewTicker(c.Tick)
	defer ticker.Stop()

	r := c.newRounds()
	for ticked := true; ; {
		changed, reported := c.Source.Changed(), c.Reports.Changed()
		if err := r.next(ctx, ticked); err != nil {
			return err
		}

		if !r.schedule.small() {
			reported = nil // new reports are picked up at the next tick
		}
		ticked = false
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
			ticked = true
		case <-changed:
		case <-reported:
		}
	}
}

// rounds runs the leader's tasks during one term.
type rounds struct {
	*Controller
	schedule  *schedule
	results   *retrylog.Tasks
	liveness  *livenesslog.Log
	began     time.Time
	clockOKAt time.Time // when the clock last passed its check
}

func (c *Controller) newRounds() *rounds {
	return &rounds{c, newSchedule(c.tasks()), retrylog.NewTasks(c.Logger), livenesslog.New(c.Logger), time.Now(),
		time.Now()}
}

// next runs the tasks that are due. If it returns an error, the leader steps down.
func (r *rounds) next(ctx context.Context, ticked bool) error {
	v := r.Source.Load()
	if v != nil && r.CheckFeatures(v) != nil {
		return r.CheckFeatures(v)
	}

	r.WriteTime() // save the current time, to detect later if the clock is set back
	mayAct := v != nil && (r.MeasuresClocks(v) || time.Since(r.began) > clockTicks*r.Tick)
	if err := r.CheckClock(); err == nil {
		r.clockOKAt = time.Now()
	} else {
		mayAct = false
		if time.Since(r.clockOKAt) > badClockGrace {
			return err
		}
	}
	if v == nil {
		return nil
	}

	if ticked {
		r.logLiveness(ctx, v)
	}

	r.DisputeClock(v)
	r.schedule.observe(v, r.Reports.Heard(), ticked)
	r.schedule.run(ticked, func(t task) bool {
		if !mayAct || r.Moved() || ctx.Err() != nil {
			return false
		}
		err := t.run(ctx, r.Source.Load())
		r.results.Result(ctx, t.name, err)
		return err == nil
	})
	return nil
}
