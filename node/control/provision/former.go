package provision

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// maxMoves limits the commits in one run of MoveFormer, so that a backlog of several years does not delay the
// other leader tasks.
const maxMoves = 10

// MoveFormer is a leader task that moves the records of long-departed proxies out of the state that proxies
// receive, and removes the other data they left behind. It does nothing while a restore is unconfirmed.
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
	if v.Keyring.Unconfirmed() != nil {
		return nil
	}
	return v.DueToMove(s.Clock.Confirmed())
}

// These are upper bounds on what moveFormer adds to a commit: the node's two records, its provisioning key
// and its first session key.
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

	// Delete the first session key of a node that never confirmed its join, since that key was not revoked
	// deliberately. Other revoked keys are kept, because nodes report them after a restore.
	first := t.View.Keyring.SigningKeys[keyring.SigningKID(keyring.SigningSession, n.SessionPublicKey)]
	if first != nil && n.Reason == keyring.ReasonUnconfirmed {
		if _, err := t.SigningKey(first.KID); err != nil { // guards the commit against concurrent changes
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
