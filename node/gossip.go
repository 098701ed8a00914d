package node

import (
	"bytes"
	"cmp"
	"context"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/gossip"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/denial"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// gossiper runs the node's gossip protocol and holds the signed denials that gossip spreads. A signed denial
// revokes access while the mesh has no leader. A node without listen.gossip still enforces the denials that
// it receives.
type gossiper struct {
	*local
	parts
	views   *viewSource
	network *meshNetwork
	denials *denial.Denials
	mesh    atomic.Pointer[gossip.Mesh] // nil until the node has the gossip keys
	gaps    atomic.Pointer[[]*iapmeshv1.Warning]
	alive   atomic.Pointer[map[string]bool] // by node ID; updated together with gaps

	mu   sync.Mutex
	ring []byte // the encrypted gossip keys that are in use
}

func newGossiper(
	self *local, views *viewSource, network *meshNetwork, leader *leaderLink,
) (*gossiper, error) {
	denials, err := denial.Open(denial.Config{Identity: self.id, Leader: leader.client, Source: views.Source,
		Freshness: views.freshness, Logger: self.logger, Registerer: self.registry, Now: self.env.Now,
		Clock: self.clock, IsStored: func(v *state.View) bool { return leader.engine.isStored(v.Revision) }})
	if err != nil {
		return nil, err
	}

	g := &gossiper{local: self, views: views, network: network, denials: denials}
	g.addTask(stageBackground, "denials", denials.Run)
	g.addTask(stageBackground, "gaps in gossip", g.findGaps)
	if g.config.Listen.Gossip != "" {
		g.addTask(stageServing, "gossip", g.run)
	}
	return g, nil
}

// run waits for a view that contains the gossip keys, and then gossips until ctx is canceled.
func (g *gossiper) run(ctx context.Context) error {
	v, err := g.views.Wait(ctx, func(v *state.View) bool { return g.decryptKeys(v) != nil })
	if err != nil {
		return nil // the node is stopping
	}

	listener, packets, err := gossip.Listen(g.config.Listen.Gossip)
	if err != nil {
		return err
	}

	mesh, err := gossip.New(gossip.Config{
		MeshID: g.id.MeshID, WAN: g.config.HasRole(keyring.RoleControl), Listener: listener,
		PacketConn: packets,
		Self: gossip.Self{
			NodeID: g.id.NodeID, Region: g.config.Region, Roles: state.RolesProto(g.config.KeyringRoles()),
			MeshAddr: g.addresses.Mesh, Version: Version(),
		},
		Receive: g.denials.Receive, Messages: g.denials.Messages,
		Advertise: g.addresses.Gossip, Keys: g.decryptKeys(v), Seeds: g.seeds, NetDial: g.env.NetDial,
		LookupHost: g.env.LookupHost, Logger: g.quiet, Registerer: g.registry,
		// Keep this short: if all nodes stop at once, none is left to receive the leave message.
		LeaveTimeout: 2 * time.Second,
	})
	if err != nil {
		return err
	}

	g.mesh.Store(mesh)
	g.updateKeys(g.views.Load()) // The keys may have been rotated since view v was loaded.
	return mesh.Run(ctx)
}

// decryptKeys returns a view's gossip keys, or nil if this node cannot decrypt them yet.
func (g *gossiper) decryptKeys(v *state.View) [][]byte {
	ring, err := g.member.Open(v.Keyring, keyring.GroupGossip, keyring.SecretGossipRing)
	var keys [][]byte
	if err == nil {
		keys, err = keyring.ParseRing(ring)
	}
	// NotFound and Denied are normal until the leader has added this node to the recipient group.
	if err != nil && !fault.Is(err, fault.NotFound) && !fault.Is(err, fault.Denied) {
		g.logger.Warn("cannot decrypt the gossip keys", "error", err)
	}
	return keys
}

// updateKeys installs a view's gossip keys. A key rotation proceeds only after nodes have acknowledged the
// view.
func (g *gossiper) updateKeys(v *state.View) {
	mesh := g.mesh.Load()
	if mesh == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	secret := v.Keyring.Secrets[keyring.GroupGossip+"/"+keyring.SecretGossipRing]
	if secret == nil || bytes.Equal(secret.Ciphertext, g.ring) {
		return
	}

	keys := g.decryptKeys(v)
	if keys == nil {
		return
	}
	if err := mesh.SetKeys(keys); err != nil {
		g.logger.Error("cannot install the new gossip keys", "error", err)
		return
	}
	g.ring = secret.Ciphertext
}

// seeds returns the gossip addresses of the other trusted nodes in a pool.
func (g *gossiper) seeds(pool string) []string {
	v := g.views.Load()
	if v == nil {
		return nil
	}
	var seeds []string
	var nodes []*keyring.Node
	switch pool {
	case gossip.PoolRegion:
		nodes = v.Keyring.NodesIn(g.config.Region)
	case gossip.PoolWAN:
		nodes = v.Keyring.ControlNodes()
	}

	for _, n := range nodes {
		if n.ID == g.id.NodeID || !n.Trusted() || n.Addresses.Gossip == "" {
			continue
		}
		seeds = append(seeds, n.Addresses.Gossip)
		if moved := g.network.reportedAddresses(n.ID).Gossip; moved != "" && moved != n.Addresses.Gossip {
			seeds = append(seeds, moved)
		}
	}
	return seeds
}

// members returns the current gossip members, or nil if gossip is not running.
func (g *gossiper) members() []gossip.Member {
	if mesh := g.mesh.Load(); mesh != nil {
		return mesh.Members()
	}
	return nil
}

// describeMembers returns the gossip members in the form used by the admin API.
func (g *gossiper) describeMembers() (out []*iapmeshv1.Member) {
	v := g.views.Load()
	for _, m := range g.members() {
		// Take the roles from the node's record, because a node can gossip a role that it was never granted.
		if v != nil && v.Keyring.Nodes[m.NodeID] != nil {
			m.Roles = state.RolesProto(v.Keyring.Nodes[m.NodeID].Roles)
		}
		out = append(out, &iapmeshv1.Member{
			NodeId: m.NodeID, Region: m.Region, Address: m.Addr.String(), State: m.State(), Version: m.Version,
			Roles: m.Roles, Pool: m.Pool,
		})
	}
	return out
}

const lookForGapsEvery = 5 * time.Second

// findGaps tracks the nodes that this node should see in gossip but does not, even if gossip is disabled on
// this node. Only the leader knows whether those nodes are down, so the leader writes the warning text
// (node/control/rollout/gossip.go).
func (g *gossiper) findGaps(ctx context.Context) error {
	var since map[string]time.Time
	for range wait.Ticks(ctx, lookForGapsEvery) {
		alive := map[string]bool{}
		for _, m := range g.members() {
			alive[m.NodeID] = alive[m.NodeID] || m.Alive
		}
		g.alive.Store(&alive)

		missed, nextSince := g.missingNodes(alive), map[string]time.Time{}
		var gaps []*iapmeshv1.Warning
		for _, n := range missed[:min(len(missed), health.MaxGossipGaps)] {
			nextSince[n.ID] = cmp.Or(since[n.ID], g.env.Now())
			gaps = append(gaps, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, Subject: n.ID,
				Since: state.Stamp(nextSince[n.ID])})
		}
		since = nextSince
		g.gaps.Store(&gaps)
	}
	return nil
}

// missingNodes returns the nodes that are absent from gossip. Nodes with the newest certificates come first,
// so that machines that are long gone do not fill the report.
func (g *gossiper) missingNodes(alive map[string]bool) (missed []*keyring.Node) {
	v := g.views.Load()
	if v == nil {
		return nil
	}

	self := v.Keyring.Nodes[g.id.NodeID]
	remoteControls := slices.DeleteFunc(v.Keyring.ControlNodes(), func(n *keyring.Node) bool {
		return n.Region == g.config.Region
	})
	for _, n := range append(v.Keyring.NodesIn(g.config.Region), remoteControls...) {
		if health.Gossips(self, n) && !alive[n.ID] {
			missed = append(missed, n)
		}
	}

	slices.SortFunc(missed, func(x, y *keyring.Node) int {
		return cmp.Or(y.CertExpiresAt.Compare(x.CertExpiresAt), keyring.CompareNodes(x, y))
	})
	return missed
}

// aliveNodes returns which gossip members were alive a few seconds ago, by node ID.
func (g *gossiper) aliveNodes() map[string]bool {
	if alive := g.alive.Load(); alive != nil {
		return *alive
	}
	return nil
}

func (g *gossiper) gapWarnings() []*iapmeshv1.Warning {
	if gaps := g.gaps.Load(); gaps != nil {
		return *gaps
	}
	return nil
}

// deny enforces a denial from an administrator or another node, and spreads it by gossip.
func (g *gossiper) deny(raw []byte, source netip.Addr) (*iapmeshv1.DenyResponse, error) {
	if err := g.denials.Add(raw, source); err != nil {
		return nil, err
	}
	out := &iapmeshv1.DenyResponse{NodeId: g.id.NodeID, NodeName: g.config.Name, Region: g.config.Region}
	mesh := g.mesh.Load()
	if mesh == nil {
		return out, nil
	}
	if err := mesh.Broadcast(raw); err != nil {
		return nil, err
	}

	v := g.views.Load()
	for _, m := range mesh.Members() {
		if n := v.Keyring.Nodes[m.NodeID]; n != nil && m.Pool == gossip.PoolRegion && m.Alive &&
			m.NodeID != out.NodeId {
			out.PassedOn = append(out.PassedOn, n.Name)
		}
	}
	return out, nil
}

// serveDenial accepts a denial from an administrator, and sends it to the other nodes.
func (g *gossiper) serveDenial(
	ctx context.Context, req *iapmeshv1.DenyRequest,
) (*iapmeshv1.DenyResponse, error) {
	source := signerAddress(ctx, req.Denial)
	own, err := g.deny(req.Denial, source)
	if err != nil {
		return nil, err
	}

	// A viewer can replay a denial, but must not be able to make this node call the whole mesh.
	if by, err := g.views.callerAdmin(ctx); err != nil || !by.Role.Includes(keyring.Operator) {
		return own, nil
	}

	send := func(ctx context.Context, n *keyring.Node) (*iapmeshv1.DenyResponse, error) {
		conn, err := g.network.dialNode(n)
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		return iapmeshv1.NewRevocationServiceClient(conn).Deny(callsource.Forward(ctx, source), req)
	}

	denial.Forward(ctx, own, g.views.Load().Keyring.TrustedNodes(), send)

	if req.Confirm {
		own.PassedOn = nil
	}
	return own, nil
}

// signerAddress returns the caller's address if the caller signed the denial, and the zero address otherwise.
// The audit record names the signer, so it must not contain the address of a caller that only replays the
// denial.
func signerAddress(ctx context.Context, raw []byte) netip.Addr {
	who, err := peer.FromContext(ctx)
	if err != nil || who.Admin == nil {
		return netip.Addr{}
	}
	if signed, err := state.ParseDenial(raw); err != nil || signed.By != who.Admin.ID {
		return netip.Addr{}
	}
	return callsource.Of(ctx)
}

// forwardedDenials is the part of RevocationService that other nodes may call.
type forwardedDenials struct {
	iapmeshv1.UnimplementedRevocationServiceServer

	gossip *gossiper
}

// Deny enforces and gossips a denial, but does not forward it again.
func (s forwardedDenials) Deny(
	ctx context.Context, req *iapmeshv1.DenyRequest,
) (*iapmeshv1.DenyResponse, error) {
	who, err := peer.FromContext(ctx)
	if err != nil {
		return nil, err
	}
	if who.Node == nil || who.Node.Private { // a private proxy must not send anything into gossip
		return nil, fault.New(fault.Denied, "%s may not forward revocations", who.Name())
	}

	return s.gossip.deny(req.Denial, callsource.Of(ctx))
}
