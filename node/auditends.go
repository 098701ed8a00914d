package node

import (
	"context"
	"net/netip"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// auditLogEnd is the part of this node's report that says how far its audit log reaches.
func (a *assembly) auditLogEnd() *iapmeshv1.AuditLogEnd {
	end := a.spool.End()
	return &iapmeshv1.AuditLogEnd{Run: end.Run.String(), Size: end.Size, Stored: end.Stored}
}

// reportClosed runs after all parts have ended, so nothing is recorded any more.
func (a *assembly) reportClosed(ctx context.Context) {
	end := a.auditLogEnd()
	end.Closed = true
	a.membership.ReportClosed(ctx, end)
}

// closeAuditLog is enroll.Server.CloseLog. The node asks each control node until the record has its end, so
// one that does not lead only says what it knows.
func (a *assembly) closeAuditLog(
	ctx context.Context, id string, source netip.Addr, end *iapmeshv1.AuditLogEnd,
) (kept *iapmeshv1.AuditLogEnd, aggregators []*iapmeshv1.AggregatorAddress) {
	v := a.source.Load()
	if n := v.Keyring.Node(id); n == nil || v.Keyring.AdmitsSource(n, source) != nil {
		return nil, nil
	}
	if _, err := a.control.RequireLeader(); err == nil && end.Closed {
		if err := a.control.Provision.CloseAuditLog(ctx, id, end); err != nil {
			a.quiet.Warn("the end of the audit log of a node that has left is not kept", "peer", id, "error", err)
		}
	}
	v = a.source.Load()
	if n := v.Keyring.Node(id); n != nil {
		kept = state.NodeProto(n).AuditLogEnd
	}
	for _, n := range a.nearAggregators(v) {
		aggregators = append(aggregators, &iapmeshv1.AggregatorAddress{NodeId: n.ID, Address: n.Addresses.Mesh})
	}
	return kept, aggregators
}

// serveUntilCopied serves for a moment after ctx has ended, so that another aggregator gets the last records.
func (a *assembly) serveUntilCopied(serve func(context.Context) error) func(context.Context) error {
	return func(ended context.Context) error {
		ctx, stop := context.WithCancel(context.WithoutCancel(ended))
		defer stop()
		defer context.AfterFunc(ended, func() {
			a.copier.HandOver(ctx)
			stop()
		})()
		return serve(ctx)
	}
}

// checkCopies asks the aggregators, for the leader, whether one of them can leave.
func (a *assembly) checkCopies(ctx context.Context, d provision.Departure) error {
	running := map[string]grpc.ClientConnInterface{}
	for _, id := range d.Running {
		conn, done, err := aggregatorClient(a, id,
			func(conn grpc.ClientConnInterface) grpc.ClientConnInterface { return conn })
		if err != nil {
			return err
		}
		defer done()
		running[id] = conn
	}
	departure := collect.Departure{Leaving: d.Leaving, Running: running, Nodes: d.Nodes, Accepted: d.Accepted}
	return departure.Check(ctx)
}
