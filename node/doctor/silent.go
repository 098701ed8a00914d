package doctor

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/fleet/fanout"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const removeThem = "start them, or remove those that are gone: iapmesh get nodes, iapmesh delete node NAME..."

// mayBeBusy is the prefix of the remedy for a timeout.
const mayBeBusy = "high load can cause this, so see iapmesh status and try again (--timeout does not raise " +
	"this limit). If it persists, "

// tooManySilent returns the IDs of the silent proxies if there are too many to query. If there are only a
// few, they are queried, because their responses may explain why the leader does not hear from them.
func tooManySilent(v *state.View) map[string]bool {
	ids := map[string]bool{}
	for _, n := range v.Keyring.TrustedNodes() {
		if n.OnlyProxy() && fanout.Silent(n) {
			ids[n.ID] = true
		}
	}
	if len(ids) <= health.MaxOfKind {
		return nil
	}
	return ids
}

// untriedChecks returns summary checks for the proxies that were skipped.
func (r *round) untriedChecks() (out []*iapmeshv1.Check) {
	if len(r.untried) == 0 {
		return nil
	}
	var names, refs []string
	for id := range r.untried {
		names, refs = append(names, r.view.Keyring.Nodes[id].Name), append(refs, diag.Node.Ref(id))
	}
	slices.Sort(names)
	object := health.About(diag.CheckSkipped, health.SubjectManyNodes, slices.Sorted(slices.Values(refs))...)
	why := fmt.Sprintf("%d proxies are not reporting and were not checked: %s", len(names), health.Some(names))
	for _, area := range []health.Area{health.AreaNodes, health.AreaClocks, health.AreaCertificates,
		health.AreaKeys} {
		out = append(out, area.NotChecked(object, why, removeThem))
	}
	return out
}

// failure is a node whose query failed.
type failure struct {
	node *keyring.Node
	err  error
}

// noAnswer records a failed query. Failures of proxies are held back for unansweredChecks to summarize.
func (r *round) noAnswer(n *keyring.Node, err error) {
	f := failure{n, err}
	if !n.OnlyProxy() {
		r.out.add(f.checks()...)
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.unanswered = append(r.unanswered, f)
}

// unansweredChecks returns the checks for the proxies that did not respond. Timeouts are listed separately,
// because those proxies may be working.
func (r *round) unansweredChecks() []*iapmeshv1.Check {
	r.mu.Lock()
	defer r.mu.Unlock()

	var slow, failed []failure
	for _, f := range r.unanswered {
		if f.timedOut() {
			slow = append(slow, f)
		} else {
			failed = append(failed, f)
		}
	}
	return append(summarize(failed), summarize(slow)...)
}

// summarize returns the checks for a list of failures, of which either all or none are timeouts. If there are
// many, it reports one example for all of them, preferring one that is a finding.
func summarize(all []failure) (out []*iapmeshv1.Check) {
	if len(all) <= health.MaxOfKind {
		for _, f := range all {
			out = append(out, f.checks()...)
		}
		return out
	}

	slices.SortFunc(all, func(a, b failure) int { return strings.Compare(a.node.Name, b.node.Name) })
	names, refs := make([]string, len(all)), make([]string, len(all))
	for i, f := range all {
		names[i], refs[i] = f.node.Name, diag.Node.Ref(f.node.ID)
	}

	example := all[max(slices.IndexFunc(all, failure.refused), 0)]
	cause := fmt.Sprintf("%d proxies are not responding (%s), for example %s: %s", len(all),
		health.Some(names), example.node.Name, plain(example.err))
	remedy := "check the network between them and the control nodes. If they are down, " + removeThem
	if example.timedOut() {
		cause = fmt.Sprintf("the checks of %d proxies timed out (%s); the limit is %s for each node", len(all),
			health.Some(names), nodeWait)
		remedy = mayBeBusy + remedy
	}

	out = example.checks()
	for _, c := range out {
		c.Object, c.Objects, c.Cause, c.Remedy = health.SubjectManyNodes, refs, health.Clip(cause), remedy
	}
	return out
}

// refused reports whether the node refused the connection. That proves it is down even before the leader
// warns about it, whereas a node that does not respond may just be busy.
func (f failure) refused() bool { return fanout.Explain(f.err).Refused }

// timedOut reports whether the query timed out, which does not prove that the node is down.
func (f failure) timedOut() bool { return status.Code(f.err) == codes.DeadlineExceeded }

// checks returns results for everything that could not be checked because the node did not respond.
func (f failure) checks() (out []*iapmeshv1.Check) {
	n := f.node
	why, remedy := "it is not responding: "+plain(f.err),
		"start it, and check that control nodes can reach "+n.Addresses.Mesh
	if n.Addresses.DialOut {
		remedy = "start it, and check that it can connect to the control nodes and to proxies"
	}
	if f.timedOut() {
		why = fmt.Sprintf("its checks timed out; the limit is %s for each node", nodeWait)
		remedy = mayBeBusy + "check that it is running, and that control nodes can reach " + n.Addresses.Mesh
		if n.Addresses.DialOut {
			remedy = mayBeBusy + "check that it is running, and can connect to the control nodes and to proxies"
		}
	}

	areas := []health.Area{health.AreaClocks}
	if f.refused() {
		out = append(out, health.AreaNodes.Finding(aboutNode(diag.CheckNodeReady, n), why, remedy))
	} else {
		areas = append(areas, health.AreaNodes)
	}
	if n.HasRole(keyring.RoleProxy) && !n.Addresses.DialOut {
		areas = append(areas, health.AreaCertificates)
	}
	if n.HasRole(keyring.RoleAggregator) {
		areas = append(areas, health.AreaAggregators)
	}

	for _, area := range areas {
		out = append(out, area.NotChecked(aboutNode(diag.CheckSkipped, n), why, remedy))
	}
	return out
}
