package provision

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// maxMoves bounds the commits of one round of MoveFormer, so that the other tasks do not wait while a mesh
// moves the records of years.
const maxMoves = 10

// MoveFormer is the leader's task to take the records of proxies that left long ago away from the other
// proxies, with all else that they left behind. It waits while a restore is unconfirmed.
func (s *Service) MoveFormer(ctx context.Context, v *state.View) error {
	more := len(s.dueToMove(v)) > 0
	for i := 0; more && i < maxMoves; i++ {
		var moved []string
		_, err := s.Act(ctx, "move the records of former nodes", func(t *txn.Tx) error {
			t.Upkeep(action.Expiry)
			moved, more = nil, false
			for _, n := range s.dueToMove(t.View) {
				if more = !t.HasRoom(recordsOfMove, maxRecordsOfMoveSize); more {
					return nil
				}
				if err := s.moveFormer(t, n.ID); err != nil {
					return err
				}
				moved = append(moved, n.ID)
			}
			return nil
		})
		if err != nil {
			return err
		}
		for _, id := range moved {
			s.Forget(id)
		}
	}
	return nil
}

func (s *Service) dueToMove(v *state.View) []*keyring.Node {
	if !slices.Contains(v.FeaturesInUse(), feature.FormerNodes) || v.Keyring.Unconfirmed() != nil {
		return nil
	}
	return v.DueToMove(s.Clock.Confirmed())
}

// What moveFormer adds to a commit at most: the node's two records, its provisioning key and its first
// session key.
const (
	recordsOfMove        = 4
	maxRecordsOfMoveSize = 64 << 10
)

func (s *Service) moveFormer(t *txn.Tx, id string) error {
	n, err := t.Node(id)
	if err != nil || !n.MayBeFormer() {
		return err
	}
	n.AuditLogEnd = s.AuditLogEnd(n)
	t.Put(state.PutFormer(n))
	// Other revoked keys stay: nodes report them after a restore. Nobody has revoked this one.
	first := t.View.Keyring.SigningKeys[keyring.SigningKID(keyring.SigningSession, n.SessionPublicKey)]
	if first != nil && n.Reason == keyring.ReasonUnconfirmed {
		if _, err := t.SigningKey(first.KID); err != nil { // guards it
			return err
		}
		t.Delete(state.SigningKeyPath(first.KID))
	}
	key, err := t.Key(n.ProvisioningKey)
	if fault.Is(err, fault.NotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	if i := slices.IndexFunc(key.RecentUses, func(u keyring.Use) bool { return u.Node == id }); i >= 0 {
		key.RecentUses = slices.Delete(key.RecentUses, i, i+1)
		t.Put(state.PutKey(key))
	}
	return nil
}
