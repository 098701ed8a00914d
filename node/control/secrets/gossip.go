package secrets

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// newRing creates the first gossip key.
func (s *Service) newRing(t *txn.Tx, group seal.GroupKey) error {
	if err := s.makeSecret(t, group, keyring.SecretGossipRing, 32); err != nil {
		return err
	}
	return putRing(t, keyring.NewRing(t.Now))
}

// startRingRotation starts a rotation of the gossip key. from and to are the old and new keys of the gossip
// recipient group, which differ if a member is being removed.
func (s *Service) startRingRotation(t *txn.Tx, from, to seal.GroupKey) error {
	fresh := make([]byte, 32)
	if _, err := io.ReadFull(s.Random, fresh); err != nil {
		return fmt.Errorf("generate a gossip key: %w", err)
	}
	return changeRing(t, from, to, func(r keyring.GossipRing,
		keys [][]byte) (keyring.GossipRing, [][]byte, error) {
		return keyring.BeginRing(r, keys, fresh, t.Now)
	})
}

func changeRing(t *txn.Tx,
	from, to seal.GroupKey, change func(keyring.GossipRing, [][]byte) (keyring.GossipRing, [][]byte, error),
) error {
	ring, err := t.GossipRing()
	if err != nil {
		return err
	}
	secret, err := t.Secret(keyring.GroupGossip, keyring.SecretGossipRing)
	if err != nil {
		return err
	}

	plain, err := seal.OpenSecret(from, *secret)
	if err != nil {
		return err
	}
	keys, err := keyring.ParseRing(plain)
	if err != nil {
		return err
	}

	ring, keys, err = change(ring, keys)
	if err != nil {
		return err
	}
	if err := Put(t, to, keyring.SecretGossipRing, slices.Concat(keys...)); err != nil {
		return err
	}
	return putRing(t, ring)
}

// gossipGroupKey returns the group key that encrypts the gossip ring. It returns errRingExposed while a
// distrusted node has that key. The group rotation that removes the node also rotates the gossip key, as does
// the group rotation after an orderly departure.
func (s *Service) gossipGroupKey(t *txn.Tx) (seal.GroupKey, error) {
	a, err := t.Group(keyring.GroupGossip)
	if err != nil {
		return seal.GroupKey{}, err
	}
	if exposureOf(t.View.Keyring, a).urgent() {
		return seal.GroupKey{}, errRingExposed
	}
	return s.Member.RecipientGroup(a)
}

var errRingExposed = fault.New(fault.Conflict, "the gossip key is being replaced, because a node was removed")

func putRing(t *txn.Tx, r keyring.GossipRing) error {
	if _, err := t.Get(state.PathGossipRing); err != nil { // read the record to guard it
		return err
	}
	t.Put(state.PutGossipRing(r))
	return nil
}

// RotateGossipKey starts a rotation of the gossip key. The leader performs the remaining steps as nodes
// acknowledge each step. If force is true, the rotation waits for no node. This also applies to a rotation
// that is already in progress.
func (s *Service) RotateGossipKey(ctx context.Context, by string, force bool) (revision.Revision, error) {
	if at, done := receipt.Earlier(ctx, nil); done {
		v := s.Source.Load()
		if force && v.Keyring.GossipRing.Phase != keyring.RingStable && !s.Facts(v, rollout.GossipKey).Force {
			// Force the rotation again, because a new leader does not know that it was forced.
			s.Force(ctx, by, rollout.GossipKey)
		}
		return at, nil
	}

	if force {
		if _, err := s.RequireLeader(); err != nil {
			return revision.Revision{}, err
		}
		s.Force(ctx, by, rollout.GossipKey)
		if r := s.Source.Load().Keyring.GossipRing; r.Phase == keyring.RingInstall || r.Phase == keyring.RingUse {
			return r.Revision, receipt.Save(ctx, &iapmeshv1.GossipRing{})
		}
	}

	return s.Act(ctx, "rotate the gossip key", func(t *txn.Tx) error {
		ring, err := t.GossipRing()
		if err != nil {
			return err
		}
		if ring.Phase != keyring.RingStable {
			return fault.New(fault.Conflict, "a gossip key rotation has been in progress since %s: phase %s",
				phrase.Time(ring.BegunAt), ring.Phase)
		}

		key, err := s.gossipGroupKey(t)
		if err != nil {
			return err
		}
		t.Record(action.InstallGossipKey, by, nil)
		receipt.Checkpoint(ctx)
		return s.startRingRotation(t, key, key)
	})
}

// AdvanceGossipRing performs the next step of a gossip key rotation once every live node has applied the
// previous step. It also starts scheduled rotations.
func (s *Service) AdvanceGossipRing(ctx context.Context, v *state.View) error {
	if due := nextGossipKey(v); !due.IsZero() && !s.Clock.Confirmed().Before(due) {
		_, err := s.RotateGossipKey(ctx, "leader", false)
		return err
	}

	ring := v.Keyring.GossipRing
	if ring.Phase != keyring.RingInstall && ring.Phase != keyring.RingUse ||
		!keyring.ReadyToAdvance(ring, s.Facts(v, rollout.GossipKey)).Ready {
		return nil
	}

	step := action.UseGossipKey
	if ring.Phase == keyring.RingUse {
		step = action.RemoveGossipKey
	}
	_, err := s.Act(ctx, "turn the gossip ring", func(t *txn.Tx) error {
		now, err := t.GossipRing()
		if err != nil {
			return err
		}
		if now.Revision != ring.Revision {
			return nil // the ring has changed again, and nodes have not acknowledged that yet
		}

		key, err := s.gossipGroupKey(t)
		if err != nil {
			return err
		}
		t.Record(step, "leader", nil)
		return changeRing(t, key, key, func(r keyring.GossipRing,
			keys [][]byte) (keyring.GossipRing, [][]byte, error) {
			return keyring.AdvanceRing(r, keys, t.Now)
		})
	})
	if errors.Is(err, errRingExposed) {
		return nil
	}
	return err
}

// nextGossipKey returns the time of the next scheduled gossip key rotation. It returns the zero time if there
// is no schedule, or if a rotation is in progress.
func nextGossipKey(v *state.View) time.Time {
	_, _, period := v.Config.Settings.SecretRotation()
	if ring := v.Keyring.GossipRing; period > 0 && ring.Phase == keyring.RingStable {
		return ring.BegunAt.Add(period)
	}
	return time.Time{}
}
