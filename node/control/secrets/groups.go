package secrets

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// ReconcileGroups gives every recipient group the members that it should have now.
func (s *Service) ReconcileGroups(ctx context.Context, v *state.View) error {
	var errs []error
	for name, members := range desiredMembers(v.Keyring.Nodes, v.Keyring.Groups) {
		if a := v.Keyring.Groups[name]; a != nil {
			if missing, extra := compareMembers(a, members); len(missing)+len(extra) == 0 {
				continue
			}
		}
		errs = append(errs, s.reconcileGroup(ctx, name)) // one that fails does not stop the others
	}
	return errors.Join(errs...)
}

// reconcileGroup gives one recipient group its members. If a member has to go, the group gets a new key, so
// that the old key opens nothing that is written from now on.
func (s *Service) reconcileGroup(ctx context.Context, name string) error {
	var members map[string][]byte
	_, err := s.Act(ctx, "update recipient group "+name, func(t *txn.Tx) error {
		members = desiredMembers(t.View.Keyring.Nodes, t.View.Keyring.Groups)[name]
		if len(members) == 0 {
			return fault.New(fault.Internal, "no trusted node can be a member")
		}
		a, err := t.Group(name)
		if err == nil {
			if _, gone := compareMembers(a, members); len(gone) > 0 {
				t.Record(action.RemoveGroupMembers, "leader",
					map[string]string{"group": name, "gone": strings.Join(gone, ",")})
				return s.rotateRecipients(t, a, members)
			}
		}
		t.Upkeep(action.OfKeys)
		if err := s.addMembers(t, name, members); err != nil {
			return err
		}
		return s.addAffinityKey(t, name)
	})
	if err != nil {
		return err
	}
	s.Logger.Info("recipient group updated", "group", name, "members", len(members))
	return nil
}

// desiredMembers lists the recipient groups that there should be, each with its members: the nodes that
// must open its secrets. Control nodes are members of all groups, because whoever leads must be able to add
// a member (see docs/decisions/0002). They stay members of a group that no other node needs any more:
// otherwise the node that left last could still read what is written there next.
func desiredMembers(
	nodes map[string]*keyring.Node, have map[string]*keyring.RecipientGroup,
) map[string]map[string][]byte {
	out := map[string]map[string][]byte{keyring.GroupControl: {}, keyring.GroupGossip: {},
		keyring.GroupProxies: {}}
	for name := range have {
		out[name] = map[string][]byte{}
	}
	for _, n := range nodes {
		for _, name := range uses(n) {
			if out[name] == nil {
				out[name] = map[string][]byte{}
			}
			out[name][n.ID] = n.SealingPublicKey
		}
	}
	for _, n := range nodes {
		if n.Trusted() && n.HasRole(keyring.RoleControl) {
			for name := range out {
				out[name][n.ID] = n.SealingPublicKey
			}
		}
	}
	maps.DeleteFunc(out, func(_ string, members map[string][]byte) bool { return len(members) == 0 })
	return out
}

// uses lists the recipient groups whose secrets a node needs for its own work.
func uses(n *keyring.Node) []string {
	if !n.Trusted() {
		return nil
	}
	return n.RecipientGroups()
}

func compareMembers(a *keyring.RecipientGroup, members map[string][]byte) (missing, extra []string) {
	have := map[string]bool{}
	for _, w := range a.Wraps {
		have[w.Node] = true
		if _, ok := members[w.Node]; !ok {
			extra = append(extra, w.Node)
		}
	}
	for id := range members {
		if !have[id] {
			missing = append(missing, id)
		}
	}
	slices.Sort(missing)
	return missing, extra
}

// AddToGroups makes a joining node a member of the recipient groups that it uses, in the commit that enrols
// it, so that it can serve with its first view. A control node becomes a member of the others by
// ReconcileGroups, with one commit for each: one commit for all would be too large. For the same reason a
// join removes no member.
func (s *Service) AddToGroups(t *txn.Tx, n *keyring.Node) error {
	nodes := maps.Clone(t.View.Keyring.Nodes)
	nodes[n.ID] = n
	all := desiredMembers(nodes, t.View.Keyring.Groups)
	for _, name := range uses(n) {
		if err := s.addMembers(t, name, all[name]); err != nil {
			return err
		}
	}
	return s.addAffinityKey(t, keyring.AssertionGroup(n.Region, n.RouteSelector))
}

// addAffinityKey makes keyring.SecretAffinity, if a recipient group of a private region lacks it.
func (s *Service) addAffinityKey(t *txn.Tx, group string) error {
	region, _ := keyring.RegionOfGroup(group)
	if !slices.Contains(slices.Collect(t.View.Keyring.PrivateRegions), region) {
		return nil
	}
	if have, err := t.Get(state.SecretPath(group, keyring.SecretAffinity)); err != nil || have != nil {
		return err
	}
	key, err := s.GroupKey(t, group)
	if err != nil {
		return err
	}
	return s.makeSecret(t, key, keyring.SecretAffinity, 32)
}

// addMembers creates a recipient group, or adds the members that are missing.
func (s *Service) addMembers(t *txn.Tx, name string, members map[string][]byte) error {
	a, err := t.Group(name)
	if fault.Is(err, fault.NotFound) {
		return s.createGroup(t, name, members)
	}
	if err != nil {
		return err
	}
	missing, _ := compareMembers(a, members)
	if len(missing) == 0 {
		return nil
	}
	key, err := s.Member.RecipientGroup(a)
	if err != nil {
		return err
	}
	next := *a
	for _, id := range missing {
		if next, err = seal.AddMember(next, key, id, members[id]); err != nil {
			return err
		}
	}
	t.Put(state.PutRecipientGroup(&next))
	return nil
}

func (s *Service) createGroup(t *txn.Tx, name string, members map[string][]byte) error {
	if err := checkNewGroup(t, name); err != nil {
		return err
	}
	a, key, err := seal.NewRecipientGroup(name, members, t.Now)
	if err != nil {
		return err
	}
	t.Put(state.PutRecipientGroup(&a))
	switch {
	case name == keyring.GroupGossip:
		return s.newRing(t, key)
	case name == keyring.GroupProxies:
		return s.makeSecret(t, key, keyring.SecretHandoff, 32)
	case name == keyring.GroupControl:
		return s.makeSecret(t, key, keyring.SecretSignIns, 32)
	case strings.HasPrefix(name, "assert/"):
		region, selector := keyring.RegionOfGroup(name)
		return s.announceAssertion(t, key, region, selector, t.View.Keyring.SigningKeys)
	}
	return nil
}

// RotateRecipientGroup gives a recipient group a new key for the members that it has, and encrypts its
// secrets again. What they hold stays.
func (s *Service) RotateRecipientGroup(ctx context.Context, by, name string) (revision.Revision, error) {
	return s.Act(ctx, "rotate the key of recipient group "+name, func(t *txn.Tx) error {
		a, err := t.Group(name)
		if err != nil {
			return err
		}
		t.Record(action.RotateGroup, by,
			map[string]string{"group": name, "version": strconv.FormatUint(uint64(a.Version+1), 10)})
		return s.rotateRecipients(t, a, desiredMembers(t.View.Keyring.Nodes, t.View.Keyring.Groups)[name])
	})
}

// RotateGroupKeys rotates the keys of recipient groups by schedule.
func (s *Service) RotateGroupKeys(ctx context.Context, v *state.View) error {
	var errs []error
	for name, a := range v.Keyring.Groups {
		if due := nextGroupKey(v, a); due.IsZero() || s.Clock.Confirmed().Before(due) {
			continue
		}
		_, err := s.RotateRecipientGroup(ctx, "leader", name)
		errs = append(errs, err) // one that fails does not stop the others
	}
	return errors.Join(errs...)
}

// nextGroupKey is when a recipient group gets its next key by schedule; zero if there is no schedule.
func nextGroupKey(v *state.View, a *keyring.RecipientGroup) time.Time {
	_, period, _ := v.Config.Settings.SecretRotation()
	if period == 0 {
		return time.Time{}
	}
	return a.RotatedAt.Add(period)
}

// rotateRecipients gives a group a new key for exactly these members. If some are removed, what they could
// read is replaced where the leader makes it itself: an assertion key gets a successor, the hand-off key a
// new value, the rotation of the gossip key begins, and certificates for users are obtained anew.
// All other secrets are encrypted again: as many as fit in this commit, and the rest by Reencrypt.
func (s *Service) rotateRecipients(t *txn.Tx, a *keyring.RecipientGroup, members map[string][]byte) error {
	old, err := s.Member.RecipientGroup(a)
	if err != nil {
		return err
	}
	next, key, err := seal.Rotate(*a, members, t.Now)
	if err != nil {
		return err
	}
	if next, err = seal.KeepEarlierKeys(next, key, old); err != nil {
		return err
	}
	stored, err := t.Secrets(a.Name)
	if err != nil {
		return err
	}
	_, gone := compareMembers(a, members)
	removedRecipients := slices.ContainsFunc(a.Wraps, func(w keyring.Wrap) bool {
		n := t.View.Keyring.Nodes[w.Node]
		return members[w.Node] == nil && (n == nil || n.State == keyring.NodeRevoked)
	})
	for i := range next.EarlierKeys {
		next.EarlierKeys[i].Exposed = next.EarlierKeys[i].Exposed || removedRecipients
	}
	keys := maps.Clone(t.View.Keyring.SigningKeys)
	var rest []*keyring.Secret
	for _, secret := range stored {
		if canWait(secret) {
			rest = append(rest, secret)
			continue
		}
		fresh, err := t.Secret(secret.RecipientGroup, secret.Name)
		if err != nil {
			return err
		}
		k := t.View.Keyring.SigningKeys[secret.Name]
		switch {
		case len(gone) == 0:
		case k != nil && k.Kind == keyring.SigningSSH && !removedRecipients:
			// It stays: servers cannot get a new file whenever a proxy leaves (docs/decisions/0062).
		case a.Name == keyring.GroupGossip && secret.Name == keyring.SecretGossipRing:
			if err := s.beginRing(t, old, key); err != nil {
				return err
			}
			continue
		case a.Name == keyring.GroupProxies && secret.Name == keyring.SecretHandoff,
			secret.Name == keyring.SecretAffinity:
			if err := s.makeSecret(t, key, secret.Name, 32); err != nil {
				return err
			}
			continue
		case k != nil && strings.HasPrefix(a.Name, "assert/") &&
			(removedRecipients || k.State == keyring.SigningAnnounced):
			// The removed node has this key. One that was announced has signed nothing yet, and another one takes its
			// place. One that is in use gets a successor in the ordinary way, below, unless the node was revoked: then
			// it must not be trusted for a moment longer.
			dropped, err := dropAssertionKey(t, k, state.SecretPath(secret.RecipientGroup, secret.Name))
			if err != nil {
				return err
			}
			keys[k.KID] = dropped
			continue
		}
		resealed, err := seal.Reseal(old, key, *fresh, t.Now)
		if err != nil {
			return fmt.Errorf("recipient group %s: secret %s: %w", a.Name, secret.Name, err)
		}
		t.Put(state.PutSecret(&resealed))
		if len(gone) == 0 {
			continue
		}
		if err := renewAssertionKey(t, secret.Name); err != nil {
			return err
		}
	}
	if removedRecipients && strings.HasPrefix(a.Name, "assert/") {
		region, selector := keyring.RegionOfGroup(a.Name)
		// No other key of these proxies is active, so the new one signs at once.
		if err := s.announceAssertion(t, key, region, selector, keys); err != nil {
			return err
		}
	}
	t.Put(state.PutRecipientGroup(&next)) // it takes room in the commit
	b := batch{t: t, group: &next, key: key.WithEarlierKeys(next)}
	if err := b.fill(rest); err != nil {
		return err
	}
	t.Put(state.PutRecipientGroup(&next))
	return nil
}
