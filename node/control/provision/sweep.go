package provision

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// Sweep applies time-based changes: it expires keys and nodes, and deletes expired revocations.
func (s *Service) Sweep(ctx context.Context, v *state.View) error {
	var errs []error
	now := s.Clock.Confirmed()
	_, leadingSince := s.Leading()

	for _, k := range v.Keyring.Keys {
		if _, changed := keyring.SweepKey(*k, now); changed {
			errs = append(errs, s.sweepKey(ctx, k.ID))
		}
	}

	for _, n := range v.Keyring.Nodes {
		if _, changed, _ := v.Keyring.SweepNode(*n, s.awaySince(v, n, leadingSince), now); changed {
			errs = append(errs, s.sweepNode(ctx, n.ID, leadingSince))
		}
	}
	errs = append(errs, s.sweepSigningKeys(ctx, v), s.stopKeysOfAbsentNodes(ctx, v))

	var expired []*keyring.Revocation
	for _, kind := range v.Keyring.Revocations {
		for _, r := range kind {
			if r.Over(now) {
				expired = append(expired, r)
			}
		}
	}
	for batch := range slices.Chunk(expired, txn.BatchSize) {
		errs = append(errs, s.prune(ctx, batch))
	}

	return errors.Join(append(errs, s.pruneLifted(ctx, v), s.pruneAdminSessions(ctx, v))...)
}

// pruneLifted deletes the records of lifted revocations once every denial that predates them has expired.
func (s *Service) pruneLifted(ctx context.Context, v *state.View) error {
	var expired []string
	now := s.Clock.Confirmed()
	for key, at := range v.Keyring.Lifted {
		if now.Sub(at) > keyring.DenialLife+2*keyring.Skew && len(expired) < txn.BatchSize {
			expired = append(expired, key)
		}
	}
	if len(expired) == 0 {
		return nil
	}

	_, err := s.Act(ctx, "prune lifts", func(t *txn.Tx) error {
		t.Upkeep(action.Expiry)
		for _, key := range expired {
			kind, value, _ := strings.Cut(key, "/")
			if at, err := t.Lifted(keyring.RevocationKind(kind), value); err != nil ||
				now.Sub(at) <= keyring.DenialLife {
				return err // lifted again in the meantime; the next sweep handles the rest
			}
			t.Delete(state.PrefixLifted + key)
		}
		return nil
	})
	return err
}

// silentSince returns the time of a node's last report or last certificate, whichever is later, in confirmed
// time (see Clock.Confirmed). A leader counts silence only from the start of its own term, and only while its
// machine is running.
func (s *Service) silentSince(n *keyring.Node, leadingSince time.Time) time.Time {
	lastHeard := leadingSince
	if report, ok := s.Reports.Get(n.ID); ok && report.At.After(lastHeard) {
		lastHeard = report.At
	}
	silent := s.AsConfirmed(lastHeard)
	if certified := certifiedAt(n); certified.After(silent) && !s.Clock.Read().Misdated(certified) {
		silent = certified
	}
	return silent
}

// certifiedAt returns when a node's latest certificate was issued, or the zero time if it never had one.
func certifiedAt(n *keyring.Node) time.Time {
	if n.CertExpiresAt.IsZero() {
		return time.Time{}
	}
	return n.CertExpiresAt.Add(-keyring.NodeCertLife)
}

func (s *Service) sweepKey(ctx context.Context, id string) error {
	_, err := s.Act(ctx, "sweep key "+id, func(t *txn.Tx) error {
		t.Upkeep(action.Expiry)
		k, err := t.Key(id)
		if err != nil {
			return err
		}
		if swept, changed := keyring.SweepKey(*k, s.Clock.Confirmed()); changed {
			t.Put(state.PutKey(&swept))
		}
		return nil
	})
	return err
}

func (s *Service) sweepNode(ctx context.Context, id string, leadingSince time.Time) error {
	_, err := s.Act(ctx, "sweep node "+id, func(t *txn.Tx) error {
		t.Upkeep(action.Expiry)
		n, err := t.Node(id)
		if err != nil {
			return err
		}
		swept, changed, returnUse := t.View.Keyring.SweepNode(*n, s.awaySince(t.View, n, leadingSince),
			s.Clock.Confirmed())
		if !changed {
			return nil
		}

		// Date the change now, so that everything the node has signed and logged so far stays valid.
		swept.StateSince = t.Now
		t.Put(state.PutNode(&swept))
		if swept.State == keyring.NodeLeft {
			t.Record(action.NodeLeft, "leader",
				map[string]string{"node": id, "name": swept.Name, "reason": swept.Reason})
			end := s.stopSigning
			// The node never confirmed its join, so do not trust anything it signed.
			if swept.Reason == keyring.ReasonUnconfirmed {
				end = func(t *txn.Tx, id string) error { return revokeSigningKeysOf(t, id, "its node never confirmed") }
			}
			if err := end(t, id); err != nil {
				return err
			}
		}

		if !returnUse {
			return nil
		}
		k, err := t.Key(n.ProvisioningKey)
		if err != nil {
			return err
		}
		returned := keyring.ReturnUse(*k, id, t.Now)
		t.Put(state.PutKey(&returned))
		return nil
	})
	return err
}

func (s *Service) prune(ctx context.Context, expired []*keyring.Revocation) error {
	_, err := s.Act(ctx, "prune revocations", func(t *txn.Tx) error {
		t.Upkeep(action.Expiry)
		for _, r := range expired {
			current, err := t.Revocation(r.Kind, r.Value)
			if err != nil {
				return err
			}
			if current != nil && current.Over(s.Clock.Confirmed()) { // it may have been revoked again in the meantime
				t.Delete(state.RevocationPath(r.Kind, r.Value))
			}
		}
		return nil
	})
	return err
}

// sweepSigningKeys revokes the session keys that did not fit in the commit that stopped their node. It does
// nothing while a restore is unconfirmed, because quarantined nodes may then return unchanged.
func (s *Service) sweepSigningKeys(ctx context.Context, v *state.View) error {
	if v.Keyring.Unconfirmed() != nil {
		return nil
	}

	left := map[string]*keyring.Node{}
	for _, k := range v.Keyring.SigningKeys {
		n := v.Keyring.Nodes[k.Node]
		if n == nil || k.Kind != keyring.SigningSession || !k.Verifies() {
			continue
		}
		if n.State == keyring.NodeRevoked || n.State == keyring.NodeQuarantined || n.State == keyring.NodeLeft &&
			n.Reason == keyring.ReasonUnconfirmed {
			left[n.ID] = n
		}
	}

	var errs []error
	for id, n := range left {
		_, err := s.Act(ctx, "revoke signing keys of "+id, func(t *txn.Tx) error {
			t.Upkeep(action.Step)
			now, err := t.Node(id)
			if err != nil || now.State != n.State {
				return err
			}
			return revokeSigningKeysOf(t, id, "node "+string(n.State))
		})
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}
