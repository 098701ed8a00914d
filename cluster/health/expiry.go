package health

import (
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// JoinKeyWarnings returns a warning for each join key that has uses left, but has expired or is in the last
// quarter of its lifetime. New machines, and machines with a new disk, need such a key to join. The warning
// clears when the key is rotated or revoked, or has no nodes left.
func JoinKeyWarnings(s *keyring.Snapshot, now time.Time) (out []*iapmeshv1.Warning) {
	bound := map[string][]string{}
	for _, n := range s.TrustedNodes() {
		bound[n.BoundKey] = append(bound[n.BoundKey], n.Name)
	}

	for id, nodes := range bound {
		k := s.Keys[id]
		if k == nil || !isForLaterJoins(k) || k.ExpiresAt.Sub(now) >= k.ExpiresAt.Sub(k.NotBefore)/4 {
			continue
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY, Subject: k.ID, Command: "iapmesh rotate key " + k.ID,
			Text: fmt.Sprintf("join key %s (%s) %s. Its nodes (%s) keep working, but new machines and machines "+
				"with a new disk cannot join with an expired key. Rotate it or, if no more machines will join, revoke "+
				"it with --cascade keep",
				k.Name, k.ID, describeExpiry(k.ExpiresAt, now), Some(nodes)),
		})
	}
	return out
}

// isForLaterJoins reports whether k is meant for future joins, and only expiry would prevent them. It
// excludes keys with a rotation schedule, which have their own warning, and the bootstrap key, which is meant
// to expire after a day.
func isForLaterJoins(k *keyring.Key) bool {
	first := keyring.BootstrapRequest(nil, "", k.NotBefore)
	oneOff := k.Name == first.Name && k.MaxUses == *first.MaxUses &&
		k.ExpiresAt.Sub(k.NotBefore) <= keyring.DefaultKeyTTL
	return (k.State == keyring.KeyActive || k.State == keyring.KeyExpired) && !oneOff && !k.Scheduled() &&
		(k.MaxUses == 0 || k.Uses < k.MaxUses)
}

// OwnerWarnings returns a warning if the owner profile with the latest expiry has expired or is in the last
// quarter of its lifetime.
func OwnerWarnings(s *keyring.Snapshot, now time.Time) []*iapmeshv1.Warning {
	var last *keyring.Admin
	for _, a := range s.Admins {
		if a.Role == keyring.Owner && a.RevokedAt.IsZero() && (last == nil || a.ExpiresAt.After(last.ExpiresAt) ||
			a.ExpiresAt.Equal(last.ExpiresAt) && a.ID < last.ID) {
			last = a
		}
	}
	if last == nil || last.ExpiresAt.Sub(now) >= keyring.AdminLife/4 {
		return nil
	}

	w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE, Subject: last.Name,
		Command: "iapmesh renew admin",
		Text: fmt.Sprintf("the profile of owner %s %s, and no other owner's profile is valid for longer", last.Name,
			describeExpiry(last.ExpiresAt, now))}
	if !now.Before(last.ExpiresAt) {
		w.Command = "iapmesh recover admin --help"
	}
	return []*iapmeshv1.Warning{w}
}

func describeExpiry(at, now time.Time) string {
	if now.Before(at) {
		return "expires at " + phrase.Time(at)
	}
	return "expired at " + phrase.Time(at)
}
