package node

import (
	"context"
	"crypto/ed25519"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/review/coverage"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxListed = 200 // maximum length of each list in a dry run response
	// maxAgeForDryRun is the maximum age of a view that is used for a dry run. Even idle nodes hear from the
	// leader much more often.
	maxAgeForDryRun = 30 * time.Second
)

// newJoinServer returns a join server that forwards joins to the leader, answers dry runs, and notifies nodes
// that have been removed or have missed a restore.
func (c *controlRole) newJoinServer() *enroll.Server {
	server := enroll.NewServer(enroll.ToLeader(c.leader.client), c.views.locateControlNodes, c.logger,
		c.registry)
	server.AnswerMembership(c.views.findNode)
	server.Outdated, server.Succession = c.outdatedReason, c.succession
	server.FeaturesInUse = c.featuresInUse
	server.AnswerStatus, server.UnknownNode = c.controller.AnswerStatus, c.controller.UnknownNode
	server.CloseLog, server.TokenOf = c.closeAuditLog, c.controller.Provision.TokenID
	server.ServeChecks(enroll.Checks{PublicKey: c.currentPublicKey, Decide: c.checkJoin, NetDial: c.env.NetDial,
		LookupHost: c.env.LookupHost})
	server.ServeRestorations(enroll.Restorations{AnnounceRestore: c.announceRestore,
		ReportDenials: c.controller.Restores.ReportDenials})
	return server
}

// outdatedReason explains why a node with these features must not serve. It returns "" if the node may serve,
// or if the node is no longer trusted anyway.
func (c *controlRole) outdatedReason(id string, features []string) string {
	v := c.views.Load()
	n := v.Keyring.Nodes[id]
	if err := provision.CheckNodeFeatures(v, features); err != nil && n != nil && n.Trusted() {
		return provision.OutdatedReason(err)
	}
	return ""
}

// featuresInUse returns the features that the mesh uses. The list is never empty, even before an old state is
// migrated, because an empty list tells a starting node that this node runs an older release.
func (c *controlRole) featuresInUse() []string {
	inUse := []string{feature.Gate}
	if v := c.views.Load(); v != nil {
		inUse = feature.Union(inUse, v.FeaturesInUse())
	}
	return inUse
}

// succession returns the proof that the active CA is the successor of the earlier CAs, or nil if there is no
// view.
func (c *controlRole) succession() []byte {
	if v := c.views.Load(); v != nil && v.Keyring.ActiveAuthority() != nil {
		return v.Keyring.ActiveAuthority().Succession
	}
	return nil
}

// announceRestore describes the last restore to a node that has missed it.
func (c *controlRole) announceRestore() (*iapmeshv1.AnnounceRestoreResponse, error) {
	v := c.views.Load()
	if v == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	r := v.Keyring.Restoration
	if r == nil {
		return nil, fault.New(fault.NotFound, "this mesh was never restored")
	}

	full := state.RestorationProto(r)
	return &iapmeshv1.AnnounceRestoreResponse{
		Statement: full.Statement, Signature: r.Signature, By: r.By, Phase: full.Phase, Founding: full.Founding,
		ControlNode: &iapmeshv1.ControlNode{NodeId: c.id.NodeID, Region: c.config.Region,
			Address: c.addresses.Mesh},
	}, nil
}

// closeAuditLog tells a stopped node where to upload its audit log, and records the log's end if it has left.
// The node asks each control node in turn, so a follower only returns what is already recorded.
func (c *controlRole) closeAuditLog(
	ctx context.Context, id string, source netip.Addr, end *iapmeshv1.AuditLogEnd,
) (kept *iapmeshv1.AuditLogEnd, aggregators []*iapmeshv1.AggregatorAddress) {
	v := c.views.Load()
	if n := v.Keyring.Node(id); n == nil || v.Keyring.AdmitsSource(n, source) != nil {
		return nil, nil
	}
	if _, err := c.controller.RequireLeader(); err == nil && end.Closed {
		if err := c.controller.Provision.CloseAuditLog(ctx, id, end); err != nil {
			c.quiet.Warn("cannot record where a departed node's audit log ends", "peer", id, "error", err)
		}
	}

	v = c.views.Load()
	if n := v.Keyring.Node(id); n != nil {
		kept = state.NodeProto(n).AuditLogEnd
	}
	for _, n := range c.network.nearAggregators(v) {
		aggregators = append(aggregators, &iapmeshv1.AggregatorAddress{NodeId: n.ID, Address: n.Addresses.Mesh})
	}
	return kept, aggregators
}

// currentPublicKey returns a provisioning key's public key, or nil for an unknown key. It fails if the view
// may be stale.
func (c *controlRole) currentPublicKey(ctx context.Context, id string) (ed25519.PublicKey, error) {
	age, known := c.views.freshness.Age()
	current := known && age <= min(maxAgeForDryRun, c.env.Now().Sub(c.started))
	if c.leads() {
		current = c.controller.CatchUp(ctx) == nil
	}
	v := c.views.Load()
	if !current || v == nil {
		return nil, fault.New(fault.Unavailable, "this control node has just started, or cannot reach a leader")
	}
	if key := v.Keyring.Keys[id]; key != nil {
		return key.PublicKey, nil
	}
	return nil, nil
}

// checkJoin evaluates a join dry run, and adds the mesh settings that affect the new node's node.yaml to the
// response.
func (c *controlRole) checkJoin(
	ctx context.Context, body *iapmeshv1.CheckJoinBody, source netip.Addr,
) (*iapmeshv1.CheckJoinResponse, error) {
	resp, err := c.controller.Provision.CheckJoin(ctx, body, source)
	if err != nil {
		return nil, err
	}
	resp.NodeName = c.config.Name
	for _, n := range resp.ControlNodes {
		if n.NodeId == c.id.NodeID { // after a restart, the node record is briefly out of date
			n.Address = c.addresses.Mesh
		}
	}

	v := c.views.Load()
	if v.Config.Settings != nil {
		resp.Entrance = v.Config.Settings.Entrance
	}
	if resp.Private {
		return resp, nil
	}
	regions := v.Keyring.Regions()
	resp.MeshRegions = regions[:min(len(regions), maxListed)]
	resp.HostsWithoutAcme, resp.StoredCertificates = c.hostsNeedingFiles(v, body)
	resp.Acme = v.Config.Settings != nil && v.Config.Settings.ACME != nil
	resp.Etcd = c.engine.etcd != nil
	return resp, nil
}

// hostsNeedingFiles returns the sorted hosts for which a joining proxy would receive no certificate from the
// mesh, and whether it would receive any stored certificate.
func (c *controlRole) hostsNeedingFiles(
	v *state.View, body *iapmeshv1.CheckJoinBody,
) (hosts []string, hasStored bool) {
	selector := ""
	if key := v.Keyring.Keys[body.KeyId]; key != nil {
		selector = key.RouteSelector
	}

	stored := coverage.Stored{Keyring: v.Keyring, Secrets: c.member}
	names := coverage.Names{}
	names.Add(stored.Names(v.Config, body.Region, selector)...)
	hasStored = len(names) > 0
	names.Add(coverage.ACMEHosts(v.Config, c.config.Control.DNSChallenge.On())...)

	for _, host := range coverage.Hosts(v.Config, selector) {
		if !names.Covers(host.Name) {
			hosts = append(hosts, host.Name)
		}
	}
	slices.Sort(hosts)
	return hosts[:min(len(hosts), maxListed)], hasStored
}
