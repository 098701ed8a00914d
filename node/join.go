package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/catchup"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// join enrolls the node's identity or its successor. The keys and the join ID are on disk before the request
// is sent, and the result is on disk when join returns. lost is the node's last view if the mesh has lost the
// node's record, and nil otherwise.
func (n *Node) join(ctx context.Context, id *identity.Identity, lost *keyring.Snapshot) error {
	if timeout := n.config.joinTimeout(); timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}

	secret, err := n.config.joinSecret()
	if err != nil {
		return diag.InField("join.key", err)
	}
	member, err := id.Member()
	if err != nil {
		return err
	}

	n.logger.Info("joining the mesh", "key", secret.ID(), "addresses", n.config.joinAddresses())
	req := enroll.Request{
		Addresses: n.config.joinAddresses(), Secret: secret, JoinID: [16]byte(id.JoinID),
		NodeKey: id.NodeKey(), SessionKey: id.SessionKey(),
		SealingKey: member.Key.PublicKey(), Name: n.config.Name, Region: n.config.Region,
		Roles:     state.RolesProto(n.config.KeyringRoles()),
		Advertise: state.AddressesProto(n.addresses), Logger: n.logger,
		Pinned: func(pin [32]byte) peer.Pinned {
			return peer.Pinned{Pin: pin, NetDial: n.env.NetDial, Via: n.via,
				Clock: n.env.Now}
		},
	}

	if !n.config.Join.Token.isZero() {
		req.Token, req.RetryEvery = n.config.Join.Token.read, tokenRetry
	}
	if id != n.id {
		req.FormerKey, req.FormerEnd = n.id.NodeKey(), membership.ClosedEnd(n.id)
	}
	if lost != nil {
		if err := n.prepareLostRejoin(&req, lost); err != nil {
			return err
		}
	}

	e, err := enroll.Join(ctx, req)
	if err != nil {
		return err
	}

	contact := identity.Contact{Certificate: e.Certificate.Leaf.Raw, Bundle: e.Certificate.Certificate[1:]}
	for _, c := range e.ControlNodes {
		contact.ControlNodes = append(contact.ControlNodes,
			leaderclient.ControlNode{NodeID: c.NodeId, Region: c.Region, Address: c.Address})
	}
	if err := id.RaiseFormat(e.FeaturesInUse); err != nil {
		return err
	}
	if err := id.Enroll(e.NodeID, e.MeshID, e.TrustDomain, e.Revision, contact); err != nil {
		return err
	}
	n.logger.Info("joined the mesh", "id", e.NodeID, "mesh", e.MeshID, "revision", e.Revision.String())
	return nil
}

// DryRunRequest returns a request for [enroll.Request.Check]. It uses the same network path and the same
// token as a node with this configuration.
func (c *Config) DryRunRequest(key keyring.ProvisioningSecret) (*enroll.Request, error) {
	via, err := c.viaEntrance(Env{})
	if err != nil {
		return nil, err
	}
	r := &enroll.Request{Addresses: c.joinAddresses(), Secret: key,
		Pinned: func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, Via: via} }}
	if !c.Join.Token.isZero() {
		r.Token = c.Join.Token.read
	}
	return r, nil
}

// errRejoined stops a node that must restart with its new identity. See StartsAnew.
var errRejoined = errors.New("it has joined again and must be restarted")

// rejoin joins a proxy to the mesh as a new node if it left under its provisioning key's leave_after rule, or
// if the mesh has lost its record. If the mesh rejects the join, the data directory keeps the old identity.
// last is the node's last view, or nil. See docs/decisions/0021.
func (n *Node) rejoin(ctx context.Context, removed *membership.RemovedError, last *keyring.Snapshot) error {
	var lost *keyring.Snapshot
	if removed.State == keyring.NodeLeft && removed.Reason == report.ReasonUnknownNode {
		lost = last
	} else if !removed.ByRule() {
		return removed
	}

	if key := n.config.Join.Key; key == (Credential{}) || readsOnce(key) {
		return removed
	}
	err := withDeadline(ctx, 0, n.logger, func(*shutdown) error { return n.joinSuccessor(ctx, lost) })
	switch {
	case err == nil:
		return fmt.Errorf("node %s had left: %w", n.id.NodeID, errRejoined)
	case ctx.Err() != nil && !errors.Is(err, errAbandoned):
		return nil
	case fault.Is(err, fault.Unavailable) || errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("node %s has left and could not join again yet: %w", n.id.NodeID, err)
	}
	return errors.Join(removed, err)
}

func (n *Node) joinSuccessor(ctx context.Context, lost *keyring.Snapshot) error {
	next, err := n.id.Successor()
	if err != nil {
		return err
	}
	err = n.join(ctx, next, lost)
	if err == nil && next.MeshID != n.id.MeshID {
		err = fault.New(fault.Invalid, "join.key is for mesh %s, but the data directory "+
			"is for mesh %s", next.MeshID,
			n.id.MeshID)
	}
	// Drop the successor only after a definite failure. If the response may have been lost, the next attempt
	// must use the same keys.
	if err != nil && ctx.Err() == nil && !fault.Is(err, fault.Unavailable) &&
		!errors.Is(err, context.DeadlineExceeded) {
		return errors.Join(err, n.id.DropSuccessor())
	}
	return err
}

// prepareLostRejoin adds the node's lost record to its join request. It rejects a key that is revoked or
// suspended in the node's last view, because the mesh may have lost that change too.
func (n *Node) prepareLostRejoin(req *enroll.Request, last *keyring.Snapshot) error {
	key := last.Keys[req.Secret.ID()]
	if key != nil && (key.State == keyring.KeyRevoked || key.State == keyring.KeySuspended) {
		return diag.InField("join.key",
			fault.New(fault.Denied, "key %s was %s: give this node another key", key.ID, key.State))
	}

	if own := last.Nodes[n.id.NodeID]; own != nil {
		req.FormerRecord = &iapmeshv1.Node{PublicKey: own.PublicKey, ProvisioningKey: own.ProvisioningKey,
			EnrolledAt: state.Stamp(own.EnrolledAt)}
	}
	return nil
}

// replaceIdentity completes a pending rejoin, if any. Signed denials and the saved clock are kept, because
// they belong to the mesh and the machine rather than to the identity.
func replaceIdentity(dataDir string) error {
	return identity.Replace(dataDir, append(membership.Files(), replicaDir, catchup.Dir, sessionsDir)...)
}

// Leave removes the stopped node described by c from its mesh. Unless acceptLoss is true, it fails while the
// node has the only copy of audit records. See membership.Leave.
func Leave(ctx context.Context, c Config, env Env, acceptLoss bool) (*membership.Left, error) {
	fallback.Logger(&env.Logger)
	via, err := c.viaEntrance(env)
	if err != nil {
		return nil, err
	}

	var left *membership.Left
	err = withDeadline(ctx, 0, env.Logger, func(*shutdown) (err error) {
		dial := peer.DialConfig{NetDial: env.NetDial, Via: via, Clock: env.Now, Logger: env.Logger}
		if err := drainOutbox(ctx, c, dial); err != nil {
			return err
		}

		stored, _ := os.ReadDir(filepath.Join(c.DataDir, CollectDir)) // only aggregators have the directory
		left, err = membership.Leave(ctx, c.SealedDirectory(),
			membership.LeaveOptions{Dial: dial, HasStore: len(stored) > 0, AcceptLoss: acceptLoss})
		return err
	})
	if err != nil {
		return nil, err
	}
	return left, nil
}
