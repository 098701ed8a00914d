package secrets

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/sshca"
)

// MakeSSHKeys creates the SSH CAs that routes need, and announces their successors on schedule. It writes
// nothing until there is an ssh:// route. MoveSigningKeys later activates an announced CA.
func (s *Service) MakeSSHKeys(ctx context.Context, v *state.View) error {
	var errs []error
	for _, group := range sshGroups(v) {
		if s.sshStepDue(v, group) != sshKeep {
			_, err := s.actOnSSH(ctx, group, func(t *txn.Tx, key seal.GroupKey) error {
				return s.stepSSH(t, key, s.sshStepDue(t.View, group), "leader", nil)
			})
			errs = append(errs, err) // continue with the other groups
		}
	}
	return errors.Join(errs...)
}

// sshGroups lists the recipient groups that need or have an SSH CA. A CA outlives its last route, so that the
// servers' trust files remain valid if the route is applied again.
func sshGroups(v *state.View) []string {
	groups := map[string]bool{}
	for _, needed := range sshca.NeedsOf(v) {
		for _, group := range needed {
			groups[group] = true
		}
	}
	for _, k := range v.Keyring.VerifyingKeys(keyring.SigningSSH) {
		groups[sshca.GroupOf(k)] = true
	}
	return slices.Sorted(maps.Keys(groups))
}

// sshStep is the action to take on a recipient group's SSH CA.
type sshStep int

const (
	sshKeep     sshStep = iota
	sshAnnounce         // announce a successor, unless there already is one
	sshPromote          // activate the successor immediately
	sshReplace          // activate the successor and revoke all other CAs
)

func (s *Service) sshStepDue(v *state.View, group string) sshStep {
	active := sshca.Find(v.Keyring, group, keyring.SigningActive)
	if active == nil {
		return sshPromote
	}
	if set := v.Config.Settings; set != nil && set.SSHCARotation > 0 &&
		s.Clock.Confirmed().Sub(active.ActiveAt) >= time.Duration(set.SSHCARotation) &&
		sshca.Find(v.Keyring, group, keyring.SigningAnnounced) == nil {
		return sshAnnounce
	}
	return sshKeep
}

// actOnSSH is like ActWithKey, but first creates the SSH host key if needed. Use it for commits that call
// stepSSH.
func (s *Service) actOnSSH(
	ctx context.Context, group string, decide func(*txn.Tx, seal.GroupKey) error,
) (revision.Revision, error) {
	if err := s.makeHostKey(ctx); err != nil {
		return revision.Revision{}, err
	}
	return s.ActWithKey(ctx, "make the SSH CA of "+group, group, decide)
}

// stepSSH applies step to the SSH CA of key's recipient group. extra holds additional details for the audit
// record.
func (s *Service) stepSSH(
	t *txn.Tx, key seal.GroupKey, step sshStep, by string, extra map[string]string,
) error {
	if step == sshKeep {
		return nil
	}

	var revoked []*keyring.SigningKey
	group, before := key.RecipientGroup(), t.Writes()
	if step == sshReplace {
		revoked = replaceableCAs(t.View.Keyring, group)
	}
	for _, k := range revoked {
		if err := revokeSSHKey(t, k); err != nil {
			return err
		}
	}
	revoked = append(revoked, awaitingSuccessor(t.View.Keyring, group)...)

	next, err := s.nextSSHKey(t, key, step != sshAnnounce)
	if err != nil || t.Writes() == before {
		return err
	}

	detail := map[string]string{"group": group, "kid": next.KID, "to": string(next.State)}
	maps.Copy(detail, extra)
	t.Record(action.RotateSSHCA, by, detail)
	for _, k := range revoked { // Audit each revocation, so that a restore can keep the key revoked.
		t.Record(action.RevokeSSHCA, by, map[string]string{"value": k.KID, "reason": cmp.Or(k.Reason, sshReplaced)})
	}
	return nil
}

// replaceableCAs lists the CAs that a forced rotation revokes, which are all CAs in force except the
// announced CA.
func replaceableCAs(s *keyring.Snapshot, groups ...string) []*keyring.SigningKey {
	return slices.DeleteFunc(sshca.InForce(s, groups...),
		func(k *keyring.SigningKey) bool { return k.State == keyring.SigningAnnounced })
}

// awaitingSuccessor lists a recipient group's revoked CAs that no new CA has replaced yet. Each needs its own
// audit record, so that a restore can keep it revoked: the audit record of a node's revocation does not name
// these CAs, and an older snapshot may not contain that node.
func awaitingSuccessor(s *keyring.Snapshot, group string) (revoked []*keyring.SigningKey) {
	if sshca.Find(s, group, keyring.SigningActive) != nil {
		return nil
	}
	var last time.Time
	for _, k := range s.SigningKeys {
		if k.Kind != keyring.SigningSSH || sshca.GroupOf(k) != group {
			continue
		}
		if k.ActiveAt.After(last) {
			last = k.ActiveAt
		}
		if k.State == keyring.SigningRevoked {
			revoked = append(revoked, k)
		}
	}
	return slices.DeleteFunc(revoked, func(k *keyring.SigningKey) bool { return k.StateSince.Before(last) })
}

const sshReplaced = "replaced by an administrator"

func revokeSSHKey(t *txn.Tx, k *keyring.SigningKey) error {
	fresh, err := t.SigningKey(k.KID)
	if err != nil {
		return err
	}
	revoked, err := keyring.RevokeSigningKey(*fresh, sshReplaced, t.Now)
	if err != nil {
		return err
	}
	t.Put(state.PutSigningKey(&revoked))
	t.Delete(state.SecretPath(sshca.GroupOf(k), k.KID))
	return nil
}

// nextSSHKey returns the announced CA of a recipient group, creating it if necessary. If signs is true, the
// CA is also activated, and the caller must ensure that no other CA is active.
func (s *Service) nextSSHKey(t *txn.Tx, key seal.GroupKey, signs bool) (*keyring.SigningKey, error) {
	group, others := key.RecipientGroup(), t.View.Keyring.SigningKeys
	if signs {
		others = nil
	}

	if announced := sshca.Find(t.View.Keyring, group, keyring.SigningAnnounced); announced != nil {
		fresh, err := t.SigningKey(announced.KID)
		if err != nil || !signs {
			return fresh, err
		}
		promoted, err := keyring.Promote(*fresh, others, t.Now)
		if err != nil {
			return nil, err
		}
		t.Put(state.PutSigningKey(&promoted[0]))
		return &promoted[0], nil
	}

	public, private, err := ed25519.GenerateKey(s.Random)
	if err != nil {
		return nil, err
	}
	region, selector := keyring.RegionOfGroup(group)
	k, err := keyring.AnnounceSSHKey(region, selector, public, others, t.Now)
	if err != nil {
		return nil, err
	}

	t.Put(state.PutSigningKey(&k))
	if err := Put(t, key, k.KID, private.Seed()); err != nil {
		return nil, err
	}
	return &k, s.copyHostKey(t, key)
}

// makeHostKey creates the SSH host key that all proxies share, unless it already exists.
func (s *Service) makeHostKey(ctx context.Context) error {
	_, err := s.ActWithKey(ctx, "make the SSH host key", keyring.GroupProxies,
		func(t *txn.Tx, key seal.GroupKey) error {
			t.Upkeep(action.OfKeys)
			have, err := t.Get(state.SecretPath(keyring.GroupProxies, keyring.SecretSSHHost))
			if err != nil || have != nil {
				return err
			}
			return s.makeSecret(t, key, keyring.SecretSSHHost, ed25519.SeedSize)
		})
	return err
}

// copyHostKey copies the SSH host key to another recipient group, because private proxies are not members of
// the proxies group.
func (s *Service) copyHostKey(t *txn.Tx, to seal.GroupKey) error {
	from, err := s.GroupKey(t, keyring.GroupProxies)
	if err != nil {
		return err
	}
	secret, err := t.Secret(keyring.GroupProxies, keyring.SecretSSHHost)
	if err != nil {
		return err
	}
	seed, err := seal.OpenSecret(from, *secret)
	if err != nil {
		return err
	}
	return Put(t, to, keyring.SecretSSHHost, seed)
}
