package provision

import (
	"context"
	"errors"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// awaySince is like silentSince, but ignores the reports of an absent node, because only a certificate
// renewal ends an absence. Otherwise a node started from a stolen disk could stay in the mesh just by sending
// reports, and its return would never be recorded.
func (s *Service) awaySince(v *state.View, n *keyring.Node, leadingSince time.Time) time.Time {
	if v.Keyring.Absent(n) {
		return s.AsConfirmed(leadingSince)
	}
	return s.silentSince(n, leadingSince)
}

// stopKeysOfAbsentNodes stops the session keys of absent nodes, so that a stolen disk cannot sign sessions
// until the node's return has been recorded. A node that returns announces a new key.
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
