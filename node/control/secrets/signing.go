package secrets

import (
	"context"
	"crypto/ed25519"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MoveSigningKeys lets announced keys sign once every live node can verify them, and retires keys whose
// tokens have all expired.
func (s *Service) MoveSigningKeys(ctx context.Context, v *state.View) error {
	var errs []error
	for _, k := range v.Keyring.SigningKeys {
		var move func(t *txn.Tx, k *keyring.SigningKey) ([]keyring.SigningKey, error)
		switch k.State {
		case keyring.SigningAnnounced:
			if !s.Readiness(v, k).Ready {
				continue
			}
			move = func(t *txn.Tx, k *keyring.SigningKey) ([]keyring.SigningKey, error) {
				return keyring.Promote(*k, t.View.Keyring.SigningKeys, t.Now)
			}
		case keyring.SigningVerifyOnly:
			known := s.signerKnows(v, k)
			if _, over := keyring.SweepSigningKey(*k, known, s.Clock.Confirmed()); !over {
				continue
			}
			move = func(t *txn.Tx, k *keyring.SigningKey) ([]keyring.SigningKey, error) {
				swept, _ := keyring.SweepSigningKey(*k, known, s.Clock.Confirmed())
				return []keyring.SigningKey{swept}, nil
			}
		case keyring.SigningRetired:
			move = s.destroy
		default:
			continue
		}
		if err := s.moveSigningKey(ctx, k.KID, move); err != nil && !fault.Is(err, fault.Conflict) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

func (s *Service) moveSigningKey(
	ctx context.Context, kid string, move func(*txn.Tx, *keyring.SigningKey) ([]keyring.SigningKey, error),
) error {
	_, err := s.Act(ctx, "move signing key "+kid, func(t *txn.Tx) error {
		k, err := t.SigningKey(kid)
		if err != nil {
			return err
		}
		from := k.State
		moved, err := move(t, k)
		if err != nil {
			return err
		}
		for i := range moved {
			if _, err := t.SigningKey(moved[i].KID); err != nil { // guards each key that changes with it
				return err
			}
			t.Put(state.PutSigningKey(&moved[i]))
			if moved[i].KID == kid {
				t.Record(action.MoveSigningKey, "leader",
					map[string]string{"kid": kid, "from": string(from), "to": string(moved[i].State)})
			}
		}
		return nil
	})
	return err
}

// signerKnows is when the node of a session key first reported that it knows that the key signs no more. A
// new leader has to hear that again. Assertion keys have many holders, and tokens that last minutes: there
// the record's own time is enough.
func (s *Service) signerKnows(v *state.View, k *keyring.SigningKey) time.Time {
	holder := v.Keyring.Nodes[k.Node]
	if k.Kind != keyring.SigningSession || holder == nil || !holder.Trusted() {
		return k.StateSince
	}
	report, heard := s.Reports.Get(holder.ID)
	switch {
	case !heard || state.RevisionOf(report.GetRevision()).Before(k.Revision):
		delete(s.stopped, k.KID)
		return time.Time{}
	case s.stopped[k.KID].IsZero():
		s.stopped[k.KID] = report.At
	}
	return s.AsConfirmed(s.stopped[k.KID])
}

// destroy deletes the private half of a retired assertion key or SSH CA. That of a session key is only on its
// node, which deletes it itself.
func (s *Service) destroy(t *txn.Tx, k *keyring.SigningKey) ([]keyring.SigningKey, error) {
	if k.Kind != keyring.SigningSession {
		path := state.SecretPath(keyring.AssertionGroup(k.Region, k.RouteSelector), k.KID)
		if _, err := t.Get(path); err != nil {
			return nil, err
		}
		t.Delete(path)
	}
	gone, err := keyring.DestroySigningKey(*k, t.Now)
	return []keyring.SigningKey{gone}, err
}

// Readiness says whether an announced key may sign, and which nodes it waits for.
func (s *Service) Readiness(v *state.View, k *keyring.SigningKey) keyring.Readiness {
	r := keyring.ReadyToPromote(*k, s.Facts(v, rollout.SigningKeys))
	if k.Kind == keyring.SigningSSH && s.Clock.Confirmed().Before(r.NotBefore) {
		r.Ready = false // servers that do not have it yet would refuse all users
	}
	return r
}

// ForgetSigningKeys deletes the records of keys that were destroyed long ago.
func (s *Service) ForgetSigningKeys(ctx context.Context, v *state.View) error {
	var over []string
	for kid, k := range v.Keyring.SigningKeys {
		if k.Forgotten(s.Clock.Confirmed()) {
			over = append(over, kid)
		}
	}
	var errs []error
	for batch := range slices.Chunk(over, txn.BatchSize) {
		_, err := s.Act(ctx, "forget signing keys", func(t *txn.Tx) error {
			t.Upkeep(action.Expiry)
			for _, kid := range batch {
				if k, err := t.SigningKey(kid); err != nil {
					return err
				} else if k.Forgotten(s.Clock.Confirmed()) {
					t.Delete(state.SigningKeyPath(kid))
				}
			}
			return nil
		})
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// AnnounceSigningKey publishes a node's next session key. The node proves that it has the private half.
func (s *Service) AnnounceSigningKey(
	ctx context.Context, nodeID string, req *iapmeshv1.AnnounceSigningKeyRequest,
) (revision.Revision, error) {
	if len(req.PublicKey) != ed25519.PublicKeySize ||
		!ed25519.Verify(req.PublicKey, keyring.AnnouncementMessage(nodeID), req.Proof) {
		return revision.Revision{}, fault.New(fault.Denied,
			"announce a session key: the proof that node %s holds it does not verify", nodeID)
	}
	return s.Act(ctx, "announce a session key of "+nodeID, func(t *txn.Tx) error {
		t.Upkeep(action.OfNodes)
		n, err := t.Node(nodeID)
		if err != nil {
			return err
		}
		k, err := keyring.AnnounceSessionKey(*n, req.PublicKey, t.View.Keyring.SigningKeys, t.Now)
		if err != nil {
			return err
		}
		if _, err := t.Get(state.SigningKeyPath(k.KID)); err != nil {
			return err
		}
		t.Put(state.PutSigningKey(&k))
		return nil
	})
}

// RotateSigningKeys asks for successors of the active signing keys of a kind, a node or a region, or of
// all but the SSH CAs. It can be repeated.
func (s *Service) RotateSigningKeys(
	ctx context.Context, by string, req *iapmeshv1.RotateSigningKeysRequest,
) ([]string, revision.Revision, error) {
	var matching, rotating []string
	at, err := s.Act(ctx, "rotate signing keys", func(t *txn.Tx) error {
		node := ""
		if req.Node != "" {
			n, err := t.View.Keyring.FindNode(req.Node)
			if err != nil {
				return err
			}
			node = n.ID
		}
		kind := state.SigningKindOf(req.Kind)
		matching = nil
		for _, k := range t.View.Keyring.SigningKeys {
			if k.State == keyring.SigningActive && (kind == "" || k.Kind == kind) && (node == "" || k.Node == node) &&
				(req.Region == "" || k.Region == req.Region) && k.Kind != keyring.SigningSSH {
				matching = append(matching, k.KID)
			}
		}
		if len(matching) == 0 {
			return fault.New(fault.NotFound, "no active signing key matches")
		}
		slices.Sort(matching)
		return nil
	})
	series := s.Series()
	defer series.End(ctx)
	for batch := range slices.Chunk(matching, txn.BatchSize) {
		if err != nil {
			break
		}
		var asked []string
		if at, err = series.Act(ctx, "rotate signing keys", func(t *txn.Tx) (err error) {
			if asked, err = askToRotate(t, batch); len(asked) > 0 {
				t.Record(action.RotateSigningKeys, by,
					map[string]string{"kids": strings.Join(slices.Concat(rotating, asked), ",")})
			}
			return err
		}); err == nil {
			rotating = append(rotating, asked...)
		}
	}
	if len(rotating) > 0 && req.Force {
		s.Force(ctx, by, rollout.SigningKeys)
	}
	return rotating, at, err
}

// askToRotate asks the keys that still sign for successors.
func askToRotate(t *txn.Tx, kids []string) (asked []string, err error) {
	for _, kid := range kids {
		k, err := t.SigningKey(kid)
		if err != nil {
			return nil, err
		}
		if k.State != keyring.SigningActive {
			continue
		}
		next, err := keyring.RequestRotation(*k)
		if err != nil {
			return nil, err
		}
		t.Put(state.PutSigningKey(&next))
		asked = append(asked, kid)
	}
	return asked, nil
}
