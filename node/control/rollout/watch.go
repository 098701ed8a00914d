package rollout

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// summaryNames is the maximum number of nodes in each list of a summary.
const summaryNames = 20

// Rollout returns how many nodes have a change in force, and which nodes are behind. It ignores nodes that
// are not allowed to serve because they have left, or are absent, quarantined or revoked.
//
// Nodes that might be serving anyway are listed as unconfirmed. These nodes were removed by their key's
// leave_after, are distrusted or have no record, and have not confirmed that they stopped. A proxy that was
// scaled in is also unconfirmed, because it may have restarted. So is a deleted or revoked proxy for as long
// as other nodes hear from it.
func (t *Tracker) Rollout(at revision.Revision) *iapmeshv1.Rollout {
	out, _ := t.rollout(at, math.MaxInt)
	return out
}

// rollout is like Rollout, but limits the number of nodes in each list. It also returns the IDs of all nodes
// that are behind.
func (t *Tracker) rollout(at revision.Revision, limit int) (*iapmeshv1.Rollout, keyring.Readiness) {
	return t.newSurvey(at).rollout(at, limit)
}

// describeUnconfirmed is like describeBehind, but starts with the proxies that are known to be running, and
// ends with the proxies that have shut down. Otherwise, a large scale-in or cascade would push the nodes that
// may still serve out of a summary.
func (s *survey) describeUnconfirmed(
	nodes []*keyring.Node, limit int,
) (listed []*iapmeshv1.NodeBehind, more uint32) {
	var running, unknown, stopped []*keyring.Node
	for _, n := range nodes {
		switch {
		case s.heard[n.ID].Node != nil:
			running = append(running, n)
		case shutDown(s.view.Keyring.Node(n.ID)):
			stopped = append(stopped, n)
		default:
			unknown = append(unknown, n)
		}
	}

	for _, group := range [][]*keyring.Node{running, unknown, stopped} {
		described, omitted := s.tracker.describeBehind(s.view, group, limit-len(listed))
		listed = append(listed, described...)
		more += omitted
	}

	for _, n := range listed {
		record := s.view.Keyring.Node(n.NodeId)
		n.Problem, n.ShutDown = whyUnconfirmed(record), shutDown(record)
		if p, ok := s.heard[n.NodeId]; ok {
			n.HeardAt, n.StopCommand = p.address(), p.stopCommand()
		}
	}
	return listed, more
}

// describeBehind sorts nodes by region and name, and describes at most the given number of them. It also
// returns how many nodes it omitted.
func (t *Tracker) describeBehind(
	v *state.View, nodes []*keyring.Node, limit int,
) (first []*iapmeshv1.NodeBehind, more uint32) {
	slices.SortFunc(nodes, keyring.CompareNodes)
	for _, n := range nodes[:min(len(nodes), limit)] {
		report, _ := t.Reports.Get(n.ID)
		_, since := t.Behind(v, state.RevisionOf(report.GetRevision()))
		first = append(first, &iapmeshv1.NodeBehind{
			NodeId: n.ID, Name: n.Name, Region: n.Region, Since: state.Stamp(since),
			LastContact: state.Stamp(report.At), Problem: report.GetProblem(),
		})
	}
	return first, uint32(len(nodes) - len(first))
}

// lacks reports whether a node's last reported revision is older than at.
func (t *Tracker) lacks(node string, at revision.Revision) bool {
	report, _ := t.Reports.Get(node)
	return state.RevisionOf(report.GetRevision()).Before(at)
}

// departedCache caches the removed nodes in a snapshot that could still be serving when the cache was filled.
type departedCache struct {
	of            *keyring.Snapshot
	nodes, former []*keyring.Node // nodes includes former
}

// departedNodes returns the removed nodes that may still be serving. It rescans the current and former nodes
// only if they have changed.
func (t *Tracker) departedNodes(s *keyring.Snapshot) []*keyring.Node {
	last, now := t.departed.Load(), t.Clock.Confirmed()
	filter := func(nodes map[string]*keyring.Node) (out []*keyring.Node) {
		for _, n := range nodes {
			if mayServeAfterLeaving(n, now) {
				out = append(out, n)
			}
		}
		return out
	}

	d := &departedCache{of: s}
	switch {
	case last == nil || !last.of.SameFormer(s):
		d.former = filter(s.Former)
	case last.of.SameNodes(s):
		return last.nodes
	default:
		d.former = last.former
	}

	d.nodes = append(filter(s.Nodes), d.former...)
	t.departed.Store(d)
	return d.nodes
}

// WatchRollout is like Watch, but always sends full node lists rather than a summary.
func (t *Tracker) WatchRollout(
	ctx context.Context, at revision.Revision, everywhere bool, send func(*iapmeshv1.Rollout) error,
) error {
	return t.Watch(ctx, &iapmeshv1.WatchRolloutRequest{Revision: state.RevisionProto(at), AllNodes: everywhere},
		send)
}

// Watch calls send with the rollout of a revision, and again as nodes report, until every awaited node has
// the change. With AllNodes, it continues until every node that may serve has the change. It sends at most
// five updates a second, and fewer in a large mesh, but sends the final update immediately.
func (t *Tracker) Watch(
	ctx context.Context, req *iapmeshv1.WatchRolloutRequest, send func(*iapmeshv1.Rollout) error,
) error {
	at, limit := state.RevisionOf(req.Revision), math.MaxInt
	if req.Summary {
		limit = summaryNames
	}

	for {
		if err := t.CatchUp(ctx); err != nil {
			return err
		}
		v, err := t.View()
		if err != nil {
			return err
		}
		if err := t.Includes(v, at); err != nil {
			return err
		}

		rollout, r := t.rollout(at, limit)
		if err := send(rollout); err != nil || rollout.AllNodes || rollout.Complete && !req.AllNodes {
			return err
		}

		lacking := r.Waiting
		if req.AllNodes {
			lacking = append(lacking, r.Behind...)
		}
		if err := t.awaitReports(ctx, at, lacking, watchInterval(v)); err != nil {
			return err
		}
	}
}

// watchInterval returns the time between rollout updates to a watcher. Updates cost more in a larger mesh, so
// the interval grows to one second at 1,000 nodes.
func watchInterval(v *state.View) time.Duration {
	return min(max(time.Duration(v.Keyring.CountTrusted())*time.Millisecond, minInterval), time.Second)
}

// awaitReports blocks until all nodes in lacking have reported revision at, or until interval has elapsed. It
// checks one node at a time, so the cost of a report does not depend on the size of the mesh.
func (t *Tracker) awaitReports(
	ctx context.Context, at revision.Revision, lacking []string, interval time.Duration,
) error {
	timer := time.NewTimer(interval)
	defer timer.Stop()

	for {
		var reported <-chan struct{} // nil if there is no report to wait for
		if len(lacking) > 0 {
			reported = t.Reports.Changed()
			for len(lacking) > 0 && !t.lacks(lacking[0], at) {
				lacking = lacking[1:]
			}
			if len(lacking) == 0 {
				return nil
			}
		}

		select {
		case <-reported:
		case <-timer.C:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
