// Package keyname decides which provisioning keys a name covers when an administrator revokes, suspends or
// resumes it. Several keys can share a name, because a rotated key's successor inherits the name, and a name
// can be reused once its key is no longer valid. The leader, the CLI and the console all use this package, so
// that they agree. It does no I/O.
package keyname

import (
	"cmp"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// Covered returns the keys that an action on a key ID or name applies to, or a NotFound error. The all map
// holds every key by ID.
//
// An ID covers one key. A name covers its current key, that key's rotation chain (including successors that
// never took over), and every other Usable key with that name. It also covers the keys that were revoked
// together with the current key, so that revoking the name again with a stronger cascade affects the same
// keys.
//
// The current key comes first, and the chain's unusable keys come last.
func Covered(all map[string]*keyring.Key, idOrName string, now time.Time) ([]*keyring.Key, error) {
	if k := all[idOrName]; k != nil {
		return []*keyring.Key{k}, nil
	}

	var named []*keyring.Key
	for _, k := range all {
		if k.Name == idOrName && idOrName != "" {
			named = append(named, k)
		}
	}
	if len(named) == 0 {
		return nil, fault.About(fault.New(fault.NotFound, "there is no key with the id or name %.80q", idOrName),
			diag.Key.Ref(idOrName))
	}
	slices.SortFunc(named, func(a, b *keyring.Key) int {
		return cmp.Or(b.CreatedAt.Compare(a.CreatedAt), cmp.Compare(a.ID, b.ID))
	})

	current := currentKey(all, named)
	chain := map[string]bool{}
	for k := current; k != nil && !chain[k.ID]; k = all[k.Predecessor] {
		chain[k.ID] = true
	}

	var urgent, ended []*keyring.Key
	for _, k := range named {
		switch {
		case k == current:
		case Usable(k, now):
			urgent = append(urgent, k)
		case chain[k.ID] || chain[k.Predecessor]:
			ended = append(ended, k)
		case revokedWith(k, current):
			urgent = append(urgent, k)
		}
	}
	return slices.Concat([]*keyring.Key{current}, urgent, ended), nil
}

// currentKey returns the newest key that is at the end of a rotation chain. named must be sorted newest
// first. That order is used for keys that have no revision.
func currentKey(all map[string]*keyring.Key, named []*keyring.Key) (current *keyring.Key) {
	for _, k := range named {
		before := all[k.Predecessor]
		switch {
		case all[k.Successor] != nil, before != nil && before.Successor != k.ID:
		case current == nil,
			!current.CreatedRevision.IsZero() && current.CreatedRevision.Before(k.CreatedRevision):
			current = k
		}
	}
	return cmp.Or(current, named[0])
}

// revokedWith reports whether a key was revoked together with the current key of its name, or later.
func revokedWith(k, current *keyring.Key) bool {
	switch {
	case k.State != keyring.KeyRevoked || current.State != keyring.KeyRevoked:
		return false
	case k.CascadeRevision.IsZero() || current.CascadeRevision.IsZero(): // older releases revoke only one key
		return false
	}
	return !k.CascadeRevision.Before(current.CascadeRevision)
}

// Usable reports whether a key works or could work in the future. A pending key can be approved, a suspended
// key can be resumed, an exhausted key regains a use when a join goes unconfirmed, and an expired key with a
// schedule gets a successor.
func Usable(k *keyring.Key, now time.Time) bool {
	passed := func(t time.Time) bool { return !t.IsZero() && !now.Before(t.Add(keyring.Skew)) }
	switch {
	case k.State == keyring.KeyRevoked, k.State == keyring.KeyRetired:
		return false
	case k.Successor != "":
		return !passed(k.GraceUntil) && !passed(k.ExpiresAt)
	}
	return k.Scheduled() || k.State != keyring.KeyExpired && !passed(k.ExpiresAt)
}

// Suspend is like keyring.SuspendKey, but accepts a Usable key in any state that keyring.ResumeKey can
// restore. It returns a Conflict error for other keys.
func Suspend(k keyring.Key, reason string, now time.Time) (keyring.Key, error) {
	resumeWouldActivate := k.State == keyring.KeyPending && !k.AwaitsApproval() && !k.Proposed()
	if Usable(&k, now) && k.State != keyring.KeySuspended && !resumeWouldActivate {
		k.State = keyring.KeyActive
	}
	return keyring.SuspendKey(k, reason)
}
