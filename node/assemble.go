package node

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/fleet/removal"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/rotate"
	"github.com/iapmesh/iapmesh/node/auditaccess"
	"github.com/iapmesh/iapmesh/node/control/leader/devicecrl"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/state"
)

// core holds the components that every node has. A role receives only the components that it needs.
type core struct {
	*local
	views       *viewSource
	network     *meshNetwork
	engine      *stateEngine
	auditLog    *auditLog
	shipper     *auditShipper
	leader      *leaderLink
	gossip      *gossiper
	witness     *removal.Witness
	auditAccess *auditaccess.Guard
	rotator     *rotate.Rotator    // nil unless the node rotates provisioning keys
	devices     *devicecrl.Samples // device certificates seen by this node, or reported to it as leader
}

// roles holds the node's roles. A field is nil if the node lacks the role. Roles do not refer to each other.
type roles struct {
	control    *controlRole
	proxy      *proxyRole
	aggregator *aggregatorRole
}

// runPlan holds what Node.serve needs to run and stop an assembled node.
type runPlan struct {
	tasks        [stageCount][]task
	drain        func(context.Context) // moves users to other nodes before the tasks stop
	reportClosed func(context.Context) // call after the tasks have stopped
	raftError    func() error          // call after the tasks have stopped
}

// assemble creates all components without starting them. The caller must call stop.closeAll, even after an
// error.
func (n *Node) assemble(ctx context.Context, stop *shutdown, views *viewSource) (*runPlan, error) {
	if err := n.prepare(stop); err != nil {
		return nil, err
	}

	var all parts
	c, err := openCore(ctx, &n.local, views, &all)
	if err != nil {
		return nil, err
	}
	r, err := openRoles(ctx, c, &all)
	if err != nil {
		return nil, err
	}

	m := newMonitor(c, r, all.warnings)
	if err := serveMeshPort(ctx, m, &all); err != nil {
		return nil, err
	}
	if err := m.serveOps(ctx); err != nil {
		return nil, err
	}
	all.include(m.parts)
	connectCallbacks(c, r, m)

	plan := &runPlan{tasks: all.tasks, drain: func(context.Context) {}, raftError: c.engine.raftError,
		reportClosed: m.reportClosed}
	if r.proxy != nil {
		plan.drain = r.proxy.drain
	}
	return plan, nil
}

// openCore creates the components that every node has, and adds their parts to all.
func openCore(ctx context.Context, self *local, views *viewSource, all *parts) (c core, err error) {
	c = core{local: self, views: views, devices: new(devicecrl.Samples)}
	if c.network, err = openNetwork(ctx, self, views); err != nil {
		return c, err
	}

	// Open the engine before anything else writes to disk, because it may reject data from an old release.
	if c.engine, err = openEngine(ctx, self, views, c.network); err != nil {
		return c, err
	}
	if c.auditLog, err = openAuditLog(self); err != nil {
		return c, err
	}
	c.network.adminRefused = c.auditLog.adminRefusals.ProfileRefused
	if c.shipper, err = newAuditShipper(self, views, c.network, c.auditLog.spool); err != nil {
		return c, err
	}

	if c.leader, err = newLeaderLink(self, views, c.network.dialer, c.engine); err != nil {
		return c, err
	}
	if c.gossip, err = newGossiper(self, views, c.network, c.leader); err != nil {
		return c, err
	}
	c.witness = removal.NewWitness(self.id.NodeID, views.Snapshot, self.env.Now)
	c.auditAccess = newAuditAccess(self, views, c.auditLog, c.leader.client)
	if len(self.config.Rotate) > 0 {
		if c.rotator, err = newRotator(self, views, c.leader.client); err != nil {
			return c, err
		}
		all.addTask(stageBackground, "key rotation", c.rotator.Run)
	}

	all.addTask(stageBackground, "clock", self.saveClock)
	all.addTask(stageBackground, "view", views.Run)
	all.include(c.network.parts, c.engine.parts, c.auditLog.parts, c.shipper.parts, c.leader.parts,
		c.gossip.parts)
	return c, nil
}

// openRoles creates the roles that node.yaml lists, and adds their parts to all.
func openRoles(ctx context.Context, c core, all *parts) (r roles, err error) {
	if c.config.HasRole(keyring.RoleControl) {
		r.control, err = newControlRole(ctx, controlDeps{local: c.local, views: c.views, network: c.network,
			engine: c.engine, leader: c.leader, auditLog: c.auditLog, auditAccess: c.auditAccess, devices: c.devices})
		if err != nil {
			return r, err
		}
	}

	var proxyOutbox *outbox.Outbox
	if c.config.HasRole(keyring.RoleProxy) {
		r.proxy, err = newProxyRole(ctx, proxyDeps{local: c.local, views: c.views, network: c.network,
			leader: c.leader, auditLog: c.auditLog, devices: c.devices})
		if err != nil {
			return r, err
		}
		proxyOutbox = r.proxy.outbox
		all.include(r.proxy.parts)
	}

	if c.config.HasRole(keyring.RoleAggregator) {
		r.aggregator, err = newAggregatorRole(aggregatorDeps{local: c.local, views: c.views, network: c.network,
			leader: c.leader, state: c.engine.reader, auditAccess: c.auditAccess})
		if err != nil {
			return r, err
		}
		all.include(r.aggregator.parts)
	}

	// Create the console last, because it shares the proxy's outbox.
	if r.control != nil {
		err = r.control.serveConsole(ctx, proxyOutbox)
		all.include(r.control.parts)
	}
	return r, err
}

// connectCallbacks wires components to the components that were created after them. Only tasks use these
// references, and no task has started yet, so no locking is needed.
func connectCallbacks(c core, r roles, m *monitor) {
	c.engine.leader = c.leader
	c.network.gossipMembers = c.gossip.members
	c.leader.membership.Describe = m.report
	c.leader.membership.UploadLog = c.shipper.flush
	if r.control != nil {
		c.leader.membership.Leads = r.control.leads
		c.network.reportedAddresses = r.control.controller.Provision.HeardAddresses
	}

	c.views.apply = func(v *state.View) {
		c.updateIdentity(v)
		c.network.recheckConnections()
		if r.proxy != nil {
			r.proxy.applyView(v)
		}
		c.gossip.updateKeys(v)
	}
}
