package robustness_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"slices"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const reason = "robustness test"

// awaitRollout waits, like --wait, until the leader reports a change as in force on all reachable nodes. It
// returns the covered nodes: every node that the report does not list as behind or unconfirmed.
func (c *cluster) awaitRollout(rollout *iapmeshv1.Rollout) coverage {
	var missed []string
	c.eventually("liveness", func() error {
		report, err := c.rolloutReport(rollout.GetRevision())
		if err != nil {
			return err
		}

		missed = nil
		for _, n := range slices.Concat(report.Behind, report.Unconfirmed) {
			missed = append(missed, n.Name, n.NodeId)
		}
		for _, m := range c.machines {
			if m.reachable() && m.mustServe() && slices.Contains(missed, m.id()) {
				return fmt.Errorf("%s does not apply the change", m.nodeName())
			}
		}
		return nil
	})

	for _, m := range c.machines {
		// The leader's report cannot list a node that it does not know and that has not connected yet.
		if m.joined && slices.Contains(missed, m.id()) || m.optional && m.stale {
			missed = append(missed, m.nodeName())
			m.stale = true
		}
	}
	return func(node string) bool { return !slices.Contains(missed, node) }
}

func (c *cluster) rolloutReport(revision *iapmeshv1.Revision) (report *iapmeshv1.Rollout, err error) {
	client := c.dial()
	defer client.Close()
	ctx, cancel := context.WithTimeout(c.t.Context(), c.patience)
	defer cancel()

	err = client.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		stream, err := iapmeshv1.NewClusterServiceClient(conn).WatchRollout(ctx,
			&iapmeshv1.WatchRolloutRequest{Revision: revision, AllNodes: true}, o...)
		if err != nil {
			return err
		}
		first, err := stream.Recv()
		report = first.GetRollout()
		return err
	})
	return report, err
}

// revoked records a revocation, and immediately checks that it is in force on the nodes that it covers.
func (c *cluster) revoked(targets []*credential, r revocation) {
	c.model.revoke(targets, r)
	c.checkSafety(targets)
}

// revokedAt records a revocation that one node accepted. That node must enforce the revocation at once, and
// forward it as long as the node is a member of the mesh.
func (c *cluster) revokedAt(m *machine, targets []*credential, liftedBy string) {
	name := m.nodeName()
	only := func(node string) bool { return node == name }
	c.revoked(targets, revocation{covers: only, holder: m, liftedBy: liftedBy})

	if !m.mustServe() {
		c.model.lose(func(r *revocation) bool { return r.holder == m })
	}
}

// revoke calls the Revoke RPC, and records in the model that the sessions with the given label are revoked.
func (c *cluster) revoke(req *iapmeshv1.RevokeRequest, label string) (coverage, error) {
	req.Reason = reason
	resp, err := call(c, iapmeshv1.RevocationServiceClient.Revoke, req)
	if err != nil {
		return nil, err
	}

	covers := c.awaitRollout(resp.Rollout)
	c.revoked(c.model.labelled(label), revocation{covers: covers})
	return covers, nil
}

func (c *cluster) lift(kind iapmeshv1.RevocationKind, value string) error {
	if len(c.model.liftable()) == 0 {
		return errNotApplicable
	}

	resp, err := call(c, iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{Kind: kind, Value: value})
	if err != nil {
		return err
	}

	c.lifted = append(c.lifted, value)
	c.model.lift()
	c.awaitRollout(resp.Rollout)
	return nil
}

func (c *cluster) revokeSession(args []string) error {
	b := c.browsers[args[0]]
	if b == nil {
		return errNotApplicable
	}
	_, err := c.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION,
		Value: b.sessionID}, "session:"+b.sessionID)
	return err
}

func (c *cluster) revokeUser(args []string) error {
	_, err := c.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER,
		Value: c.subjects[args[0]]}, "user:"+args[0])
	return err
}

func (c *cluster) block(args []string) error {
	user := args[0]
	covers, err := c.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER,
		Value: c.subjects[user], Block: true}, "user:"+user)
	if err != nil {
		return err
	}

	c.revoked(c.model.labelled("account:"+user), revocation{covers: covers, liftedBy: "unblock " + user})
	return nil
}

// blockAt submits a signed denial to one node, as an administrator does in a region without a leader.
func (c *cluster) blockAt(args []string) error {
	m, user := c.machine(args[0]), args[1]
	if !m.mustServe() || m.ready() != nil || c.epoch > 1 { // SignDenial signs for the first epoch
		return errNotApplicable
	}

	denial := keyring.Denial{Kind: keyring.DenySubject, Value: c.subjects[user], Block: true, Reason: reason}
	if _, err := m.Deny(c.mesh.SignDenial(denial)); err != nil {
		return err
	}

	c.markStale()
	c.revokedAt(m, c.model.labelled("user:"+user), "")
	c.revokedAt(m, c.model.labelled("account:"+user), "unblock "+user)
	return nil
}

func (c *cluster) markStale() {
	for _, m := range c.machines {
		m.stale = true
	}
}

func (c *cluster) unblock(args []string) error {
	return c.lift(iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, c.subjects[args[0]])
}

// deactivate reports by SCIM that an account was disabled. The response names no nodes, so the sessions only
// have to end eventually.
func (c *cluster) deactivate(args []string) error {
	if !c.hasQuorum() {
		return errNoQuorum
	}
	m, user := c.proxyBeside(c.reachableControls()[0]), args[0]
	if !m.reachable() {
		return errNotApplicable
	}
	if err := m.ready(); err != nil {
		return err
	}

	var created struct{ ID string }
	status, body := m.SCIM(http.MethodPost, "Users", `{"userName": "`+user+`@example.com", "active": true}`)
	if status != http.StatusCreated {
		return fmt.Errorf("create the user: %d %s", status, body)
	}
	c.must(json.Unmarshal([]byte(body), &created))

	c.markStale()
	markUnspecified(c.model.labelled("user:" + user))
	status, body = m.SCIM(http.MethodPatch, "Users/"+created.ID,
		`{"Operations": [{"op": "replace", "path": "active", "value": false}]}`)
	if status != http.StatusOK {
		return fmt.Errorf("deactivate the user: %d %s", status, body)
	}

	c.revoked(c.model.labelled("user:"+user), revocation{covers: nowhere})
	return nil
}

func (c *cluster) blockDevice([]string) error {
	covers, err := c.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE,
		Value: laptop, Block: true}, "on:laptop")
	if err != nil {
		return err
	}

	c.revoked(c.model.labelled("laptop"), revocation{covers: covers, liftedBy: "unblock-device"})
	return nil
}

func (c *cluster) unblockDevice([]string) error {
	return c.lift(iapmeshv1.RevocationKind_REVOCATION_KIND_DEVICE, laptop)
}

// distrust records that the mesh may no longer trust a node. Any data that only this node holds may be
// lost.
func (c *cluster) distrust(m *machine) {
	m.stale = true
	markUnspecified(c.model.labelled("at:" + m.nodeName()))
	// The node may have seen any renewal cookie, so the mesh invalidates all of them (SECURITY.md).
	markUnspecified(c.model.filter((*credential).isRenewalSecret))
	c.model.lose(func(r *revocation) bool { return r.holder == m })
	c.audit.mayLose(m.id())
	c.distrusted = append(c.distrusted, m.nodeName())
}

// evict records that a node was revoked or quarantined, which ends the sessions that it signed.
func (c *cluster) evict(m *machine, rollout *iapmeshv1.Rollout, liftedBy string) {
	m.evicted = true
	c.distrust(m)
	c.revoked(c.model.labelled("signed-by:"+m.id()),
		revocation{covers: c.awaitRollout(rollout), liftedBy: liftedBy})
}

func (c *cluster) revokeNode(args []string) error {
	m := c.machine(args[0])
	if !m.joined || m.optional {
		return errNotApplicable
	}

	resp, err := call(c, iapmeshv1.RevocationServiceClient.Revoke, &iapmeshv1.RevokeRequest{
		Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: m.id(), Reason: reason})
	if err != nil {
		return err
	}

	c.evict(m, resp.Rollout, "")
	return nil
}

func (c *cluster) quarantine(args []string) error {
	m := c.machine(args[0])
	if !m.mustServe() {
		return errNotApplicable
	}

	resp, err := call(c, iapmeshv1.NodeServiceClient.QuarantineNode,
		&iapmeshv1.QuarantineNodeRequest{Node: m.id(), Reason: reason})
	if err != nil {
		return err
	}

	c.evict(m, resp.Rollout, "release "+m.Name)
	return nil
}

func (c *cluster) release(args []string) error {
	m := c.machine(args[0])
	if !m.joined || m.mustServe() {
		return errNotApplicable
	}

	// A proxy refuses the control nodes that it last saw in quarantine, until it has caught up through another
	// control node.
	needsRestorer := m.optional && c.readmitted
	isAway := func(m *machine) bool { return !m.reachable() }
	if needsRestorer && (isAway(m) || slices.ContainsFunc(c.controls, isAway)) {
		return errNotApplicable
	}

	resp, err := call(c, iapmeshv1.NodeServiceClient.ReleaseNode,
		&iapmeshv1.ReleaseNodeRequest{Node: m.id(), Reason: reason})
	if err != nil {
		return err
	}

	m.evicted, m.optional, m.stale, m.joinedAt = false, false, true, c.model.now
	m.released = true
	c.model.lift()
	if needsRestorer {
		c.awaitRollout(resp.Rollout)
	}
	return nil
}

// revokeSigningKeys revokes all session signing keys of a node.
func (c *cluster) revokeSigningKeys(args []string) error {
	m := c.machine(args[0])
	list, err := call(c, iapmeshv1.KeyServiceClient.ListSigningKeys, &iapmeshv1.ListSigningKeysRequest{})
	if err != nil || !m.mustServe() || m.stale {
		return errNotApplicable
	}

	var rollout *iapmeshv1.Rollout
	for _, k := range list.Keys {
		if k.Key.Node != m.id() || k.Key.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_REVOKED {
			continue
		}
		resp, err := call(c, iapmeshv1.RevocationServiceClient.Revoke, &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY, Value: k.Key.Kid, Reason: reason})
		c.must(err)
		rollout = resp.Rollout
	}
	if rollout == nil {
		return errNotApplicable
	}

	c.model.offlineFrom = c.model.now // other proxies may have renewed a forged session
	markUnspecified(c.model.labelled("at:" + m.nodeName()))
	c.revoked(c.model.labelled("signed-by:"+m.id()), revocation{covers: c.awaitRollout(rollout)})
	return nil
}

// addAdmin issues a profile for a second administrator.
func (c *cluster) addAdmin() {
	viewer, id := c.newAdmin("viewer", iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER)
	c.model.add(&credential{kind: adminProfile, name: id, labels: []string{"admin"}, try: withProfile(viewer)})
}

func (c *cluster) newAdmin(name string, role iapmeshv1.AdminRole) (p *profile.Profile, id string) {
	private, csr := c.newCSR()
	resp, err := call(c, iapmeshv1.AdminServiceClient.IssueAdmin,
		&iapmeshv1.IssueAdminRequest{Name: name, Csr: csr, Role: role})
	c.must(err)

	p = c.mesh.Profile()
	p.Name, p.Certificate = name, profile.CertificatePEM(resp.Certificate)
	der, err := x509.MarshalPKCS8PrivateKey(private)
	c.must(err)
	p.Key = string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
	return p, resp.Admin.Id
}

func (c *cluster) newCSR() (ed25519.PrivateKey, []byte) {
	_, private, err := ed25519.GenerateKey(nil)
	c.must(err)
	csr, err := keyring.NewCSR(private)
	c.must(err)
	return private, csr
}

func (c *cluster) revokeAdmin([]string) error {
	resp, err := call(c, iapmeshv1.AdminServiceClient.RevokeAdmin,
		&iapmeshv1.RevokeAdminRequest{Admin: "viewer", Reason: reason})
	if err != nil {
		return err
	}

	c.revoked(c.model.labelled("admin"), revocation{covers: c.awaitRollout(resp.Rollout)})
	return nil
}
