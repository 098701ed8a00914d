package provision

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// cascadeStart is when a cascade began. It tells the nodes that the cascade has not reached from those that
// an owner has released since.
//
// No record says that a node was released, and a leader of 0.6 would not write one. Every release leaves two
// traces, however. The node gets a new StateSince and no reason. And a proxy's session keys are revoked
// before it can be released, and revoked session keys are never deleted.
type cascadeStart struct {
	at        time.Time
	revision  revision.Revision // zero if it is not known
	unsettled []string          // see unsettledNodes
}

// storedStart is the start of the cascade with which a key is revoked. RevokedAt is too early if the key got
// a stronger cascade later, so it prefers the time of a node that was stopped in the same commit.
func storedStart(k *keyring.Key, under []*keyring.Node) cascadeStart {
	start := cascadeStart{at: k.RevokedAt, revision: k.CascadeRevision}
	for _, n := range under {
		if !start.revision.IsZero() && n.StateRevision.Same(start.revision) && n.StateSince.After(start.at) {
			start.at = n.StateSince
		}
	}
	return start
}

// unsettledNodes returns the nodes that could later look released although they were not: nodes that have yet
// to confirm their join, and nodes whose record was dated by a clock that was ahead.
func unsettledNodes(under map[string][]*keyring.Node, now time.Time) (ids []string) {
	for _, nodes := range under {
		for _, n := range nodes {
			if n.State == keyring.NodeEnrolled || n.Trusted() && n.StateSince.After(now) {
				ids = append(ids, n.ID)
			}
		}
	}
	return ids
}

// notReleased reports whether it is certain that no release since the start is in force for a node.
func (c cascadeStart) notReleased(s *keyring.Snapshot, n *keyring.Node) bool {
	keys := s.SigningKeysOf(n.ID)
	survived := func(k *keyring.SigningKey) bool {
		return k.Verifies() && (k.AnnouncedAt.Before(c.at) || !c.revision.Before(k.Revision))
	}
	revoked := func(k *keyring.SigningKey) bool { return k.State == keyring.SigningRevoked }

	return n.State == keyring.NodeQuarantined || n.StateSince.Before(c.at) ||
		slices.ContainsFunc(keys, survived) || n.HasRole(keyring.RoleProxy) && !slices.ContainsFunc(keys, revoked)
}

// released reports whether a node was released since the start. In doubt, it was not.
func (c cascadeStart) released(s *keyring.Snapshot, n *keyring.Node) bool {
	if c.notReleased(s, n) {
		return false
	}

	// The quarantine lies between the start and the node's last change of state.
	revokedSince := func(k *keyring.SigningKey) bool {
		return k.State == keyring.SigningRevoked && c.revision.Before(k.Revision) &&
			!k.StateSince.Before(c.at) && !k.StateSince.After(n.StateSince)
	}
	return slices.ContainsFunc(s.SigningKeysOf(n.ID), revokedSince) ||
		n.State == keyring.NodeActive && n.Reason == "" && n.StateSince.After(c.at) &&
			!slices.Contains(c.unsettled, n.ID)
}

// missedNodes returns the nodes that a key's cascade has certainly not reached, and that still matter: they
// are trusted, can be released, or have valid session keys. While a restore is unconfirmed, that is unknown.
func missedNodes(s *keyring.Snapshot, k *keyring.Key, under []*keyring.Node) (missed []*keyring.Node) {
	if !hasCascade(k) || s.Unconfirmed() != nil {
		return nil
	}

	start := storedStart(k, under)
	for _, n := range under {
		due := n.Trusted() || n.State == keyring.NodeQuarantined && k.Cascade == keyring.CascadeKill ||
			n.State == keyring.NodeLeft && slices.ContainsFunc(s.SigningKeysOf(n.ID), (*keyring.SigningKey).Verifies)
		if due && start.notReleased(s, n) {
			missed = append(missed, n)
		}
	}
	return missed
}

func hasCascade(k *keyring.Key) bool {
	return k.State == keyring.KeyRevoked &&
		(k.Cascade == keyring.CascadeQuarantine || k.Cascade == keyring.CascadeKill)
}

// unfinishedCascades returns the missed nodes by the ID of their key.
func unfinishedCascades(s *keyring.Snapshot) map[string][]*keyring.Node {
	keys := slices.DeleteFunc(slices.Collect(maps.Values(s.Keys)),
		func(k *keyring.Key) bool { return !hasCascade(k) })
	if len(keys) == 0 {
		return nil
	}

	// A node is under both of its keys, and either cascade can have missed it.
	under := map[string][]*keyring.Node{}
	for _, n := range s.Nodes {
		for _, id := range slices.Compact([]string{n.BoundKey, n.ProvisioningKey}) {
			under[id] = append(under[id], n)
		}
	}

	unfinished := map[string][]*keyring.Node{}
	for _, k := range keys {
		if missed := missedNodes(s, k, under[k.ID]); len(missed) > 0 {
			unfinished[k.ID] = missed
		}
	}
	return unfinished
}

// cascadeWarnings reports the cascades that an older release left unfinished. The leader does not finish them
// by itself, because their nodes may have been serving users for months.
func (s *Service) cascadeWarnings(ctx context.Context, v *state.View) (out []*iapmeshv1.Warning) {
	suspects := unfinishedCascades(v.Keyring)
	if len(suspects) == 0 {
		return nil
	}

	ops, _ := s.operations.Unfinished(ctx) // the leader's task logs the error
	for _, op := range ops {
		for _, id := range op.Items {
			delete(suspects, id)
		}
	}

	// An operation may have finished since v.
	newest := s.Source.Followed().Keyring
	for id, missed := range unfinishedCascades(newest) {
		if suspects[id] != nil {
			out = append(out, cascadeWarning(newest.Keys[id], missed))
		}
	}
	return out
}

func cascadeWarning(k *keyring.Key, missed []*keyring.Node) *iapmeshv1.Warning {
	slices.SortFunc(missed, keyring.CompareNodes)
	names, objects := []string{}, []string{diag.Key.Ref(k.ID)}
	for _, n := range missed {
		names, objects = append(names, n.Name), append(objects, diag.Node.Ref(n.ID))
	}

	return &iapmeshv1.Warning{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_UNFINISHED, Subject: k.ID, Since: state.Stamp(k.RevokedAt),
		Objects: objects, Command: fmt.Sprintf("iapmesh revoke key %s --cascade %s", k.ID, k.Cascade),
		Text: fmt.Sprintf("key %s (%s) is revoked, but its cascade %s was interrupted and missed %s: %s. "+
			"Revoke the key again to complete the cascade", k.Name, k.ID, k.Cascade,
			phrase.Count(len(missed), "node"), phrase.Some(names, 3)),
	}
}
