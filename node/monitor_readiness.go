package node

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/resource"
)

// readiness computes the status for both /readyz and the gRPC health service. The node is ready if why is
// empty. ctx is canceled when the node is told to stop.
func (m *monitor) readiness(ctx context.Context) (why, warnings []string) {
	if ctx.Err() != nil { // the node keeps serving until load balancers notice
		return []string{"this node is stopping"}, nil
	}
	if err := m.disks.trouble(); err != nil { // check first, since other checks may block on the disk
		return []string{err.Error()}, nil
	}
	return m.unready(), m.readinessWarnings()
}

// unready returns the reasons why the node should not receive traffic.
func (m *monitor) unready() []string {
	var why []string
	v := m.views.Load()
	if v == nil && m.engine.raft != nil && m.engine.raft.Waiting() {
		return []string{"this control node has no state because it is new or its disk was restored or replaced: " +
			"it is waiting for a leader; start the control nodes that are down"}
	}
	if v == nil && m.engine.etcd != nil && m.engine.etcd.Healthy() != nil {
		return []string{fmt.Sprintf("no view of the mesh yet: %v; see docs/runbooks/etcd.md",
			m.engine.etcd.Healthy())}
	}
	if v == nil {
		return []string{"no view of the mesh yet"}
	}

	n := v.Keyring.Nodes[m.id.NodeID]
	duplicate := m.leader.membership.Duplicate()
	switch {
	case duplicate != nil:
		why = append(why, duplicate.Error())
	case n == nil:
		why = append(why, "the mesh does not know this node")
	case !n.Trusted():
		why = append(why, "this node is "+string(n.State))
		if report.IsFence(n.Reason) {
			why = append(why, n.Reason)
		}
	}

	switch member := m.leader.membership; {
	case member.CatchingUp():
		why = append(why, "this node has not yet caught up with the leader")
	case !member.Known():
		why = append(why, "this node has not yet confirmed that the mesh still trusts it")
	case member.AwaitsAnswer():
		why = append(why, "this node has just started, and waits for an answer from the leader")
	}
	if err := m.leader.membership.OldView(); err != nil {
		why = append(why, err.Error())
	}
	if s := m.staleness(); s.AllStopped() {
		why = append(why, noCurrentState+s.String())
	}
	if problem := m.rolloutGate.trouble(); problem != "" {
		why = append(why, problem)
	}

	if problem, serves := m.replicationTrouble(); !serves {
		why = append(why, problem)
	}
	if problem, serves := m.certificateTrouble(); !serves {
		why = append(why, problem)
	}
	if problem := m.dialOutTrouble(n); problem != "" {
		why = append(why, problem)
	}

	if offset := m.leader.membership.ClockOffset(); offset.Abs() > keyring.Skew {
		why = append(why, "the clock on this node is "+txn.ClockText(offset)+", so it rejects valid "+
			"sessions: check NTP")
	}
	if err := m.auditLog.spool.Healthy(); err != nil {
		why = append(why, "audit: "+err.Error())
	}
	if problem := m.auditStoreTrouble(); problem != "" && !m.config.HasRole(keyring.RoleProxy) {
		why = append(why, problem)
	}
	if p := m.problem(); p != nil {
		why = append(why, p.Err.Error())
	}

	if m.config.HasRole(keyring.RoleProxy) && n != nil {
		if v.Keyring.ActiveSessionKey(n.ID) == nil {
			why = append(why, "no session key is active yet")
		}
		for _, name := range n.RecipientGroups() {
			// A node can be missing from one of its recipient groups, for example just after its quarantine ends.
			if group := v.Keyring.Groups[name]; group == nil || !seal.IsMember(*group, n.ID) {
				why = append(why, "this node cannot decrypt the secrets of recipient group "+name+" yet")
			}
		}
	}
	return why
}

// auditLagToWarn is how long audit records may wait for an aggregator without a warning.
const auditLagToWarn = 30 * time.Second

// readinessWarnings returns problems that will stop this node unless an operator acts. They do not make it
// unready, because they tend to affect all nodes at once, and the nodes can still serve.
func (m *monitor) readinessWarnings() []string {
	var out []string
	if problem := m.auditStoreTrouble(); problem != "" && m.config.HasRole(keyring.RoleProxy) {
		out = append(out, problem) // the proxy still serves its users
	}
	if problem, serves := m.replicationTrouble(); problem != "" && serves {
		out = append(out, problem)
	}
	if s := m.staleness(); s.String() != "" && !s.AllStopped() {
		out = append(out, noCurrentState+s.String())
	}

	// Include clock warnings here, because "iapmesh status" cannot show them if a wrong clock makes all
	// administrator profiles appear expired.
	for _, w := range m.clockWarnings() {
		out = append(out, w.Text)
	}
	if problem, serves := m.certificateTrouble(); problem != "" && serves {
		out = append(out, problem)
	}
	if v := m.views.Load(); v != nil && v.Keyring.Nodes[m.id.NodeID] != nil {
		text, command := rollout.RoleMismatch(v.Keyring.Nodes[m.id.NodeID], m.config.KeyringRoles())
		if text != "" {
			out = append(out, strings.TrimSuffix(text+": "+compat.VerbFirst(command), ": "))
		}
	}

	for _, f := range m.failingAggregators() {
		name := f.Name
		if v := m.views.Load(); v != nil && v.Keyring.Nodes[name] != nil {
			name = v.Keyring.Nodes[name].Name + " (" + name + ")"
		}
		out = append(out, fmt.Sprintf("audit: aggregator %s has accepted no records since %s: %v",
			name, phrase.Time(f.Since), f.Err))
	}
	if m.aggregator != nil {
		if problem := m.aggregator.bucketTrouble(); problem != nil {
			out = append(out, "audit: "+problem.Error)
		}
	}

	if lag := m.auditLog.spool.Lag(); lag > auditLagToWarn {
		out = append(out,
			fmt.Sprintf(
				"audit: %d records have been waiting for an aggregator for %s; this node's log is %.0f%% full, and "+
					"when it is full, users get 503",
				m.auditLog.spool.Depth(), lag.Round(time.Second), 100*m.auditLog.spool.Fullness()))
	}
	return out
}

const noCurrentState = "no control node is sending this node the current state: "

// staleness returns what max_staleness does to this node's routes. It returns the zero value if the node is
// no proxy, or receives the current state.
func (m *monitor) staleness() resource.Staleness {
	v := m.views.Load()
	if v == nil || m.proxy == nil || v.Keyring.Nodes[m.id.NodeID] == nil {
		return resource.Staleness{}
	}
	return m.views.staleness(v.Keyring.Nodes[m.id.NodeID].RouteSelector)
}

func (m *monitor) auditStoreTrouble() string {
	if m.aggregator == nil {
		return ""
	}
	return m.aggregator.storeTrouble()
}

// replicationTrouble explains why this control node is not receiving changes, and reports whether the node
// stays ready. A node that is also a proxy stays ready if there is no leader, because taking all such nodes
// out of service would take every application down before max_staleness does.
func (m *monitor) replicationTrouble() (problem string, serves bool) {
	if m.engine.etcd != nil {
		if err := m.engine.etcd.Healthy(); err != nil {
			return "this control node cannot use etcd: " + err.Error() + "; see docs/runbooks/etcd.md",
				m.config.HasRole(keyring.RoleProxy)
		}
	}
	if m.engine.raft == nil {
		return "", true
	}

	raft := m.engine.raft.State()
	switch {
	case raft.Role == "leader" || raft.LastContact >= 0 && raft.LastContact <= keyring.LiveWithin:
		return "", true
	case time.Since(m.leader.membership.LastAnswer()) < membership.AnswerWithin:
		return "this control node can reach the leader, but the leader cannot reach it at " + m.addresses.Mesh +
			": check advertise.mesh, and that the other control nodes can connect to it", false
	case m.env.Now().Sub(m.started) <= keyring.LiveWithin:
		return "", true // the other control nodes may still be starting
	}
	return "this control node has no contact with a leader: it is partitioned, or most control nodes are down",
		m.config.HasRole(keyring.RoleProxy)
}

// certificateTrouble explains why the CLI rejects this control node's certificate, and reports whether the
// node stays ready. A node that is also a proxy stays ready if there is no leader, because no certificate can
// be renewed then and other nodes authenticate it by its key.
func (m *monitor) certificateTrouble() (problem string, serves bool) {
	leaf, now := m.cert.Certificate().Leaf, m.env.Now()
	if m.control == nil || !now.Before(leaf.NotBefore) && !now.After(leaf.NotAfter) {
		return "", true
	}
	return fmt.Sprintf("this control node's certificate is valid from %s to %s, but its clock reads %s: the "+
			"CLI cannot use this node until the leader renews the certificate", phrase.Time(leaf.NotBefore),
			phrase.Time(leaf.NotAfter), phrase.Time(now)),
		m.config.HasRole(keyring.RoleProxy) && time.Since(m.leader.membership.LastAnswer()) > keyring.LiveWithin
}

// dialOutTrouble explains why requests from other regions cannot reach this node, or returns "".
func (m *monitor) dialOutTrouble(self *keyring.Node) string {
	switch {
	case self != nil && self.Addresses.DialOut != m.config.DialOut:
		return "the mesh and node.yaml disagree about dial_out, which is fixed when a node joins: change it " +
			"back, or join the node again with an empty data_dir"
	case m.config.DialOut && m.proxy.describeDialOut().Connected == 0:
		return "this node dials out and is not connected to any other node"
	}
	return ""
}
