package admincmd

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// confirmWithin is how long a running node has to confirm a revocation, unless --wait is set.
	confirmWithin = 15 * time.Second
	// lagAfter is how long a revocation gets to spread through the control plane before the CLI steps in.
	lagAfter = 2 * time.Second
	// maxPause limits the time between two attempts to reach the lagging nodes.
	maxPause = 8 * time.Second
	// maxLagging limits how many lagging nodes the CLI names, and how many it calls at once.
	maxLagging = 20
)

// delivery sees a committed revocation through to the nodes that lag behind, because they may be cut off from
// the control plane and still serving. A node confirms the revocation either to the leader or to the CLI.
type delivery struct {
	c *cli.Context
	// denials describe the revocation. The time of a revoked user, session or device must precede the commit,
	// so that nodes that already have the commit do not submit the revocation again.
	denials []keyring.SignedDenial
	// partial is set if the commit does more than denials, so that only the leader can confirm it.
	partial bool
	// removes, if not nil, reports whether the revocation itself removes a node, which then need not confirm.
	removes func(node string) bool

	signed    [][]byte                         // nil unless the profile can sign
	status    map[string]*iapmeshv1.NodeStatus // by node ID; nil until the leader has answered
	answered  map[string]bool                  // the nodes that have responded to the CLI, by ID
	confirmed map[string]bool                  // the nodes that have confirmed to the CLI, by ID
}

// await is a replacement for [cli.Context.AwaitRollout]. It fails if a running node does not confirm the
// revocation in time. With --wait, it also waits for the nodes that are down.
func (d *delivery) await(ctx context.Context, r *iapmeshv1.Rollout) error {
	limit, everywhere := d.c.WaitTimeout()
	if !everywhere {
		limit = confirmWithin
	}
	deadline := time.Now().Add(limit)
	d.answered, d.confirmed = map[string]bool{}, map[string]bool{}

	if err := d.awaitSpread(ctx, r, min(lagAfter, limit)); err != nil {
		return d.c.RolloutError(r, err)
	}
	if len(d.lagging(r)) == 0 {
		return nil
	}
	if err := d.sign(); err != nil {
		return cli.Hint(err, "The revocation was committed, but could not be sent to the nodes that lack it.")
	}

	// The first attempt includes the nodes that seem to be down, because the CLI may reach more than the mesh.
	d.loadStatus(ctx)
	d.contact(ctx, slices.DeleteFunc(d.lagging(r), d.hasShutDown))

	for pause := time.Second; ; pause = min(2*pause, maxPause) {
		d.countConfirmed(r)
		running := d.running(r)
		switch {
		case len(running) == 0 && (!everywhere || len(r.Behind) == 0):
			d.noteSilent(r)
			return nil
		case time.Now().Before(deadline):
		case len(running) == 0:
			return cli.NotInForce(r, limit)
		default:
			return d.unconfirmed(r, running, limit)
		}

		req := &iapmeshv1.WatchRolloutRequest{Revision: r.Revision, AllNodes: true}
		if err := d.c.PollRollout(ctx, r, req, min(pause, time.Until(deadline))); err != nil {
			return d.c.RolloutError(r, err)
		}
		if len(d.lagging(r)) > 0 {
			d.loadStatus(ctx)
		}

		attempt, cancel := context.WithDeadline(ctx, deadline)
		d.contact(attempt, d.running(r))
		cancel()
	}
}

// awaitSpread gives the nodes that report to the leader time to apply the revocation. Afterwards, r lists all
// nodes that are behind.
func (d *delivery) awaitSpread(ctx context.Context, r *iapmeshv1.Rollout, limit time.Duration) error {
	if r.Complete {
		return nil
	}

	req := &iapmeshv1.WatchRolloutRequest{Revision: r.Revision, Summary: d.c.Output == "table"}
	if err := d.c.PollRollout(ctx, r, req, limit); err != nil || r.MoreBehind == 0 {
		return err
	}

	// In a large mesh, many nodes may be merely slow, and calls from the CLI would only add to the load.
	req.Summary = false
	return d.c.PollRollout(ctx, r, req, limit)
}

// lagging returns the nodes that may be serving and have not confirmed the revocation.
func (d *delivery) lagging(r *iapmeshv1.Rollout) []*iapmeshv1.NodeBehind {
	removed := cli.RunningProxies(r)
	if d.removes != nil {
		removed = slices.DeleteFunc(removed, func(n *iapmeshv1.NodeBehind) bool { return d.removes(n.NodeId) })
	}
	return slices.DeleteFunc(slices.Concat(r.Behind, removed),
		func(n *iapmeshv1.NodeBehind) bool { return d.confirmed[n.NodeId] })
}

// running returns the lagging nodes that are not known to be down.
func (d *delivery) running(r *iapmeshv1.Rollout) []*iapmeshv1.NodeBehind {
	return slices.DeleteFunc(d.lagging(r), d.isDown)
}

func (d *delivery) isDown(n *iapmeshv1.NodeBehind) bool {
	s := d.status[n.NodeId]
	if s == nil || n.HeardAt != "" || d.answered[n.NodeId] || s.CutOff || s.MaybeCutOff {
		return false
	}
	return !s.Live || s.Node.GetAuditLogEnd().GetClosed()
}

func (d *delivery) hasShutDown(n *iapmeshv1.NodeBehind) bool {
	return d.isDown(n) && d.status[n.NodeId].Node.GetAuditLogEnd().GetClosed()
}

// loadStatus asks the leader which nodes are running. If that fails, the earlier answer stays, and without
// one every node counts as running.
func (d *delivery) loadStatus(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, min(d.c.Timeout, maxPause))
	defer cancel()

	status, err := d.c.StatusFor(ctx, &iapmeshv1.GetStatusRequest{Summary: true}) // lists every lagging node
	if err != nil {
		return
	}

	d.status = map[string]*iapmeshv1.NodeStatus{}
	for _, s := range status.Nodes {
		d.status[s.Node.Id] = s
	}
}

// countConfirmed updates r with the confirmations that the leader has not received.
func (d *delivery) countConfirmed(r *iapmeshv1.Rollout) {
	before := len(r.Behind)
	r.Behind = slices.DeleteFunc(r.Behind, func(n *iapmeshv1.NodeBehind) bool { return d.confirmed[n.NodeId] })
	r.InForce += uint32(before - len(r.Behind))

	if before > 0 && len(r.Behind) == 0 {
		r.Complete, r.AllNodes = true, true
	}
}

// noteSilent names the lagging nodes that seem to be down, but did not announce a shutdown.
func (d *delivery) noteSilent(r *iapmeshv1.Rollout) {
	if silent := slices.DeleteFunc(d.lagging(r), d.hasShutDown); len(silent) > 0 {
		d.c.Note("not reachable from the mesh or from here: %s. A proxy that is cut off, rather than down, "+
			"allows access until max_staleness", namesOf(silent))
	}
}

// unconfirmed returns the error for running nodes that have not confirmed the revocation within limit.
func (d *delivery) unconfirmed(r *iapmeshv1.Rollout, nodes []*iapmeshv1.NodeBehind, limit time.Duration) error {
	remedy := "Rerun the command from a machine that can reach these nodes, stop them, or remove them from DNS."
	if d.signed == nil {
		remedy = "To send it to these nodes directly, rerun the command with a stored profile."
	}

	err := fault.New(fault.Unavailable, "not in force on every node within %v: these nodes have not confirmed "+
		"the revocation, and may still allow access: %s", limit, namesOf(nodes))
	return cli.Hint(err, "The revocation was committed. %s To check progress: iapmesh status --change %s", remedy,
		cli.RevisionText(r.Revision))
}

func namesOf(nodes []*iapmeshv1.NodeBehind) string {
	var names []string
	for _, n := range nodes {
		names = append(names, n.Name)
	}
	return phrase.Some(names, maxLagging)
}
