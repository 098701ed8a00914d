package node

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// scrubRecords lets this aggregator find and repair damage in its store.
func (a *assembly) scrubRecords() {
	a.scrubber = a.copier.NewScrubber(collect.ScrubConfig{
		Whole: a.storesWholeLog, Acknowledged: a.acknowledgedRecords, Accepted: a.acceptedLosses,
		Unfinished: a.unfinishedLogs,
	})
	a.front = append(a.front, part{"audit scrub", func(ctx context.Context) error {
		if _, err := a.source.Wait(ctx, func(*state.View) bool { return true }); err != nil {
			return err
		}
		return a.scrubber.Run(ctx)
	}})
}

// storesWholeLog reports whether a record that this aggregator cannot get is lost. It is not while another
// one may have it and gives no copies: because it is quarantined, or the mesh does not use audit-store.
func (a *assembly) storesWholeLog() bool {
	view, copying := a.source.Load().Keyring, a.otherAggregators()
	for n := range view.AllNodes() {
		other := n.ID != a.id.NodeID && n.HasRole(keyring.RoleAggregator) && !n.State.Final()
		if other && !slices.Contains(copying, n.ID) {
			return false
		}
	}
	self := view.Node(a.id.NodeID)
	return self != nil && self.Trusted() && self.HasRole(keyring.RoleAggregator)
}

// acknowledgedRecords are the ends of the logs of nodes that are silent or have left. The others show a loss
// with the next thing that they send.
func (a *assembly) acknowledgedRecords() (ends []audit.ID) {
	for n := range a.source.Load().Keyring.AllNodes() {
		if end := n.AuditLogEnd; end.Stored > 0 {
			ends = append(ends, audit.ID{Node: n.ID, Run: end.Run, Seq: end.Stored})
		}
	}
	return ends
}

// unfinishedLogs is collect.ScrubConfig.Unfinished.
func (a *assembly) unfinishedLogs() (nodes []*iapmeshv1.Node) {
	for n := range a.source.Load().Keyring.AllNodes() {
		if end := n.AuditLogEnd; n.State.Final() && (!end.Closed || end.Stored < end.Size) {
			nodes = append(nodes, state.NodeProto(n))
		}
	}
	return nodes
}

// acceptedLosses reads this node's own copy of the state, so it needs no leader.
func (a *assembly) acceptedLosses(ctx context.Context) (all []*iapmeshv1.AcceptedLoss, err error) {
	entries, _, err := a.engine.List(ctx, state.PrefixAuditLoss)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		loss := &iapmeshv1.AcceptedLoss{}
		if err := proto.Unmarshal(e.Value, loss); err != nil {
			return nil, fault.New(fault.Internal, "decode %s: %w", e.Key, err)
		}
		all = append(all, loss)
	}
	return all, nil
}

// auditDamage warns of damaged files and lost records.
func (a *assembly) auditDamage() []*iapmeshv1.Warning {
	if a.scrubber == nil {
		return nil
	}
	t := a.scrubber.Trouble()
	if t == nil {
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT_DAMAGE, Subject: a.id.NodeID,
		Text: t.Text, Since: state.Stamp(t.Since)}}
}
