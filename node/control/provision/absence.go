package provision

import (
	"context"
	"errors"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// awaySince is silentSince, but only a renewal ends an absence. Otherwise a stolen disk that merely reports
// would neither leave nor be seen to return.
func (s *Service) awaySince(v *state.View, n *keyring.Node, leadingSince time.Time) time.Time {
	if v.Keyring.Absent(n) {
		return s.AsConfirmed(leadingSince)
	}
	return s.silentSince(n, leadingSince)
}

// stopKeysOfAbsentNodes ends the session keys of absent nodes, so that a stolen disk signs nothing unless its
// node returns in the open. The node then announces a new key.
func (s *Service) stopKeysOfAbsentNodes(ctx context.Context, v *state.View) error {
	var errs []error
	for _, k := range v.Keyring.SigningKeys {
		if k.State != keyring.SigningActive && k.State != keyring.SigningAnnounced {
			continue
		}
		if n := v.Keyring.Nodes[k.Node]; n == nil || !v.Keyring.Absent(n) {
			continue
		}
		_, err := s.Act(ctx, "stop the session keys of absent node "+k.Node, func(t *txn.Tx) error {
			t.Upkeep(action.Expiry)
			n, err := t.Node(k.Node)
			if err != nil || !t.View.Keyring.Absent(n) {
				return err
			}
			return s.stopSigning(t, n.ID)
		})
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}
