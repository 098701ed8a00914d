package verify

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Acceptance records who accepted a loss. Loss.Accepted refers to its ID.
type Acceptance struct {
	ID     string    `json:"id"`
	By     string    `json:"by"`
	At     time.Time `json:"at"`
	Reason string    `json:"reason"`
}

// AcceptedLosses fetches all accepted losses from the leader.
func AcceptedLosses(
	ctx context.Context, leader iapmeshv1.AuditLossServiceClient, opts ...grpc.CallOption,
) (all []*iapmeshv1.AcceptedLoss, err error) {
	for req := (&iapmeshv1.ListAcceptedLossesRequest{}); ; req.After = all[len(all)-1].Id {
		page, err := leader.ListAcceptedLosses(ctx, req, opts...)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Losses...)
		if !page.More || len(page.Losses) == 0 {
			return all, nil
		}
	}
}

// OpenLosses returns the losses that no owner has accepted.
func (p *Proof) OpenLosses() []audit.Loss {
	return slices.DeleteFunc(slices.Clone(p.Losses), func(l audit.Loss) bool { return !l.Open() })
}

// AcceptRequests returns the requests that accept the open losses, or nil if the proof has no LossID.
func (p *Proof) AcceptRequests(reason string) (all []*iapmeshv1.AcceptLossRequest) {
	if p.LossID == "" {
		return nil
	}

	stamp := func(t time.Time) *timestamppb.Timestamp {
		if t.IsZero() {
			return nil
		}
		return timestamppb.New(t)
	}

	for losses := range slices.Chunk(p.OpenLosses(), audit.MaxAccepted) {
		req := &iapmeshv1.AcceptLossRequest{Id: audit.LossID(losses), Reason: reason}
		for _, l := range losses {
			req.Ranges = append(req.Ranges, &iapmeshv1.LostRange{Node: l.Node, Run: l.Run, From: l.From,
				ToRun: l.ToRun, To: l.To, Unproved: l.Unproved, Since: stamp(l.Since), Until: stamp(l.Until)})
		}
		all = append(all, req)
	}
	return all
}

// AcceptedRanges returns the records whose loss an owner has accepted.
func AcceptedRanges(acceptances []*iapmeshv1.AcceptedLoss) (all []audit.Loss) {
	for _, a := range acceptances {
		for _, r := range a.Ranges {
			all = append(all, audit.Loss{Node: r.Node, Run: r.Run, From: r.From, ToRun: r.ToRun, To: r.To,
				Unproved: r.Unproved, Accepted: a.Id})
		}
	}
	return all
}

// Gone reports whether a node has been permanently removed from the mesh.
func Gone(n *iapmeshv1.Node) bool {
	return n.GetState() == iapmeshv1.NodeState_NODE_STATE_LEFT ||
		n.GetState() == iapmeshv1.NodeState_NODE_STATE_REVOKED
}

// listLosses fills in Proof.Losses. A removed node without stored records may never have reached an
// aggregator, so its log counts as lost only if other records are lost too.
func (c *Check) listLosses(p *Proof) {
	p.Losses = audit.Report{Runs: p.Runs}.Losses()
	lost, stored := slices.ContainsFunc(p.Losses, audit.Loss.Open), map[string]bool{}
	for _, r := range p.Runs {
		stored[r.Node] = true
	}

	var whole []audit.Loss
	if c.Only == "" && len(p.unread(c.Nodes)) == 0 {
		for _, n := range c.Nodes {
			if Gone(n) && !stored[n.Id] {
				whole = append(whole, audit.Loss{Node: n.Id, ToRun: audit.EndOfLog, Since: n.EnrolledAt.AsTime(),
					Until: n.StateSince.AsTime()})
			}
		}
	}
	for _, l := range audit.Cover(whole, AcceptedRanges(c.Accepted)) {
		switch {
		case l.Open() && !lost && !slices.Contains(p.WithoutRecords, l.Node):
			p.WithoutRecords = append(p.WithoutRecords, l.Node)
		case l.Open() && !lost, c.expectsEnd(NodeByID(c.Nodes, l.Node)): // listOpenEnds reports these
		default:
			p.Losses = append(p.Losses, l)
		}
	}

	for i := range p.Losses {
		if l := &p.Losses[i]; l.Run == "" && NodeByID(c.Nodes, l.Node).GetEnrolledAt() != nil {
			if joined := NodeByID(c.Nodes, l.Node).EnrolledAt.AsTime(); joined.Before(l.Until) {
				l.Since = joined
			}
		}
	}
}

// listAcceptances sorts the losses, and fills in who has accepted them.
func (c *Check) listAcceptances(p *Proof) {
	slices.SortStableFunc(p.Losses, func(a, b audit.Loss) int { return strings.Compare(a.Node, b.Node) })
	for _, a := range c.Accepted {
		if slices.ContainsFunc(p.Losses, func(l audit.Loss) bool { return l.Accepted == a.Id }) {
			p.Acceptances = append(p.Acceptances,
				Acceptance{ID: a.Id, By: a.By, At: a.At.AsTime(), Reason: a.Reason})
		}
	}
}

var errLostRecords = errors.New("the audit log has lost records")

// judgeLoss sets the verdict when records are missing from every remaining aggregator.
func (p *Proof) judgeLoss(nodes []*iapmeshv1.Node) {
	p.Err = errLostRecords
	open := p.OpenLosses()

	// Do not offer unconfirmed losses for acceptance, or an aggregator could trick an owner into accepting the
	// loss of records that are not written yet.
	for _, l := range open {
		if n := NodeByID(nodes, l.Node); l.Unconfirmed && n != nil && !Gone(n) {
			p.Advice = "Node " + n.GetName() + " has not signed the sequence numbers of these records yet. Verify " +
				"again once it has reached an aggregator, or remove the node if it will not run again."
			return
		}
	}

	var former []string
	for _, n := range nodes {
		if Gone(n) && slices.Contains(n.Roles, iapmeshv1.Role_ROLE_AGGREGATOR) {
			former = append(former, n.Name)
		}
	}

	p.Advice = "No aggregator in the mesh has these records."
	if len(former) > 0 {
		p.Advice += " They may have been on a former aggregator: " + strings.Join(former, ", ") + "."
	}
	p.Advice += " If no disk was lost or damaged, find out who removed them."

	if slices.ContainsFunc(audit.Report{Runs: p.Runs}.Findings(), func(f audit.Finding) bool {
		return f.KeyLost && f.Lost && !f.Accepted
	}) {
		p.Advice = "Some records come from nodes whose public keys the mesh does not have, so only an " +
			"aggregator vouches for them. This can happen after a restore or lost commits. If neither occurred, " +
			"treat the aggregator as compromised."
	}
	p.LossID = audit.LossID(open)
}
