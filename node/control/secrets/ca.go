package secrets

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RotateAuthority creates the next authority and cross-signs it with the authorities that the mesh trusts.
// Nodes trust it as of the returned revision, and it starts issuing certificates once every live node has
// that revision.
//
// If force is true, the rotation waits for no node. This also applies to a rotation that is already in
// progress.
func (s *Service) RotateAuthority(
	ctx context.Context, by string, force bool,
) (serial string, at revision.Revision, err error) {
	earlier := &iapmeshv1.Authority{}
	if at, done := receipt.Earlier(ctx, earlier); done {
		v := s.Source.Load()
		a := v.Keyring.Authorities[earlier.Serial]
		if force && a != nil && a.State == keyring.AuthorityPrepared && !s.Facts(v, rollout.CA).Force {
			// Force the rotation again, because a new leader does not know that it was forced.
			s.Force(ctx, by, rollout.CA)
		}
		return earlier.Serial, at, nil
	}

	if force {
		if _, err := s.RequireLeader(); err != nil {
			return "", at, err
		}
		s.Force(ctx, by, rollout.CA)
		for _, a := range s.Source.Load().Keyring.Authorities {
			if a.State == keyring.AuthorityPrepared {
				return a.Serial, a.Revision, receipt.Save(ctx, &iapmeshv1.Authority{Serial: a.Serial})
			}
		}
	}

	at, err = s.ActWithKey(ctx, "rotate the CA", keyring.GroupControl,
		func(t *txn.Tx, key seal.GroupKey) error {
			serial, err = s.prepareAuthority(t, key)
			t.Record(action.PrepareCA, by, map[string]string{"serial": serial})
			receipt.Checkpoint(ctx, &iapmeshv1.Authority{Serial: serial})
			return err
		})
	if err != nil {
		return "", at, err
	}
	return serial, at, nil
}

func (s *Service) prepareAuthority(t *txn.Tx, group seal.GroupKey) (serial string, err error) {
	known, err := t.Authorities()
	if err != nil {
		return "", err
	}
	if err := keyring.CanPrepare(known); err != nil {
		return "", err
	}

	// Use the confirmed time, so that the new certificates are valid even if the clock is ahead. Otherwise no
	// one could reach the mesh to replace them.
	since := s.Clock.Confirmed().Truncate(time.Millisecond)
	if t.Now.Sub(since) > keyring.AuthorityLife/2 {
		return "", fault.New(fault.Conflict, "the leader's clock has jumped by years: try again once `iapmesh "+
			"status` no longer shows that warning")
	}

	next, key, err := keyring.NewAuthority(s.Random, since, t.View.Keyring.Mesh.TrustDomain)
	if err != nil {
		return "", err
	}
	keys := keyring.AuthorityKeys{next.Serial: key}
	for serial := range known {
		if keys[serial], err = s.authorityKey(t.View, serial); err != nil {
			return "", err
		}
	}

	changed, err := keyring.PrepareAuthority(known, keys, next, since)
	if err != nil {
		return "", err
	}
	if _, err := t.Get(state.AuthorityPath(next.Serial)); err != nil { // guard against an existing record
		return "", err
	}

	for i := range changed {
		t.Put(state.PutAuthority(&changed[i]))
	}
	return next.Serial, Put(t, group, CASecret(next.Serial), key.Seed())
}

// AdvanceAuthorities activates a prepared authority once every live node has it, deletes a retired authority
// once nothing depends on it, and prepares the next authority on schedule.
func (s *Service) AdvanceAuthorities(ctx context.Context, v *state.View) error {
	var errs []error
	for serial, a := range v.Keyring.Authorities {
		switch a.State {
		case keyring.AuthorityPrepared:
			if keyring.ReadyToActivate(*a, s.Facts(v, rollout.CA)).Ready {
				errs = append(errs, s.changeAuthorities(ctx, action.ActivateCA,
					serial, func(t *txn.Tx, known map[string]*keyring.Authority) ([]keyring.Authority, error) {
						return keyring.ActivateAuthority(known, serial, t.Now)
					}))
			}
		case keyring.AuthorityRetired:
			if !s.authorityInUse(a, v) {
				errs = append(errs, s.changeAuthorities(ctx, action.PruneCA, serial,
					func(t *txn.Tx, known map[string]*keyring.Authority) ([]keyring.Authority, error) {
						return s.forgetAuthority(t, known, serial)
					}))
			}
		}
	}

	if due := nextAuthority(v); !due.IsZero() && !s.Clock.Confirmed().Before(due) &&
		keyring.CanPrepare(v.Keyring.Authorities) == nil {
		_, _, err := s.RotateAuthority(ctx, "leader", false)
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// authorityInUse reports whether anything may still depend on a retired authority. After a clock jump it also
// checks the new time, because credentials issued since the jump are valid only by that time.
func (s *Service) authorityInUse(a *keyring.Authority, v *state.View) bool {
	now := s.Clock.Read()
	return now.Jump() < 0 || len(keyring.Holds(*a, v.Keyring.Contents, now.Confirmed)) > 0 ||
		now.Jump() > 0 && len(keyring.Holds(*a, v.Keyring.Contents, now.Now)) > 0
}

// forgetAuthority deletes an authority. It rechecks the transaction's view, because a provisioning key that
// depends on the authority may have been issued in the meantime.
func (s *Service) forgetAuthority(
	t *txn.Tx, known map[string]*keyring.Authority, serial string,
) ([]keyring.Authority, error) {
	if a := known[serial]; a != nil && s.authorityInUse(a, t.View) {
		return nil, nil
	}
	changed, err := keyring.PruneAuthority(known, serial)
	if err != nil {
		return nil, err
	}
	secret := state.SecretPath(keyring.GroupControl, CASecret(serial))
	if _, err := t.Get(secret); err != nil {
		return nil, err
	}
	t.Delete(secret)
	t.Delete(state.AuthorityPath(serial))
	return changed, nil
}

func (s *Service) changeAuthorities(
	ctx context.Context, step action.Action, serial string,
	change func(*txn.Tx, map[string]*keyring.Authority) ([]keyring.Authority, error),
) error {
	_, err := s.Act(ctx, step.Row().Name+" "+serial, func(t *txn.Tx) error {
		known, err := t.Authorities()
		if err != nil {
			return err
		}
		changed, err := change(t, known)
		if err != nil {
			return err
		}

		for i := range changed {
			t.Put(state.PutAuthority(&changed[i]))
		}
		if t.Writes() > 0 {
			t.Record(step, "leader", map[string]string{"serial": serial})
		}
		return nil
	})
	return err
}

// nextAuthority returns the time of the next scheduled CA rotation. It returns the zero time if there is no
// schedule, or if an authority is already prepared.
func nextAuthority(v *state.View) time.Time {
	period, _, _ := v.Config.Settings.SecretRotation()
	active := v.Keyring.ActiveAuthority()
	if period == 0 || active == nil {
		return time.Time{}
	}
	for _, a := range v.Keyring.Authorities {
		if a.State == keyring.AuthorityPrepared {
			return time.Time{}
		}
	}
	return active.ActiveAt.Add(period)
}

// Authority returns the active authority and its private key, which it decrypts with the key of the control
// recipient group.
func (s *Service) Authority(v *state.View) (*keyring.Authority, ed25519.PrivateKey, error) {
	a := v.Keyring.ActiveAuthority()
	if a == nil {
		return nil, nil, fault.New(fault.Internal, "the mesh has no active authority")
	}
	key, err := s.authorityKey(v, a.Serial)
	return a, key, err
}

func (s *Service) authorityKey(v *state.View, serial string) (ed25519.PrivateKey, error) {
	seed, err := s.Member.Open(v.Keyring, keyring.GroupControl, CASecret(serial))
	if err != nil {
		return nil, fmt.Errorf("authority %s: private key: %w", serial, err)
	}
	if len(seed) != ed25519.SeedSize {
		return nil, fault.New(fault.Internal, "authority %s: private key of %d bytes", serial, len(seed))
	}
	return ed25519.NewKeyFromSeed(seed), nil
}

// CASecret returns the name of the secret that holds an authority's private key.
func CASecret(serial string) string { return "ca-" + serial }
