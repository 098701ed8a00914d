// Package disruption answers one question for the CLI and the Terraform provider: may these nodes stop, or be
// erased, now? It objects if the mesh would lose its quorum, a region's last proxy, or audit records.
//
// The answer comes from the status alone, so it works with every leader since release 0.8. It never objects
// to a stop that waiting could not make safer, such as a restart of the only control node, or to a stop of a
// node that is down. A broken mesh can therefore be repaired. See docs/decisions/0046.
package disruption

import (
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Plan lists the nodes, by name or ID, that go down at the same time.
type Plan struct {
	Stop  []string // nodes that return with their data, as after a restart or a resize
	Erase []string // nodes whose disks are lost, as when their machines are replaced
}

// Code identifies a kind of objection. Scripts rely on these values.
type Code string

// The values of Code.
const (
	Quorum        Code = "quorum"         // the other control nodes could not elect a leader
	LastProxy     Code = "last_proxy"     // a region, or all users, would have no proxy
	AuditRecords  Code = "audit_records"  // an aggregator with the only copy of audit records would be erased
	UnsentRecords Code = "unsent_records" // a node would be erased with records that no aggregator has received
	NoLeader      Code = "no_leader"      // the node runs, and no leader can say whether the mesh needs it
	UnknownNode   Code = "unknown_node"   // the mesh has never had such a node
)

// Objection is a reason not to carry out a plan now.
type Objection struct {
	Code Code   `json:"code"`
	Text string `json:"text"` // whole sentences: what would be lost, and how to proceed safely
	// Unsure is true if the status can neither show nor rule out the loss.
	Unsure bool `json:"unsure"`
}

// node is a member of the mesh.
type node = *iapmeshv1.NodeStatus

// outage is a plan whose names have been resolved.
type outage struct {
	status  *iapmeshv1.Status
	members []node
	down    []node // all nodes of the plan
	erased  []node
}

// Judge returns the objections to a plan, or none if the plan is safe. A status without a leader does not say
// which nodes run, so the caller must set Live for those that it has heard from, as [Ask] does.
func Judge(s *iapmeshv1.Status, p Plan) []Objection {
	o := newOutage(s, p)
	if s.WithoutLeader {
		return slices.Concat(o.unknownNodes(p), o.withoutLeader(), o.unsentRecords())
	}
	return slices.Concat(o.unknownNodes(p), o.quorum(), o.lastProxies(), o.auditCopies(), o.unsentRecords())
}

func newOutage(s *iapmeshv1.Status, p Plan) outage {
	o := outage{status: s, members: where(s.Nodes, health.IsMember)}
	o.down = find(o.members, slices.Concat(p.Stop, p.Erase)...)
	o.erased = find(o.members, p.Erase...)
	return o
}

func find(nodes []node, refs ...string) []node {
	return where(nodes, func(n node) bool {
		return slices.Contains(refs, n.Node.Name) || slices.Contains(refs, n.Node.Id)
	})
}

// unknownNodes keeps a mistyped name from passing as safe. A node that has left has nothing to lose.
func (o outage) unknownNodes(p Plan) (objections []Objection) {
	for _, ref := range slices.Concat(p.Stop, p.Erase) {
		if len(find(o.status.Nodes, ref)) == 0 {
			objections = append(objections, Objection{Code: UnknownNode, Unsure: true,
				Text: fmt.Sprintf("The mesh has no node %.64q. To list the nodes, run iapmesh status.", ref)})
		}
	}
	return objections
}

func (o outage) goesDown(n node) bool { return slices.Contains(o.down, n) }
func (o outage) isErased(n node) bool { return slices.Contains(o.erased, n) }

func where(nodes []node, keep func(node) bool) []node {
	return slices.DeleteFunc(slices.Clone(nodes), not(keep))
}

func not(test func(node) bool) func(node) bool { return func(n node) bool { return !test(n) } }

func withRole(nodes []node, role iapmeshv1.Role) []node {
	return where(nodes, func(n node) bool { return slices.Contains(n.Node.Roles, role) })
}

const maxNames = 7

func names(nodes []node) string {
	var all []string
	for _, n := range nodes {
		all = append(all, n.Node.Name)
	}
	return phrase.Some(all, maxNames)
}
