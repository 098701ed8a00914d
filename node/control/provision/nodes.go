package provision

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// QuarantineNode isolates a node until it is released. The node's signing keys are revoked, so it uses a new
// key once it returns.
func (s *Service) QuarantineNode(
	ctx context.Context, req *iapmeshv1.QuarantineNodeRequest,
) (*iapmeshv1.QuarantineNodeResponse, error) {
	act := nodeAct{"quarantine node", action.QuarantineNode, req.Reason}
	node, rollout, err := s.setNode(ctx, act, req.Node, func(t *txn.Tx, n *keyring.Node) (keyring.Node, error) {
		after, err := keyring.QuarantineNode(*n, req.Reason, t.Now)
		if err == nil && after.State == n.State {
			return t.View.Keyring.Unconfirmed().Keep(after, req.Reason, t.Now)
		}
		if err == nil {
			err = errors.Join(s.mayRemove(t, n.ID), revokeSigningKeysOf(t, n.ID, "node quarantined"))
		}
		return after, err
	})
	return &iapmeshv1.QuarantineNodeResponse{Node: node, Rollout: rollout}, err
}

// ReleaseNode releases a node from quarantine.
func (s *Service) ReleaseNode(
	ctx context.Context, req *iapmeshv1.ReleaseNodeRequest,
) (*iapmeshv1.ReleaseNodeResponse, error) {
	act := nodeAct{"release node", action.ReleaseNode, req.Reason}
	node, rollout, err := s.setNode(ctx, act, req.Node, func(t *txn.Tx, n *keyring.Node) (keyring.Node, error) {
		if err := mayRelease(ctx, t, n); err != nil {
			return *n, err
		}

		after, err := t.View.Keyring.ReleaseNode(*n, t.Now)
		switch other := t.View.Keyring.NodeNamed(n.Name); {
		case err != nil:
		case t.View.Keyring.Unconfirmed() == nil && hasValidSessionKey(t.View, n.ID):
			err = fault.New(fault.Unavailable,
				"release node %s: its earlier signing keys are still being revoked: try again", n.ID)
		case other != nil:
			err = fault.New(fault.Conflict, "release node %s: its name %q now belongs to node %s in %s. That node "+
				"must leave first. If it is gone: iapmesh delete node %[3]s", n.ID, n.Name, other.ID, other.Region)
		}
		return after, err
	})
	return &iapmeshv1.ReleaseNodeResponse{Node: node, Rollout: rollout}, err
}

// mayRelease requires the owner role for a release that would give a node the CA key, or undo the effect of a
// key revocation.
func mayRelease(ctx context.Context, t *txn.Tx, n *keyring.Node) error {
	if n.HasRole(keyring.RoleControl) {
		return txn.RequireOwner(ctx, "release a control node")
	}
	key, err := t.Key(n.BoundKey)
	if fault.Is(err, fault.NotFound) || err == nil && key.State == keyring.KeyRevoked {
		return txn.RequireOwner(ctx, "release a node whose key is revoked or deleted")
	}
	return err
}

// RemoveNode removes a node at an administrator's request. It refuses to remove an aggregator that may hold
// the only copy of some audit records, unless the request accepts their loss.
func (s *Service) RemoveNode(
	ctx context.Context, req *iapmeshv1.RemoveNodeRequest,
) (resp *iapmeshv1.RemoveNodeResponse, err error) {
	before, err := s.View()
	if err != nil {
		return nil, err
	}

	err = s.withDeparture(ctx, req.AcceptLoss, func(d *departure) (err error) {
		resp, err = s.removeNode(ctx, req, d)
		return err
	})
	if err == nil {
		resp.Findings = s.ExportFindings(before, resp.Node.GetId())
	}
	return resp, err
}

func (s *Service) removeNode(
	ctx context.Context, req *iapmeshv1.RemoveNodeRequest, d *departure,
) (*iapmeshv1.RemoveNodeResponse, error) {
	act := nodeAct{"remove node", action.RemoveNode, req.Reason}
	if req.AcceptLoss {
		act.reason = strings.TrimSpace(act.reason + " (the loss of audit records is accepted)")
	}
	node, rollout, err := s.setNode(ctx, act, req.Node, func(t *txn.Tx, n *keyring.Node) (keyring.Node, error) {
		stated := cmp.Or(req.Reason, "removed by an administrator")
		after, err := keyring.MarkNodeLeft(*n, stated, t.Now)
		if err != nil || after.State == n.State {
			return after, err
		}
		if err := s.mayRemove(t, n.ID); err != nil {
			return after, err
		}
		err = d.complete(t, &after)
		return after, err
	})
	return &iapmeshv1.RemoveNodeResponse{Node: node, Rollout: rollout}, err
}

// RebindNode binds a node to another provisioning key, specified by ID or name.
func (s *Service) RebindNode(
	ctx context.Context, req *iapmeshv1.RebindNodeRequest,
) (*iapmeshv1.RebindNodeResponse, error) {
	act := nodeAct{"re-bind node", action.RebindNode, req.Reason}
	node, rollout, err := s.setNode(ctx, act, req.Node, func(t *txn.Tx, n *keyring.Node) (keyring.Node, error) {
		key, err := t.FindKey(req.Key)
		if err != nil {
			return *n, err
		}
		return keyring.RebindNode(*n, *key, t.View.Keyring.CountActive(key.ID, n.ID))
	})
	return &iapmeshv1.RebindNodeResponse{Node: node, Rollout: rollout}, err
}

// AddNodeRole grants a role to a node that has joined without it.
func (s *Service) AddNodeRole(
	ctx context.Context, req *iapmeshv1.AddNodeRoleRequest,
) (*iapmeshv1.AddNodeRoleResponse, error) {
	var role keyring.Role
	if known := state.RolesOf([]iapmeshv1.Role{req.Role}); len(known) > 0 {
		role = known[0]
	}
	if len(req.Reason) > keyring.MaxReason {
		return nil, fault.New(fault.Invalid, "reason: %d bytes, "+
			"expected at most %d", len(req.Reason), keyring.MaxReason)
	}

	act := nodeAct{"add a role to node", action.AddNodeRole, req.Reason}
	node, rollout, err := s.setNode(ctx, act, req.Node, func(_ *txn.Tx, n *keyring.Node) (keyring.Node, error) {
		return keyring.AddNodeRole(*n, role)
	})
	return &iapmeshv1.AddNodeRoleResponse{Node: node, Rollout: rollout}, err
}

// nodeAct describes an administrator's action on a node, for error messages and the audit record.
type nodeAct struct {
	what   string
	action action.Action
	reason string
}

// setNode applies rule to the node that ref names. If the node changed, setNode commits it and writes an
// audit record.
func (s *Service) setNode(
	ctx context.Context, act nodeAct, ref string, rule func(*txn.Tx, *keyring.Node) (keyring.Node, error),
) (*iapmeshv1.Node, *iapmeshv1.Rollout, error) {
	earlier := &iapmeshv1.Node{}
	if at, done := receipt.Earlier(ctx, earlier); done {
		return earlier, s.Rollout(at), nil
	}

	var after keyring.Node
	at, err := s.Act(ctx, act.what+" "+ref, func(t *txn.Tx) error {
		n, err := t.FindNode(ref)
		if err != nil {
			return err
		}
		if after, err = rule(t, n); err != nil {
			return err
		}

		newRole := len(after.Roles) > len(n.Roles)
		if !newRole && after.State == n.State && after.BoundKey == n.BoundKey && after.Reason == n.Reason {
			return nil
		}

		t.Put(state.PutNode(&after))
		detail := map[string]string{"node": after.ID, "name": after.Name, "state": string(after.State),
			"key": after.BoundKey, "reason": act.reason}
		if newRole {
			detail["role"] = string(keyring.RoleAggregator)
		}
		t.Record(act.action, txn.Caller(ctx), detail)
		receipt.Checkpoint(ctx, state.NodeProto(&after))
		return nil
	})
	if err != nil {
		return nil, nil, err
	}

	return state.NodeProto(&after), s.Rollout(at), nil
}

// FollowRotations is a leader task that rebinds the nodes of rotated keys to the successor keys, one batch
// per commit. After a restore, it waits until an administrator has confirmed which nodes may return.
func (s *Service) FollowRotations(ctx context.Context, v *state.View) error {
	if v.Keyring.Unconfirmed() != nil {
		return nil
	}

	due := map[string][]string{} // node IDs by rotated key ID
	for id, n := range v.Keyring.Nodes {
		if from := v.Keyring.Keys[n.BoundKey]; from != nil {
			if _, moves := keyring.FollowRotation(*n, from, v.Keyring.Keys[from.Successor]); moves {
				due[from.ID] = append(due[from.ID], id)
			}
		}
	}

	var errs []error
	for from, nodes := range due {
		for batch := range slices.Chunk(nodes, txn.BatchSize) {
			errs = append(errs, s.followRotation(ctx, from, batch))
		}
	}
	return errors.Join(errs...)
}

func (s *Service) followRotation(ctx context.Context, key string, nodes []string) error {
	_, err := s.Act(ctx, "bind nodes to the successor of key "+key, func(t *txn.Tx) error {
		var moved []string
		from, err := t.Key(key)
		if err != nil {
			return err
		}
		to, err := t.Key(from.Successor)
		if err != nil {
			return err
		}

		for _, id := range nodes {
			n, err := t.Node(id)
			if err != nil {
				return err
			}
			if after, moves := keyring.FollowRotation(*n, from, to); moves {
				t.Put(state.PutNode(&after))
				moved = append(moved, id)
			}
		}

		if len(moved) > 0 {
			t.Record(action.FollowRotation, "leader",
				map[string]string{"from": key, "to": to.ID, "nodes": strings.Join(moved, " ")})
		}
		return nil
	})
	return err
}

// ListNodes lists all nodes with the status that each last reported to the leader.
func (s *Service) ListNodes(
	ctx context.Context, req *iapmeshv1.ListNodesRequest,
) (*iapmeshv1.ListNodesResponse, error) {
	status, err := s.StatusFor(ctx, &iapmeshv1.GetStatusRequest{OmitGone: req.GetOmitGone()})
	return &iapmeshv1.ListNodesResponse{Nodes: status.GetNodes()}, err
}

// GetNode looks up a node by ID or name, and returns it with the key it joined with and the key it is bound
// to.
func (s *Service) GetNode(
	ctx context.Context, req *iapmeshv1.GetNodeRequest,
) (*iapmeshv1.GetNodeResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	n, err := v.Keyring.FindNode(req.Node)
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.GetNodeResponse{}
	if out.Node, err = s.NodeStatus(ctx, n); err != nil {
		return nil, err
	}

	for _, key := range []struct {
		id   string
		into **iapmeshv1.ProvisioningKey
	}{{out.Node.Node.ProvisioningKey, &out.Parent}, {out.Node.Node.BoundKey, &out.Bound}} {
		if k := v.Keyring.Keys[key.id]; k != nil {
			*key.into = state.KeyProto(v.Keyring.WithFormerUses(k)[0])
		}
	}
	return out, nil
}
