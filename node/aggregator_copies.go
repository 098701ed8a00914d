package node

import (
	"context"
	"crypto/ed25519"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// otherAggregators returns the aggregators with which this node exchanges copies of the audit log. It returns
// nil unless the mesh uses the audit-store feature and trusts this node as an aggregator.
func (a *aggregatorRole) otherAggregators() (ids []string) {
	if !a.views.usesAuditStore() {
		return nil
	}
	for _, n := range a.views.Load().Keyring.Aggregators() {
		ids = append(ids, n.ID)
	}
	self := slices.Index(ids, a.id.NodeID)
	if self < 0 {
		return nil
	}
	return slices.Delete(ids, self, self+1)
}

// admitCopier checks that the caller may copy the audit log. It uses the latest view, because the audit
// protocol also accepts connections from revoked nodes. Control nodes are admitted so that the leader can
// compare the copies before an aggregator leaves.
func (a *aggregatorRole) admitCopier(ctx context.Context) error {
	id, err := callerNode(ctx)
	if err != nil {
		return err
	}
	if !slices.Contains(a.otherAggregators(), id) && a.views.controlWriter(id) == nil {
		return fault.New(fault.Denied, "node %s may not copy the audit log: copying requires a trusted "+
			"aggregator and the audit-store feature", id)
	}
	return nil
}

func (a *aggregatorRole) connectForCopies(id string) (iapmeshv1.AuditCopyServiceClient, func(), error) {
	return aggregatorClient(a.views, a.network.dialer, id, iapmeshv1.NewAuditCopyServiceClient)
}

// aggregatorKeyOf returns an aggregator's public key regardless of the node's state, because its records
// outlive it.
func (a *aggregatorRole) aggregatorKeyOf(id string) (ed25519.PublicKey, error) {
	switch n := a.views.Load().Keyring.Node(id); {
	case n == nil:
		return nil, fault.New(fault.NotFound, "no node %.80q", id)
	case !n.HasRole(keyring.RoleAggregator):
		return nil, fault.New(fault.Denied, "node %s is not an aggregator", id)
	default:
		return n.PublicKey, nil
	}
}

// serveUntilCopied wraps serve so that it keeps running briefly after its context is canceled, which lets
// another aggregator copy the last records.
func (a *aggregatorRole) serveUntilCopied(serve func(context.Context) error) func(context.Context) error {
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

// uncopied lists, for the node's report, the aggregators whose records this node has not copied yet.
func (a *aggregatorRole) uncopied() (out []*iapmeshv1.UncopiedAggregator) {
	for _, f := range capList(a.copier.Behind()) {
		u := &iapmeshv1.UncopiedAggregator{NodeId: f.Name, Since: timestamppb.New(f.Since)}
		if f.Err != nil {
			u.Error = health.Clip(f.Err.Error())
		}
		out = append(out, u)
	}
	return out
}

// storesWholeLog reports whether this aggregator has access to the entire audit log, so that a record it
// cannot fetch must be lost. It returns false if another aggregator may have the record but does not serve
// copies, because that aggregator is quarantined or the mesh does not use audit-store.
func (a *aggregatorRole) storesWholeLog() bool {
	view, copying := a.views.Load().Keyring, a.otherAggregators()
	for n := range view.AllNodes() {
		other := n.ID != a.id.NodeID && n.HasRole(keyring.RoleAggregator) && !n.State.Final()
		if other && !slices.Contains(copying, n.ID) {
			return false
		}
	}
	self := view.Node(a.id.NodeID)
	return self != nil && self.Trusted() && self.HasRole(keyring.RoleAggregator)
}

// acknowledgedRecords returns the ID of the last stored record of each node that has stopped reporting or has
// left. Running nodes need no entry, because their next upload reveals any loss.
func (a *aggregatorRole) acknowledgedRecords() (ends []audit.ID) {
	for n := range a.views.Load().Keyring.AllNodes() {
		if end := n.AuditLogEnd; end.Stored > 0 {
			ends = append(ends, audit.ID{Node: n.ID, Run: end.Run, Seq: end.Stored})
		}
	}
	return ends
}

// unfinishedLogs returns the removed nodes whose audit logs were not closed or not fully uploaded.
func (a *aggregatorRole) unfinishedLogs() (nodes []*iapmeshv1.Node) {
	for n := range a.views.Load().Keyring.AllNodes() {
		if end := n.AuditLogEnd; n.State.Final() && (!end.Closed || end.Stored < end.Size) {
			nodes = append(nodes, state.NodeProto(n))
		}
	}
	return nodes
}

// acceptedLosses returns the losses that an owner has accepted. It reads local state, and needs no leader.
func (a *aggregatorRole) acceptedLosses(ctx context.Context) (all []*iapmeshv1.AcceptedLoss, err error) {
	entries, _, err := a.state.List(ctx, state.PrefixAuditLoss)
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

// hasLeft reports whether an aggregator is permanently gone. An aggregator that is down or quarantined may
// return, so its retention still applies.
func (a *aggregatorRole) hasLeft(id string) bool {
	now := a.env.Now()
	age, known := a.views.freshness.Age() // read before the view, so that the view is at least this fresh
	v := a.views.Load()
	if v == nil {
		return false
	}
	if !known {
		age = math.MaxInt64
	}
	return a.unknown.haveLeft(id, v.Keyring.Node(id), now, age)
}

// unknownAggregators tracks the aggregators that appear in the audit store but not in the view.
type unknownAggregators struct {
	mu    sync.Mutex
	since map[string]time.Time
}

// haveLeft reports whether aggregator id is permanently gone, given its record n (possibly nil) in a view of
// the given age. An unknown aggregator was either lost in a restore or added very recently. The two cases can
// only be distinguished by a view that is newer than the first call for that aggregator.
func (s *unknownAggregators) haveLeft(id string, n *keyring.Node, now time.Time, age time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n != nil && (n.State.Final() || n.HasRole(keyring.RoleAggregator)) {
		delete(s.since, id)
		return n.State.Final()
	}
	if s.since == nil {
		s.since = map[string]time.Time{}
	}
	if s.since[id].IsZero() {
		s.since[id] = now
	}
	return age < min(now.Sub(s.since[id]), time.Minute)
}
