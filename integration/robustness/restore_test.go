package robustness_test

import (
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// backupState is the latest backup.
type backupState struct {
	at       int // index of the step that took the backup
	snapshot nodetest.Snapshot
	// disk is an image of the only Raft node, taken at the same time as the snapshot, as a hypervisor would
	// take it. It is nil for other meshes, and after it was used or a new epoch has begun.
	disk diskImage
	// requests is how many requests had been served before the image was taken.
	requests int
	// left are the ids of the nodes that have left since the backup.
	left []string
	// controls are the ids of the control nodes in the snapshot.
	controls []string
}

func (c *cluster) snapshot([]string) error {
	if !c.hasQuorum() {
		return errNoQuorum
	}

	c.backup = backupState{at: c.model.now, snapshot: c.mesh.Save(fmt.Sprint("snapshot-", c.model.now))}
	for _, m := range c.controls {
		c.backup.controls = append(c.backup.controls, m.id())
	}

	if len(c.controls) == 1 && c.controls[0].etcd == nil {
		c.backup.requests = c.audit.count()
		c.backup.disk = c.readDisk(c.controls[0])
	}
	return nil
}

// rewind records that the state was rolled back to the backup. Proxies that joined later may stop or
// rejoin.
func (c *cluster) rewind() {
	c.model.rewind(c.backup.at)
	c.backup.disk = nil
	c.markStale()

	for _, m := range c.machines[len(c.controls):] {
		if m.joined && (m.joinedAt > c.backup.at || m.optional) {
			m.optional = true
			c.distrust(m)
		}
	}
}

// loseState records that the control plane lost everything after the backup. Only the revocations that one
// of the witnesses enforces have to survive.
func (c *cluster) loseState(witnesses []string) {
	c.model.lose(func(r *revocation) bool {
		return r.createdAt > c.backup.at && !slices.ContainsFunc(witnesses, r.covers)
	})

	for _, m := range c.controls {
		c.audit.mayLose(m.id())
	}
	for _, id := range c.backup.left { // the leader's record of the departure may be lost
		c.audit.mayLose(id)
	}

	for _, m := range c.machines {
		if m.evicted {
			m.evicted, m.optional = false, true
			c.lostEvictions = append(c.lostEvictions, m.id())
		}
	}
	c.rewind()
}

// allowLateEvictions accounts for the evictions that the control plane has lost. The leader reapplies one
// whenever an aggregator's log reveals it, which ends every renewal secret that exists by then (SECURITY.md).
func (c *cluster) allowLateEvictions() {
	if len(c.lostEvictions) == 0 {
		return
	}

	for _, n := range c.status().Nodes {
		if n.Node.State == iapmeshv1.NodeState_NODE_STATE_REVOKED { // final, so it cannot be reapplied again
			c.lostEvictions = slices.DeleteFunc(c.lostEvictions, func(id string) bool { return id == n.Node.Id })
		}
	}
	markUnspecified(c.model.filter((*credential).isRenewalSecret))
}

// restore restores the snapshot into the running mesh. No revocation may be lost.
func (c *cluster) restore([]string) error {
	if !c.hasQuorum() {
		return errNoQuorum
	}
	if _, err := c.mesh.TryRestore(c.backup.snapshot); err != nil {
		return err
	}

	c.rewind()
	c.confirm()
	c.readmitControls()
	return nil
}

// dependsOnLeader reports whether a restore quarantines control nodes because they are newer than the
// snapshot. A restore exempts Raft voters, but with etcd there are no voters.
func (c *cluster) dependsOnLeader() bool {
	isNewer := func(m *machine) bool { return !slices.Contains(c.backup.controls, m.id()) }
	return c.controls[0].etcd != nil && slices.ContainsFunc(c.controls, isNewer)
}

// readmitControls releases the quarantined control nodes, and waits for their group keys, as the warning
// instructs. A restore quarantines a node that the snapshot lacks, and can bring back an earlier quarantine.
func (c *cluster) readmitControls() {
	for _, m := range c.controls {
		if m.etcd == nil || m.Node().State != iapmeshv1.NodeState_NODE_STATE_QUARANTINED {
			continue
		}
		mustCall(c, iapmeshv1.NodeServiceClient.ReleaseNode,
			&iapmeshv1.ReleaseNodeRequest{Node: m.id(), Reason: reason})
		c.awaitGroupKeys(m)
		c.readmitted = true
	}
}

// awaitGroupKeys waits until a released control node is back in every recipient group.
func (c *cluster) awaitGroupKeys(m *machine) {
	id := m.id()
	c.eventually("a control node receives all group keys after a restore", func() error {
		resp, err := call(c, iapmeshv1.InternalKeyServiceClient.ListRecipientGroups,
			&iapmeshv1.ListRecipientGroupsRequest{})
		for _, group := range resp.GetRecipientGroups() {
			if !slices.Contains(group.Members, id) {
				return fmt.Errorf("%s is not in the group %s", m.Name, group.Name)
			}
		}
		return err
	})
}

// restoreNewMesh destroys all control nodes, and follows "All control nodes are lost" in the runbook. It does
// not ask the aggregator, so only the proxies remember the revocations after the snapshot.
func (c *cluster) restoreNewMesh([]string) error {
	var witnesses []string
	for _, m := range c.machines[len(c.controls):] {
		if m.reachable() && m.mustServe() && m.ready() == nil {
			witnesses = append(witnesses, m.nodeName())
		}
	}
	c.loseState(witnesses)

	for _, m := range c.controls {
		c.kill(m)
		m.joined = false
		if m.etcd != nil {
			m.Configure(func(config *node.Config) { config.Store.Prefix = fmt.Sprintf("/step-%d/", c.model.now) })
		}
	}

	first := c.controls[0]
	c.wipe(first, "")
	first.Configure(func(config *node.Config) { config.Join = node.Join{} })
	made, err := bootstrap.Restore(c.t.Context(), bootstrap.RestoreConfig{
		Config: first.Config(), Snapshot: c.mesh.Open(c.backup.snapshot), Epoch: c.epoch + 1,
		Sign: func(s *keyring.RestorationStatement) ([]byte, error) { return backup.Sign(c.mesh.Profile(), s) },
	})
	c.must(err)
	c.mesh.UseRecovered(made.Owner)

	first.joined = true
	c.rebuildControlPlane(first)
	return nil
}

// rebuildControlPlane starts the only control node of a restored or recovered mesh, confirms the result, and
// replaces the other control nodes.
func (c *cluster) rebuildControlPlane(first *machine) {
	c.must(c.restart([]string{first.Name}))

	// The first control node is a quorum by itself until the others have joined.
	all := c.controls
	c.controls = []*machine{first}
	c.confirm()
	c.releaseAgain()
	for _, m := range all {
		if m != first {
			c.must(c.provision(m, c.controlKey))
		}
	}
	c.controls = all

	if first.etcd == nil {
		c.awaitVoters()
	}
}

// releaseAgain repeats the releases that a restore has undone, as the runbook instructs. A node whose view
// predates a release reports the quarantine, and the restored mesh cannot tell which is newer.
func (c *cluster) releaseAgain() {
	for _, m := range c.machines {
		if m.released && m.mustServe() && m.Node().State == iapmeshv1.NodeState_NODE_STATE_QUARANTINED {
			c.awaitRollout(mustCall(c, iapmeshv1.NodeServiceClient.ReleaseNode,
				&iapmeshv1.ReleaseNodeRequest{Node: m.id(), Reason: reason}).Rollout)
		}
	}
}

// confirm confirms a restore after every reachable proxy has noticed it.
func (c *cluster) confirm() { c.confirmed(c.sendConfirmation().Rollout) }

// sendConfirmation is like confirm, but does not wait for the rollout.
func (c *cluster) sendConfirmation() (resp *iapmeshv1.ConfirmRestorationResponse) {
	c.eventually("liveness", func() error {
		list, err := c.listToConfirm()
		if err == nil {
			resp, err = call(c, iapmeshv1.SnapshotServiceClient.ConfirmRestoration,
				&iapmeshv1.ConfirmRestorationRequest{ListDigest: list.ListDigest, Unreported: true})
		}
		return err
	})
	return resp
}

// listToConfirm returns the restore's list for the owner to confirm, or an error if it is too early to
// confirm it.
func (c *cluster) listToConfirm() (*iapmeshv1.RestorationStatus, error) {
	list := c.mesh.Pending()
	for _, m := range c.machines {
		switch {
		case !m.reachable() || m.isControl():
		case slices.Contains(list.Unreported, m.id()):
			return nil, fmt.Errorf("%s has not reported to the restored mesh", m.nodeName())
		case m.isProxy() && m.ready() == nil && m.Answer(nodetest.EchoHost, openPath) == "":
			return nil, fmt.Errorf("%s offers a sign-in before the restore is confirmed", m.nodeName())
		}
	}
	return list, c.listHasRevocations(list)
}

// confirmed records that a restore was confirmed. All earlier sessions end.
func (c *cluster) confirmed(rollout *iapmeshv1.Rollout) {
	c.epoch = rollout.Revision.Epoch
	for _, m := range c.machines {
		m.stale = !m.reachable()
	}
	c.model.revoke(c.model.filter((*credential).isSession), revocation{covers: c.awaitRollout(rollout)})
	c.checkSafety(c.model.credentials)
}

// listHasRevocations checks that confirming a restore would lose no revocation that must survive. The
// restore cannot wait for a report from a proxy that joined after the snapshot, so the runbook tells the
// owner to wait a minute.
func (c *cluster) listHasRevocations(list *iapmeshv1.RestorationStatus) error {
	released, blocked := map[string]bool{}, map[string]bool{}
	for _, k := range list.Keys {
		released[k.Id] = true
	}
	for _, a := range list.Admins {
		released[a.Id] = true
	}

	// Any control node answers this call, so it must not go to one that is cut off.
	inForce, err := call(c, iapmeshv1.RevocationServiceClient.ListRevocations, &iapmeshv1.ListRevocationsRequest{})
	if err != nil {
		return err
	}
	for _, r := range inForce.Revocations {
		blocked[r.Revocation.Value] = r.Revocation.Block
	}
	blocked[laptop] = blocked[laptop] || blocked[c.subjects["ana"]] // see addAccounts

	for _, cred := range c.model.filter((*credential).revoked) {
		if released[cred.name] || (cred.kind == account || cred.kind == device) && !blocked[cred.name] {
			return fmt.Errorf("the restored mesh has not learned that %s is revoked", cred)
		}
	}
	return nil
}

func (c *cluster) awaitVoters() {
	c.eventually("liveness", func() error {
		voters := slices.DeleteFunc(c.status().Nodes, func(n *iapmeshv1.NodeStatus) bool { return !n.Voter })
		if len(voters) < len(c.controls) {
			return fmt.Errorf("%d of %d control nodes vote", len(voters), len(c.controls))
		}
		return nil
	})
}

// loseCommits rolls the disk of the only control node back to the backup. The runbook warns that the
// revocations since then may be lost, but all later revocations must reach every proxy that still serves.
func (c *cluster) loseCommits([]string) error {
	m, disk := c.controls[0], c.backup.disk
	if disk == nil {
		return errNotApplicable
	}

	c.kill(m)
	c.loseState(nil)
	for _, cred := range c.model.filter(func(cred *credential) bool { return cred.createdAt > c.backup.at }) {
		cred.rolledBack = true
	}

	c.audit.erase(m.id(), c.backup.requests)
	c.writeDisk(m, disk)
	return c.restart([]string{m.Name})
}
