package node

import (
	"context"
	"crypto/ed25519"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// copyRecords lets this aggregator and the others copy the audit log from each other.
func (a *assembly) copyRecords(auditLogServer *grpc.Server) {
	a.copier = a.collector.NewCopier(collect.CopierConfig{
		Peers: a.otherAggregators, Connect: a.connectForCopies, Admit: a.admitAggregator,
		AggregatorKey: a.aggregatorKeyOf,
	})
	iapmeshv1.RegisterAuditCopyServiceServer(auditLogServer, a.copier)
	a.front = append(a.front, part{"audit copies", a.copier.Run})
}

// otherAggregators names those with which this node exchanges copies: none, unless the mesh uses the feature
// audit-store and trusts this node as an aggregator.
func (a *assembly) otherAggregators() (ids []string) {
	if !a.usesAuditStore() {
		return nil
	}
	for _, n := range a.source.Load().Keyring.Aggregators() {
		ids = append(ids, n.ID)
	}
	self := slices.Index(ids, a.id.NodeID)
	if self < 0 {
		return nil
	}
	return slices.Delete(ids, self, self+1)
}

// admitAggregator goes by the newest view: the port also admits nodes that were revoked. Control nodes may
// read the log anyway, and the leader compares the copies before an aggregator leaves.
func (a *assembly) admitAggregator(ctx context.Context) error {
	id, err := callerNode(ctx)
	if err != nil {
		return err
	}
	if !slices.Contains(a.otherAggregators(), id) && a.controlWriter(id) == nil {
		return fault.New(fault.Denied, "node %s may not copy the audit log: copying requires a trusted "+
			"aggregator and the audit-store feature", id)
	}
	return nil
}

func (a *assembly) connectForCopies(id string) (iapmeshv1.AuditCopyServiceClient, func(), error) {
	return aggregatorClient(a, id, iapmeshv1.NewAuditCopyServiceClient)
}

// aggregatorKeyOf returns the key of an aggregator in any state: its records outlive it.
func (a *assembly) aggregatorKeyOf(id string) (ed25519.PublicKey, error) {
	switch n := a.source.Load().Keyring.Node(id); {
	case n == nil:
		return nil, fault.New(fault.NotFound, "no node %.80q", id)
	case !n.HasRole(keyring.RoleAggregator):
		return nil, fault.New(fault.Denied, "node %s is not an aggregator", id)
	default:
		return n.PublicKey, nil
	}
}

// uncopied is the part of this node's report that says whose audit records it lacks.
func (a *assembly) uncopied() (out []*iapmeshv1.UncopiedAggregator) {
	if a.copier == nil {
		return nil
	}
	for _, f := range few(a.copier.Behind()) {
		u := &iapmeshv1.UncopiedAggregator{NodeId: f.Name, Since: timestamppb.New(f.Since)}
		if f.Err != nil {
			u.Error = health.Clip(f.Err.Error())
		}
		out = append(out, u)
	}
	return out
}
