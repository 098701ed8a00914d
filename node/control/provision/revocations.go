package provision

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/sshca"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// knownAssertionKeys returns the still-valid assertion keys that a node could read before it was quarantined
// or left. A proxy could read the keys for its region and routes, and a control node could read all of them.
// These keys were rotated at the time, but not revoked. Revoking the node would not affect them either,
// because it is no longer in their recipient groups.
func knownAssertionKeys(v *state.View, was *keyring.Node) []*keyring.SigningKey {
	if was.State != keyring.NodeQuarantined && was.State != keyring.NodeLeft {
		return nil
	}

	own := keyring.AssertionGroup(was.Region, was.RouteSelector)
	var known, announced []*keyring.SigningKey
	signs := map[string]bool{} // recipient groups whose active key the node could read
	for _, k := range v.Keyring.VerifyingKeys(keyring.SigningAssertion) {
		slot := keyring.AssertionGroup(k.Region, k.RouteSelector)
		switch {
		case !was.HasRole(keyring.RoleControl) && (!was.HasRole(keyring.RoleProxy) || slot != own):
		case revision.MayFollow(was.StateRevision, k.CreatedRevision), !k.AnnouncedAt.After(was.StateSince):
			known, signs[slot] = append(known, k), signs[slot] || k.State == keyring.SigningActive
		case k.State == keyring.SigningAnnounced:
			announced = append(announced, k)
		}
	}

	// Also revoke the announced successor of each active key that the node could read. Otherwise proxies could
	// not sign until that successor became active. If no key is left, the leader creates one that signs
	// immediately.
	for _, k := range announced {
		if signs[keyring.AssertionGroup(k.Region, k.RouteSelector)] {
			known = append(known, k)
		}
	}
	return known
}

// isFull reports whether a commit lacks room to read and write one more revoked node with its session keys.
func isFull(t *txn.Tx) bool { return !t.HasRoom(10, 0) }

// revokeKnownKeys revokes the assertion keys and SSH CAs that a revoked node could read. It returns false if
// the commit runs out of room, in which case the node's revocation must wait for the next commit.
func revokeKnownKeys(t *txn.Tx, was *keyring.Node) (all bool, err error) {
	if isFull(t) {
		return false, nil
	}

	known := knownAssertionKeys(t.View, was)
	// A trusted node's SSH CAs are instead revoked when its recipient group's key is rotated.
	if !was.Trusted() {
		known = append(known, sshca.KnownTo(t.View.Keyring, was)...)
	}

	for _, k := range known {
		fresh, err := t.SigningKey(k.KID)
		if err != nil {
			return false, err
		}
		revoked, err := keyring.RevokeSigningKey(*fresh, "a node that could open it was revoked", t.Now)
		if err != nil {
			return false, err
		}
		t.Put(state.PutSigningKey(&revoked))
		if isFull(t) {
			return false, nil
		}
	}

	return true, nil
}

// Revoke revokes a session, the sessions of a user or a device, a node or a signing key.
func (s *Service) Revoke(
	ctx context.Context, by string, req *iapmeshv1.RevokeRequest,
) (resolved string, at revision.Revision, err error) {
	if req, _, err = s.withAddresses(ctx, req); err != nil {
		return "", at, err
	}
	return s.revoke(ctx, by, req, nil)
}

// revoke implements Revoke. signed is the signed denial being committed, or nil for a direct request from an
// administrator.
func (s *Service) revoke(
	ctx context.Context, by string, req *iapmeshv1.RevokeRequest, signed *keyring.SignedDenial,
) (resolved string, at revision.Revision, err error) {
	if req.Block && req.Target != iapmeshv1.RevokeTarget_REVOKE_TARGET_USER && !namesDevice(req) {
		return "", at, fault.New(fault.Invalid, "block: only a user or a device can be blocked")
	}

	detail := map[string]string{"value": req.Value, "reason": req.Reason, "block": txn.YesNo(req.Block)}
	if signed != nil {
		// Record when the denial took effect on the nodes that could not reach a leader.
		detail["signed_at"] = phrase.Time(signed.At)
	}

	recordAs := func(a action.Action) auditInfo { return auditInfo{action: a, by: by, detail: detail} }
	resolved = req.Value
	switch req.Target {
	case iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION:
		s.addSessionUser(ctx, req.Value, detail)
		at, err = s.writeRevocation(ctx, keyring.RevocationRequest{Kind: keyring.RevokeSession, Value: req.Value,
			Reason: req.Reason, By: by}, signed, recordAs(action.RevokeSession))
	case iapmeshv1.RevokeTarget_REVOKE_TARGET_USER:
		s.addEmail(ctx, req.Value, detail)
		life := keyring.RevocationLife(keyring.RevokeSubject, req.Value, by)
		if life == keyring.ReauthenticationPeriod {
			detail["reauthenticate"] = "yes"
		}
		addresses := state.BlockedAddressesOf(req.Value, req.Addresses)
		if addresses != "" {
			detail["addresses"] = addressesDetail(addresses)
		}
		if req.EndApproved {
			detail["end_approved"] = "yes"
		}
		at, err = s.writeRevocation(ctx, keyring.RevocationRequest{Kind: keyring.RevokeSubject, Value: req.Value,
			Block: req.Block, Addresses: addresses, Reason: req.Reason, By: by, For: life}, signed,
			auditInfo{action: action.RevokeUser, by: by, detail: detail, endApproved: req.EndApproved})
	case iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE:
		resolved, err = keyring.DeviceValue(req.Value)
		if err != nil {
			return "", at, err
		}
		detail["value"] = resolved
		at, err = s.writeRevocation(ctx, keyring.RevocationRequest{Kind: keyring.RevokeDevice, Value: resolved,
			Block: req.Block, Reason: req.Reason, By: by}, signed, recordAs(action.RevokeDevice))
	case iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE:
		return s.revokeNode(ctx, req.Value, req.Reason, recordAs(action.RevokeNode))
	case iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY:
		at, err = s.revokeSigningKey(ctx, req.Value, req.Reason, recordAs(action.RevokeSigningKey))
	default:
		return "", at, fault.New(fault.Invalid, "target: expected session, user, device, node or signing-key")
	}

	return resolved, at, err
}

// auditInfo holds the contents of a revocation's audit record.
type auditInfo struct {
	action action.Action
	by     string
	detail map[string]string

	endApproved bool // also end the memberships that the revoked user approved
}

// latest returns the timestamp for records that must not expire early. This is the transaction's time, unless
// the clock has been set back, in which case it is the latest possible current time. Otherwise a revocation
// could expire as soon as the clock is corrected.
func (s *Service) latest(t *txn.Tx) time.Time {
	if now := s.Clock.Read(); now.Jump() < 0 {
		return now.Latest.Truncate(time.Millisecond)
	}
	return t.Now
}

// writeRevocation commits a revocation, unless it comes from a signed denial that has since been lifted. An
// old denial must not block a user again.
func (s *Service) writeRevocation(
	ctx context.Context, req keyring.RevocationRequest, signed *keyring.SignedDenial, record auditInfo,
) (revision.Revision, error) {
	return s.ActConcurrently(ctx, "revoke "+string(req.Kind)+" "+req.Value, func(t *txn.Tx) error {
		req.Now = s.latest(t)

		// Check that the service exists, except for a block, which may precede the service's creation, and a
		// signed denial, which is already in force in its region.
		service, ok := strings.CutPrefix(req.Value, identity.ServiceProvider+"/")
		if ok && req.Kind == keyring.RevokeSubject && !req.Block && signed == nil {
			if err := checkServiceExists(t, service); err != nil {
				return err
			}
		}

		if signed != nil {
			lifted, err := t.Lifted(req.Kind, req.Value)
			if err != nil {
				return err
			}
			if !lifted.IsZero() && !signed.At.After(lifted.Add(keyring.Skew)) {
				return fault.New(fault.Conflict, "denial signed at %s: %w", phrase.Time(signed.At),
					keyring.ErrLifted)
			}
			// The signer's clock is ahead. Use its time, or the denial would look newer than this revocation.
			if req.Now.Before(signed.At) {
				req.Now = signed.At
			}
		}

		r, err := keyring.NewRevocation(req)
		if err != nil {
			return err
		}
		old, err := t.Revocation(r.Kind, r.Value)
		if err != nil {
			return err
		}
		if old != nil {
			r = keyring.MergeRevocation(*old, r)
		}

		// Rewrite an existing revocation at the new revision, so that sessions created in the meantime are
		// refused too.
		t.Put(state.PutRevocation(&r))
		t.Record(record.action, record.by, record.detail)
		result := &iapmeshv1.RevokeResponse{Resolved: req.Value}
		receipt.Checkpoint(ctx, result, &iapmeshv1.RevokeResponse{Resolved: req.Value})
		if record.endApproved {
			result.EndedMemberships = approvedBy(t.View, &r, t.Now)
			return scheduleEndOfApprovals(t, &r, record.by)
		}
		return nil
	})
}

// Lift unblocks a user, service or device. Sessions and tokens issued before the lift remain revoked (see
// keyring.LiftRevocation). The revocation of a single session cannot be lifted.
func (s *Service) Lift(
	ctx context.Context, by string, kind keyring.RevocationKind, value string,
) (revision.Revision, error) {
	if kind == keyring.RevokeDevice {
		return s.liftDevice(ctx, by, value)
	}
	return s.lift(ctx, by, kind, value, true)
}

// lift lifts the revocation with exactly the given value. last indicates that this is the request's final
// commit.
func (s *Service) lift(
	ctx context.Context, by string, kind keyring.RevocationKind, value string, last bool,
) (revision.Revision, error) {
	detail := map[string]string{"kind": string(kind), "value": value}
	if kind == keyring.RevokeSubject {
		s.addEmail(ctx, value, detail)
	}

	return s.Act(ctx, "lift the revocation of "+string(kind)+" "+value, func(t *txn.Tx) error {
		old, err := t.Revocation(kind, value)
		if err != nil {
			return err
		}
		if old == nil {
			return fault.New(fault.NotFound, "no revocation of %s %.80q", kind, value)
		}
		next, err := keyring.LiftRevocation(*old, by, s.latest(t))
		if err != nil {
			return err
		}
		t.Put(state.PutRevocation(&next))
		t.Put(state.PutLifted(&keyring.Revocation{Kind: kind, Value: value}, by, t.Now))
		detail["unblocked"] = txn.YesNo(old.Block)
		if old.Addresses != "" {
			detail["addresses"] = addressesDetail(old.Addresses)
		}
		t.Record(action.LiftRevocation, by, detail)
		if last {
			receipt.Complete(ctx)
		}
		return nil
	})
}

// revokeNode revokes a node. It does nothing if the node is already revoked.
func (s *Service) revokeNode(
	ctx context.Context, ref, reason string, record auditInfo,
) (id string, at revision.Revision, err error) {
	series := s.Series()
	defer series.End(ctx)

	for all := false; !all; {
		at, err = series.Act(ctx, "revoke node "+ref, func(t *txn.Tx) error {
			n, err := t.FindNode(ref)
			if err != nil {
				return err
			}
			id, all = n.ID, true
			if n.State == keyring.NodeRevoked {
				return nil
			}

			if err := s.mayRemove(t, n.ID); err != nil {
				return err
			}
			revoked, err := keyring.RevokeNode(*n, reason, t.Now)
			if err != nil {
				return err
			}
			record.detail["value"] = id
			if all, err = revokeKnownKeys(t, n); err != nil || !all {
				t.Record(action.RevokeKnownKeys, record.by, record.detail)
				return err
			}

			t.Put(state.PutNode(&revoked))
			t.Record(record.action, record.by, record.detail)
			receipt.Checkpoint(ctx, &iapmeshv1.RevokeResponse{Resolved: id,
				SshRoutes: affectedSSHRoutes(t.View, iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, id)})
			return revokeSigningKeysOf(t, id, "node revoked")
		})
		if err != nil {
			return id, at, err
		}
	}
	return id, at, nil
}

// revokeSigningKeysOf revokes a node's own session keys. The node's new state already invalidates them, so
// any that do not fit in this commit can be left to sweepSigningKeys.
func revokeSigningKeysOf(t *txn.Tx, nodeID, reason string) error {
	_, _, err := revokeSigningKeys(t, t.View.Keyring.SigningKeysOf(nodeID), reason)
	return err
}

// hasValidSessionKey reports whether any of a node's session keys is still valid for verification.
func hasValidSessionKey(v *state.View, nodeID string) bool {
	return slices.ContainsFunc(v.Keyring.SigningKeysOf(nodeID), (*keyring.SigningKey).Verifies)
}

// revokeSigningKey revokes a signing key. It does nothing if the key is already revoked.
func (s *Service) revokeSigningKey(
	ctx context.Context, kid, reason string, record auditInfo,
) (revision.Revision, error) {
	return s.Act(ctx, "revoke signing key "+kid, func(t *txn.Tx) error {
		k, err := t.SigningKey(kid)
		if err != nil {
			return err
		}
		if k.State == keyring.SigningRevoked {
			return nil
		}

		revoked, err := keyring.RevokeSigningKey(*k, reason, t.Now)
		if err != nil {
			return err
		}
		t.Put(state.PutSigningKey(&revoked))
		if k.Kind == keyring.SigningSession && !t.View.Keyring.IsPrivate(k.Node) {
			// An attacker who stole the key may have forged a sign-in and had another proxy sign a token for it.
			t.Put(state.PutIncompleteCutoffs(t.View.Revision))
		}

		t.Record(record.action, record.by, record.detail)
		receipt.Checkpoint(ctx, &iapmeshv1.RevokeResponse{Resolved: kid,
			SshRoutes: affectedSSHRoutes(t.View, iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY, kid)})
		// No replacement is created here. The key's holder (the leader, for an assertion key) notices that it has
		// no key, and announces a new one.
		return nil
	})
}

// CommitDenial commits a denial that an administrator signed while no leader was reachable. The same rules
// apply as for a direct request: the mesh must keep its quorum and at least one administrator. A denial that
// is already in force, or has since been lifted, changes nothing.
func (s *Service) CommitDenial(ctx context.Context, raw []byte) error {
	if _, err := s.RequireLeader(); err != nil {
		return err
	}

	d, err := state.ParseDenial(raw)
	if err != nil {
		return err
	}

	v := s.Source.Followed() // committed state only; the local view may already reflect this denial
	if v == nil {
		return fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	err = v.Keyring.CheckDenial(d, s.WriteTime())
	if errors.Is(err, keyring.ErrSettled) || errors.Is(err, keyring.ErrLifted) {
		return nil
	}
	if err != nil {
		return err
	}

	err = s.Deny(ctx, "admin/"+v.Keyring.Admins[d.By].Name, &d.Denial, d)
	if errors.Is(err, keyring.ErrLifted) { // lifted after the check above
		return nil
	}
	return err
}

// Deny commits a denial through the same call that an administrator would make, so the same rules apply.
// signed is the signed form of d, or nil if d is a denial that the mesh lost.
func (s *Service) Deny(
	ctx context.Context, by string, d *keyring.Denial, signed *keyring.SignedDenial,
) (err error) {
	ctx = txn.WithCaller(ctx, by)
	switch {
	// Revoke the key without a cascade, because its nodes have their own denials.
	case d.Kind == keyring.DenyKey && d.State == "":
		_, _, _, err = s.RevokeKey(ctx, by,
			&iapmeshv1.RevokeKeyRequest{Key: d.Value, Cascade: iapmeshv1.Cascade_CASCADE_KEEP, Reason: d.Reason})
	case d.Kind == keyring.DenyKey:
		_, _, err = s.SuspendKey(ctx, by, d.Value, d.Reason)
	case d.Kind == keyring.DenyAdmin:
		_, err = s.revokeAdmin(ctx, &iapmeshv1.RevokeAdminRequest{Admin: d.Value, Reason: d.Reason}, signed == nil)
	case d.Kind == keyring.DenyNode && d.State == string(keyring.NodeLeft):
		_, err = s.removeNode(ctx, &iapmeshv1.RemoveNodeRequest{Node: d.Value, Reason: d.Reason},
			&departure{Service: s, acceptLoss: true}) // losing audit records was accepted at the original removal
	case d.Kind == keyring.DenyNode && d.State == string(keyring.NodeQuarantined):
		_, err = s.QuarantineNode(ctx, &iapmeshv1.QuarantineNodeRequest{Node: d.Value, Reason: d.Reason})
	default:
		target := map[keyring.DenialKind]iapmeshv1.RevokeTarget{
			keyring.DenySession:    iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION,
			keyring.DenySubject:    iapmeshv1.RevokeTarget_REVOKE_TARGET_USER,
			keyring.DenyDevice:     iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE,
			keyring.DenyNode:       iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE,
			keyring.DenySigningKey: iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY,
		}[d.Kind]
		var req *iapmeshv1.RevokeRequest
		if req, err = s.revokeRequestFor(ctx, target, d, signed); err == nil {
			_, _, err = s.revoke(ctx, by, req, signed)
		}
	}
	return err
}
