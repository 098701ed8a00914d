package verify

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/hex"
	"errors"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// After a restore or lost commits, the state lacks the nodes that joined since. A check learns their keys and
// roles from the join records that control nodes have signed, never from an aggregator: docs/decisions/0096.

// maxMembershipBytes limits how much of a control node's log is buffered while it awaits verification.
const maxMembershipBytes = 128 << 20

// roster is what one check knows about the nodes whose logs it reads.
type roster struct {
	nodes     map[string]*iapmeshv1.Node // the nodes in the state, and the forgotten nodes
	inState   map[string]bool
	forgotten []*iapmeshv1.Node // nodes missing from the state, treated as having left
	controls  int               // number of control nodes in the state
	searched  bool              // whether the control nodes' logs have been read
	gaps      bool              // whether the control nodes' logs may be missing joins
	errs      []error           // for each aggregator, why its search is incomplete
}

func newRoster(c *Check) *roster {
	r := &roster{nodes: map[string]*iapmeshv1.Node{}, inState: map[string]bool{},
		errs: make([]error, len(c.Aggregators))}
	for _, n := range c.Nodes {
		r.nodes[n.Id], r.inState[n.Id] = n, true
		if slices.Contains(n.Roles, iapmeshv1.Role_ROLE_CONTROL) {
			r.controls++
		}
	}
	return r
}

// key implements audit.Verifier.NodeKey.
func (r *roster) key(id string) (ed25519.PublicKey, error) {
	switch n := r.nodes[id]; {
	case n == nil && !r.gaps:
		return nil, fault.New(fault.NotFound, "the mesh has no node %s, and no control node has admitted it", id)
	case n == nil, r.keyLost(n):
		return nil, audit.ErrKeyLost
	default:
		return n.PublicKey, nil
	}
}

// keyLost reports whether a forgotten node was admitted by a release that recorded neither key nor roles.
func (r *roster) keyLost(n *iapmeshv1.Node) bool {
	return n.PublicKey == nil && !r.inState[n.Id]
}

// writer implements audit.Verifier.Writer.
func (r *roster) writer(id string) *audit.Writer {
	n := r.nodes[id]
	if n == nil || r.keyLost(n) {
		return nil
	}
	return &audit.Writer{Node: n.Id, Region: n.Region, ProvisioningKey: n.ProvisioningKey,
		Control: slices.Contains(n.Roles, iapmeshv1.Role_ROLE_CONTROL),
		Proxy:   slices.Contains(n.Roles, iapmeshv1.Role_ROLE_PROXY)}
}

// unknownNodeRecord returns a frame's record if it shows that a node missing from the state has joined, left,
// or founded a restored mesh.
func (r *roster) unknownNodeRecord(f audit.Frame) (audit.Record, bool) {
	has := func(word string) bool { return bytes.Contains(f.Body, []byte(word)) }
	if f.Kind != audit.RecordFrame || !has(`"admitted"`) && !has(`"node.leave"`) && !has(confirmAction) {
		return audit.Record{}, false
	}

	record, err := audit.Decode(f.Body)
	joined := record.Kind == audit.KindJoin && record.Detail["decision"] == "admitted"
	left := record.Kind == audit.KindAdmin && record.Detail["action"] == "node.leave"
	founded := record.Detail["action"] == confirmAction && record.Detail["node"] != ""
	return record, err == nil && (joined || left || founded) && !r.inState[record.Detail["node"]]
}

// findForgotten reads the logs of all control nodes, once, and adds the nodes that they admitted to Nodes. It
// includes the logs of forgotten control nodes, which may have admitted further nodes.
func (c *Check) findForgotten(ctx context.Context) {
	r := c.roster
	if r.searched {
		return
	}
	r.searched = true

	add := func(n *iapmeshv1.Node) {
		if r.nodes[n.Id] == nil {
			r.nodes[n.Id], r.forgotten, c.Nodes = n, append(r.forgotten, n), append(c.Nodes, n)
		}
	}
	for _, n := range c.findFounders(ctx) {
		add(n)
	}

	var departures []audit.Record
	for i := 0; i < len(c.Nodes); i++ { // c.Nodes grows during the loop
		if !slices.Contains(c.Nodes[i].Roles, iapmeshv1.Role_ROLE_CONTROL) {
			continue
		}
		for _, record := range c.membershipRecords(ctx, c.Nodes[i]) {
			if record.Kind == audit.KindJoin {
				add(joinedNode(record))
			} else {
				departures = append(departures, record)
			}
		}
	}

	for _, record := range departures {
		if n := r.nodes[record.Detail["node"]]; n != nil {
			closeLog(n, record)
		}
	}
}

// membershipRecords returns a control node's verified records about nodes that are missing from the state.
func (c *Check) membershipRecords(ctx context.Context, control *iapmeshv1.Node) []audit.Record {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	r, held := c.roster, 0
	var ids []audit.ID
	found := map[audit.ID]audit.Record{}
	report, errs := verifyTogether(c.fetch(ctx, &iapmeshv1.FetchRequest{Node: control.Id}),
		&audit.Verifier{NodeKey: r.key}, func(i int, node string, f audit.Frame) {
			record, wanted := r.unknownNodeRecord(f)
			if !wanted || node != control.Id {
				return
			}

			held += len(f.Body)
			if held > maxMembershipBytes {
				r.errs[i] = errors.New("its response has too many joins of unknown nodes")
				return
			}
			id := audit.ID{Node: node, Run: f.Run.String(), Seq: f.Seq}
			ids, found[id] = append(ids, id), record
		})

	for i, err := range errs {
		if err != nil {
			r.errs[i] = err
		}
	}
	// If the only control node has restarted, its disk may have been rolled back without a trace.
	mayBeRolledBack := r.controls == 1 && len(report.Runs) > 1
	r.gaps = r.gaps || Gone(control) || mayBeRolledBack
	r.gaps = r.gaps || slices.ContainsFunc(report.Findings(), func(f audit.Finding) bool {
		return f.Absent() || f.Kind == audit.FindingDeleted || f.Kind == audit.FindingCopied
	})

	var proved []audit.Record
	for _, id := range slices.Compact(ids) {
		if provesRecord(report, id) {
			proved = append(proved, found[id])
		}
	}
	return proved
}

// provesRecord reports whether a verified checkpoint covers a record and no finding, other than a clock
// finding, affects it.
func provesRecord(report audit.Report, id audit.ID) bool {
	affectsRecord := func(f audit.Finding) bool {
		return f.From <= id.Seq && id.Seq < f.To && f.Kind != audit.FindingClock
	}
	return slices.ContainsFunc(report.Runs, func(run audit.RunReport) bool {
		return run.Node == id.Node && run.Run == id.Run && id.Seq < run.Size &&
			!slices.ContainsFunc(run.Findings, affectsRecord)
	})
}

// joinedNode returns the node that a join record describes.
func joinedNode(join audit.Record) *iapmeshv1.Node {
	d := join.Detail
	n := &iapmeshv1.Node{Id: d["node"], Name: d["name"], Region: d["region"],
		ProvisioningKey: strings.TrimPrefix(join.Actor.Subject, "key/"), EnrolledAt: timestamppb.New(join.Time),
		State: iapmeshv1.NodeState_NODE_STATE_LEFT, StateSince: timestamppb.Now(),
		Features: []string{feature.AuditLogEnd}}

	key, err := hex.DecodeString(d["public_key"])
	if err != nil || keyring.NodeID(key) != n.Id {
		n.Roles = []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY} // assume that the end of its log matters
		return n
	}

	n.PublicKey = key
	for role := range strings.SplitSeq(d["roles"], ",") {
		n.Roles = append(n.Roles, iapmeshv1.Role(iapmeshv1.Role_value["ROLE_"+strings.ToUpper(role)]))
	}
	return n
}

// closeLog sets the end of a node's log from its departure record, unless a later end is already known.
func closeLog(n *iapmeshv1.Node, departure audit.Record) {
	run, known := departure.Detail["run"], n.AuditLogEnd
	size, err := strconv.ParseUint(departure.Detail["records"], 10, 63)
	if err == nil && (run > known.GetRun() || run == known.GetRun() && size > known.GetSize()) {
		n.AuditLogEnd = &iapmeshv1.AuditLogEnd{Run: run, Size: size, Stored: size, Closed: true}
	}
}

// listForgotten fills in Proof.Forgotten. Nodes that have joined during the check are new, not forgotten.
func (c *Check) listForgotten(p *Proof) {
	for _, n := range c.roster.forgotten {
		if !c.AsOf.IsZero() && n.EnrolledAt.AsTime().After(c.AsOf) {
			c.Nodes = slices.DeleteFunc(c.Nodes, func(other *iapmeshv1.Node) bool { return other == n })
		} else if c.Only == "" || c.Only == n.Id {
			if p.Forgotten == nil {
				p.Forgotten = map[string]string{}
			}
			p.Forgotten[n.Id] = n.Name
		}
	}
}
