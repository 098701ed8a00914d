package provision

import (
	"context"
	"errors"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// schedule sets a key's rotation schedule. s.Rotator is a node ID or name. A schedule with no period and no
// rotator removes the key's schedule.
func schedule(t *txn.Tx, k keyring.Key, by string, s keyring.Schedule) (keyring.Key, error) {
	s.By = by
	var node *keyring.Node
	if s.Rotator != "" {
		var err error
		if node, err = t.FindNode(s.Rotator); err != nil {
			return k, err
		}
		s.Rotator = node.ID
	}
	return keyring.ScheduleKey(k, s, node)
}

func scheduleOf(interval, grace *durationpb.Duration, rotator string) keyring.Schedule {
	return keyring.Schedule{Every: interval.AsDuration(), Grace: grace.AsDuration(), Rotator: rotator}
}

// ScheduleKey sets how often a key is rotated and by which node, or removes its schedule.
func (s *Service) ScheduleKey(
	ctx context.Context, req *iapmeshv1.ScheduleKeyRequest,
) (*iapmeshv1.ScheduleKeyResponse, error) {
	var scheduled keyring.Key
	at, err := s.Act(ctx, "schedule key", func(t *txn.Tx) error {
		k, err := t.FindKey(req.Key)
		if err != nil {
			return err
		}
		if scheduled, err = schedule(t, *k, txn.Caller(ctx),
			scheduleOf(req.RotateEvery, req.RotateGrace, req.Rotator)); err != nil {
			return err
		}

		t.Put(state.PutKey(&scheduled))
		t.Record(action.ScheduleKey, txn.Caller(ctx), map[string]string{
			"key": scheduled.ID, "name": scheduled.Name, "every": scheduled.RotateEvery.String(),
			"grace": scheduled.RotateGrace.String(), "rotator": scheduled.Rotator,
		})
		receipt.Complete(ctx, &iapmeshv1.ScheduleKeyResponse{Key: state.KeyProto(&scheduled)})
		return nil
	})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.ScheduleKeyResponse{Key: state.KeyProto(&scheduled), Rollout: s.Rollout(at)}, nil
}

// RequestKeyRotation asks a key's rotator to create a successor immediately.
func (s *Service) RequestKeyRotation(
	ctx context.Context, req *iapmeshv1.RequestKeyRotationRequest,
) (*iapmeshv1.RequestKeyRotationResponse, error) {
	var asked keyring.Key
	at, err := s.Act(ctx, "rotate key", func(t *txn.Tx) error {
		k, err := t.FindKey(req.Key)
		if err != nil {
			return err
		}
		if asked, err = keyring.RequestKeyRotation(*k); err != nil {
			return err
		}

		if !k.RotateRequested {
			t.Put(state.PutKey(&asked))
		}
		t.Record(action.RequestKeyRotation, txn.Caller(ctx),
			map[string]string{"key": asked.ID, "rotator": asked.Rotator})
		// Commit the receipt even if a rotation was already requested, so that a retry cannot request a second
		// rotation.
		t.Certain = receipt.From(ctx) != nil
		receipt.Complete(ctx, &iapmeshv1.RequestKeyRotationResponse{Key: state.KeyProto(&asked)})
		return nil
	})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.RequestKeyRotationResponse{Key: state.KeyProto(&asked), Rollout: s.Rollout(at)}, nil
}

// ProposeSuccessor registers the successor key that a key's rotator has generated. nodeID is the caller's ID,
// taken from its certificate.
func (s *Service) ProposeSuccessor(
	ctx context.Context, nodeID string, req *iapmeshv1.ProposeSuccessorRequest,
) (revision.Revision, error) {
	var proposed keyring.Key
	at, err := s.Act(ctx, "propose a successor of key "+req.KeyId, func(t *txn.Tx) error {
		if err := checkMayRotate(t); err != nil {
			return err
		}

		k, err := t.Key(req.KeyId)
		if err != nil {
			return err
		}
		node, err := t.Node(nodeID)
		if err != nil {
			return err
		}

		var open *keyring.Key
		if known := t.View.Keyring.OpenProposal(k.ID); known != nil {
			if open, err = t.Key(known.ID); err != nil {
				return err
			}
		}
		approval, err := needsApproval(t, k.Grants)
		if err != nil {
			return err
		}

		var replaced *keyring.Key
		proposed, replaced, err = keyring.ProposeSuccessor(*k, keyring.ProposalRequest{
			SuccessorPublicKey: req.SuccessorPublicKey, By: *node, Open: open,
			Replaced: t.View.Keyring.ReplacedProposals(k.ID), NeedsApproval: approval || k.NeedsApproval, Now: t.Now,
		})
		if err != nil {
			return err
		}
		if open != nil && replaced == nil { // this successor was already proposed
			return nil
		}

		if err := checkKeyUnused(t, "key "+proposed.ID, proposed.PublicKey); err != nil {
			return err
		}

		t.Put(state.PutKey(&proposed))
		detail := map[string]string{"key": k.ID, "successor": proposed.ID}
		if replaced != nil {
			t.Put(state.PutKey(replaced))
			detail["replaced"] = replaced.ID
		}
		t.Record(action.ProposeKey, "node/"+nodeID, detail)
		return nil
	})
	return at, errors.Join(err, checkApproved(&proposed))
}

// checkApproved returns Denied while a proposed key awaits approval, so that its rotator does not store a
// secret that may never be approved.
func checkApproved(proposed *keyring.Key) error {
	if !proposed.AwaitsApproval() {
		return nil
	}
	return fault.New(fault.Denied, "the successor awaits an administrator's approval: iapmesh "+
		"approve key %s", proposed.ID)
}

// CompleteRotation activates a proposed successor and retires its predecessor, once the rotator has stored
// the secret.
func (s *Service) CompleteRotation(
	ctx context.Context, nodeID string, req *iapmeshv1.CompleteRotationRequest,
) (revision.Revision, error) {
	return s.Act(ctx, "complete the rotation of key "+req.KeyId, func(t *txn.Tx) error {
		if err := checkMayRotate(t); err != nil {
			return err
		}

		k, err := t.Key(req.KeyId)
		if err != nil {
			return err
		}
		successor, err := t.Key(req.SuccessorId)
		if err != nil {
			return err
		}
		node, err := t.Node(nodeID)
		if err != nil {
			return err
		}

		before, after, err := keyring.CompleteRotation(*k, *successor,
			keyring.CompletionRequest{By: *node, Now: t.Now})
		if err != nil || successor.State == after.State {
			return err
		}

		t.Put(state.PutKey(&before))
		t.Put(state.PutKey(&after))
		t.Record(action.CompleteRotation, "node/"+nodeID,
			map[string]string{"key": before.ID, "successor": after.ID})
		return nil
	})
}

// checkMayRotate rejects calls from rotators while a restore is unconfirmed, because a successor created then
// would be missing from the list that an administrator reviews.
func checkMayRotate(t *txn.Tx) error {
	if err := t.View.Keyring.Closed(); err != nil {
		return fault.New(fault.Conflict, "%w", err)
	}
	return nil
}

// CloseProposals revokes proposed successor keys whose rotation can no longer be completed.
func (s *Service) CloseProposals(ctx context.Context, v *state.View) error {
	var errs []error
	now := s.Clock.Confirmed()
	for _, k := range v.Keyring.Keys {
		if _, changed := keyring.SweepProposal(*k, v.Keyring.Keys[k.Predecessor], now); changed {
			errs = append(errs, s.closeProposal(ctx, k.ID))
		}
	}
	return errors.Join(errs...)
}

func (s *Service) closeProposal(ctx context.Context, id string) error {
	_, err := s.Act(ctx, "close proposal "+id, func(t *txn.Tx) error {
		k, err := t.Key(id)
		if err != nil {
			return err
		}
		predecessor, err := t.Key(k.Predecessor)
		if err != nil && !fault.Is(err, fault.NotFound) {
			return err
		}
		if closed, changed := keyring.SweepProposal(*k, predecessor, t.Now); changed {
			t.Put(state.PutKey(&closed))
			t.Record(action.CloseProposal, "leader",
				map[string]string{"key": closed.ID, "predecessor": closed.Predecessor, "reason": closed.Reason})
		}
		return nil
	})
	return err
}
