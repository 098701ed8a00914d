package robustness_test

import (
	"crypto/ed25519"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var (
	survivors         = []string{theLeader, aFollower}
	signedRevocations = []string{"session", "user", "block", "device", "key", "admin", "node"}
)

// signedRevocation is a revocation that an administrator can make without quorum.
type signedRevocation struct {
	keyring.Denial
	// record adds the revocation to the model.
	record func(coverage)
}

// revokeAndRecover destroys the quorum permanently, submits a signed revocation to one control node, and
// follows the storage engine's runbook. The revocation must stay in force. The arguments are that control
// node and the kind of revocation.
func (c *cluster) revokeAndRecover(args []string) error {
	if len(c.controls) < 3 && c.etcd == nil {
		return errNotApplicable
	}
	c.must(c.settle(nil))

	r, err := c.prepareSigned(args[1])
	if err != nil {
		return err
	}
	// A signed revocation has no effect for some minutes after a lift, to allow for clock skew.
	if slices.Contains(c.lifted, r.Value) {
		return errNotApplicable
	}
	survivor := c.nodeFor(args[0], nil)
	if survivor == nil {
		return errNotApplicable
	}

	// A recovery loses the commits that the survivor has not received.
	current := c.status().Revision
	c.awaitRollout(&iapmeshv1.Rollout{Revision: current})
	revoke := func() {
		_, err := survivor.Deny(c.sign(r.Denial, current.Epoch))
		c.must(err)
		c.markStale()
		r.record(func(node string) bool { return node == survivor.nodeName() })
	}

	if c.etcd != nil {
		c.recoverEtcd(survivor, revoke)
	} else {
		c.recoverRaft(survivor, r.Denial, revoke)
	}
	return c.settle(nil)
}

// recoverRaft destroys all control nodes but one, and follows "Recover from lost quorum" in the runbook.
func (c *cluster) recoverRaft(survivor *machine, d keyring.Denial, revoke func()) {
	for _, m := range c.controls {
		if m != survivor {
			c.audit.mayLose(m.id())
			c.kill(m)
			m.joined = false
		}
	}

	// Hide the revocation from the proxies, because they would report it to the recovered mesh.
	c.setCut(survivor, true)
	revoke()
	c.kill(survivor)
	c.setCut(survivor, false)

	recovered, err := survivor.Recover()
	c.must(err)
	if !slices.ContainsFunc(recovered.Status.Refused, func(listed *iapmeshv1.Denial) bool {
		return listed.Kind == string(d.Kind) && listed.Value == d.Value
	}) {
		c.t.Fatalf("safety: the recovery does not list the revocation of %s %s", d.Kind, d.Value)
	}

	c.model.offlineFrom = c.model.now
	c.rebuildControlPlane(survivor)
}

// recoverEtcd restores etcd from a backup, because `iapmesh recover` works only with Raft.
func (c *cluster) recoverEtcd(holder *machine, revoke func()) {
	c.must(c.saveEtcd(nil))
	c.model.now++ // the model must see the revocation as later than the backup
	c.must(c.restoreEtcdAfter(revoke))

	c.eventually("liveness", func() error {
		if !strings.Contains(holder.Metrics(), "\niapmesh_denials_held 0\n") {
			return fmt.Errorf("%s has not committed its signed revocation", holder.nodeName())
		}
		return nil
	})
}

// sign signs a denial as the owner.
func (c *cluster) sign(d keyring.Denial, epoch uint64) []byte {
	owner := c.mesh.Profile()
	key, err := owner.PrivateKey()
	c.must(err)

	d.By = keyring.AdminID(key.Public().(ed25519.PublicKey))
	d.At = c.mesh.Now()
	d.Reason = reason
	raw, err := state.SignDenial(
		keyring.SignedDenial{Denial: d, Mesh: owner.Mesh, Epoch: epoch, Nonce: derive.Random(16)}, key)
	c.must(err)
	return raw
}

// prepareSigned finds a valid target of the given kind, and returns a signed revocation for it.
func (c *cluster) prepareSigned(kind string) (signedRevocation, error) {
	switch kind {
	case "device":
		return c.prepareSignedDevice()
	case "key":
		return c.prepareSignedCredential(keyring.DenyKey, "key:"+ciKey)
	case "admin":
		return c.prepareSignedCredential(keyring.DenyAdmin, "admin")
	case "node":
		return c.prepareSignedNode()
	}

	browsers, err := c.newSessions(1)
	if err != nil {
		return signedRevocation{}, err
	}
	b := browsers[0]

	d := keyring.Denial{Kind: keyring.DenySubject, Value: c.subjects[b.user], Block: kind == "block"}
	if kind == "session" {
		d = keyring.Denial{Kind: keyring.DenySession, Value: b.sessionID}
	}
	return signedRevocation{d, func(covers coverage) { c.recordRevocation(kind, b, covers) }}, nil
}

func (c *cluster) prepareSignedCredential(kind keyring.DenialKind, label string) (signedRevocation, error) {
	all := c.model.labelled(label)
	i := slices.IndexFunc(all, (*credential).valid)
	if i < 0 {
		return signedRevocation{}, errNotApplicable
	}

	record := func(covers coverage) { c.revoked(all[i:i+1], revocation{covers: covers}) }
	return signedRevocation{keyring.Denial{Kind: kind, Value: all[i].name}, record}, nil
}

func (c *cluster) prepareSignedDevice() (signedRevocation, error) {
	if !c.model.labelled("laptop")[0].valid() {
		return signedRevocation{}, errNotApplicable
	}

	record := func(covers coverage) {
		c.revoked(c.model.labelled("on:laptop"), revocation{covers: covers})
		// Only one node checks devices, and it may not have the revocation yet.
		c.revoked(c.model.labelled("laptop"), revocation{covers: nowhere, liftedBy: "unblock-device"})
	}
	return signedRevocation{keyring.Denial{Kind: keyring.DenyDevice, Value: laptop, Block: true}, record}, nil
}

func (c *cluster) prepareSignedNode() (signedRevocation, error) {
	i := slices.IndexFunc(c.machines, func(m *machine) bool { return m.key != nil && m.mustServe() })
	if i < 0 {
		return signedRevocation{}, errNotApplicable
	}
	m := c.machines[i]
	id := m.id()

	record := func(covers coverage) {
		m.evicted = true
		c.distrust(m)
		c.revoked(c.model.labelled("signed-by:"+id), revocation{covers: covers})
	}
	return signedRevocation{keyring.Denial{Kind: keyring.DenyNode, Value: id}, record}, nil
}
