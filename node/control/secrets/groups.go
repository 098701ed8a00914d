package secrets

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// ReconcileGroups brings the membership of every recipient group up to date. Removing a member gives the
// group a new key. That happens immediately, or after DepartureDelay if the member left in an orderly way.
func (s *Service) ReconcileGroups(ctx context.Context, v *state.View) error {
	var errs []error
	for _, needs := range s.survey(v.Keyring) {
		errs = append(errs, s.reconcileGroup(ctx, v, needs)) // continue with the other groups after an error
	}
	return errors.Join(append(errs, s.deleteUnusedWraps(ctx, v))...)
}

func (s *Service) reconcileGroup(ctx context.Context, v *state.View, needs groupNeeds) (err error) {
	name := needs.name
	switch {
	case needs.urgent(),
		needs.worst == leftInOrder && !s.Clock.Confirmed().Before(needs.replaceAt(v.Keyring.Groups[name])):
		err = s.removeFormerMembers(ctx, name)
	// Rotate the group's key, which moves the wrapped keys out of the group's record and into separate records.
	case needs.inline:
		_, err = s.RotateRecipientGroup(ctx, "leader", name)
	case needs.lacksMembers:
		_, err = s.Act(ctx, "update recipient group "+name, func(t *txn.Tx) error {
			t.Upkeep(action.OfKeys)
			if err := s.addMembers(t, name, membersOf(t.View.Keyring, name)); err != nil {
				return err
			}
			return s.addAffinityKey(t, name)
		})
	default:
		return s.deleteEndedGraces(ctx, v, name)
	}

	if err == nil {
		s.Logger.Info("updated the members of a secret encryption group", "group", name, "removed", len(needs.gone))
	}
	return err
}

// AddToGroups adds a joining node to the recipient groups that it uses. It runs in the commit that enrolls
// the node, so that the node can serve from its first view. ReconcileGroups later adds a control node to the
// remaining groups, one commit per group, because a single commit would be too large. For the same reason, a
// join never removes members.
func (s *Service) AddToGroups(t *txn.Tx, n *keyring.Node) error {
	if !n.Trusted() {
		return nil
	}
	for _, name := range n.RecipientGroups() {
		members := []*keyring.Node{n}
		if t.View.Keyring.Groups[name] == nil {
			others := membersOf(t.View.Keyring, name)
			members = append(slices.DeleteFunc(others, func(o *keyring.Node) bool { return o.ID == n.ID }), n)
		}
		if err := s.addMembers(t, name, members); err != nil {
			return err
		}
	}
	return s.addAffinityKey(t, keyring.AssertionGroup(n.Region, n.RouteSelector))
}

// addAffinityKey creates keyring.SecretAffinity if the group belongs to a private region and does not have it
// yet.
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

// addMembers adds any missing members to a recipient group, creating the group if necessary.
func (s *Service) addMembers(t *txn.Tx, name string, members []*keyring.Node) error {
	a, err := t.Group(name)
	if fault.Is(err, fault.NotFound) {
		return s.createGroup(t, name, members)
	}
	if err != nil {
		return err
	}

	missing := withoutWrap(a, members)
	if len(missing) == 0 {
		return nil
	}

	key, err := s.Member.RecipientGroup(a)
	if err != nil {
		return err
	}

	missing = missing[:min(len(missing), txn.BatchSize*wrapsPerRecord)] // the next pass adds the rest
	wraps, err := wrapFor(key, missing)
	if err != nil {
		return err
	}
	putWraps(t, a, wraps)
	return nil
}

func (s *Service) createGroup(t *txn.Tx, name string, members []*keyring.Node) error {
	if err := checkNewGroup(t, name); err != nil {
		return err
	}
	a, key, err := seal.NewRecipientGroup(name, sealingKeys(members), t.Now)
	if err != nil {
		return err
	}

	wraps := a.Wraps
	a.Wraps = nil
	putWraps(t, &a, wraps)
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
