package restore

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// markSuspendedAgain updates the reason of each active key that the plan suspends because it was suspended in
// the snapshot. Otherwise it would look as if an administrator still wanted the key suspended.
func markSuspendedAgain(present, snapshot, planned map[string]*keyring.Key) {
	for id, old := range snapshot {
		wasResumed := old.State == keyring.KeySuspended &&
			present[id] != nil && present[id].State == keyring.KeyActive
		if k := planned[id]; wasResumed && k.State == old.State && k.Reason == old.Reason {
			k.Reason = phrase.Clip(wording.SuspendedAgain+old.Reason, keyring.MaxReason-len("…"))
		}
	}
}

// disabledKeyWarnings returns a warning for each key name whose current key was left suspended by a restore.
// The warning persists across later restores, and clears when the key is resumed, revoked or replaced. There
// are no warnings for keys that an administrator suspended or revoked, or while the restore awaits
// confirmation.
func disabledKeyWarnings(v *state.View, now time.Time) (out []*iapmeshv1.Warning) {
	if v.Keyring.Restoration == nil || v.Keyring.Unconfirmed() != nil {
		return nil
	}

	// A mesh that was recreated from a snapshot may have lost the revocation of any of its keys.
	last := v.Keyring.Restoration.Statement
	recreated := last.Kind == keyring.RestoreSnapshot && last.SeedNode != ""

	for _, k := range v.Keyring.Keys {
		cause, resumable := whyDisabled(k, now)
		if cause == "" {
			continue
		}
		named, err := keyname.Covered(v.Keyring.Keys, cmp.Or(k.Name, k.ID), now)
		if err != nil || named[0].ID != k.ID {
			continue
		}

		effect := "nodes cannot join with it"
		if k.Service != "" {
			effect = "service " + k.Service + " cannot use it"
		}
		text := fmt.Sprintf("a restore left key %s (%s) suspended, so %s: %s. %s",
			k.Name, k.ID, effect, cause, keyRemedy(k, resumable && !recreated))
		if k.Service != "" && v.Config.Services[k.Service] == nil {
			text += ". The configuration has no Service " + k.Service + ", so apply that first"
		}

		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY, Subject: k.ID,
			Text: text, Command: "iapmesh describe key " + k.ID})
	}

	slices.SortFunc(out, func(a, b *iapmeshv1.Warning) int { return cmp.Compare(a.Text, b.Text) })
	return out
}

// whyDisabled explains why a restore suspended a key that would otherwise work, or returns "". A key is
// resumable only if it was trusted right before the restore: a key that was rotated out or excluded may have
// leaked.
func whyDisabled(k *keyring.Key, now time.Time) (cause string, resumable bool) {
	if k.State != keyring.KeySuspended || k.Successor != "" {
		return "", false
	}

	switch restore := restorationIn(k.Reason); {
	case wording.IsRotatedOut(k.Reason): // warn even if the key has expired, since its successor may not have
		return "it was rotated out, and the restored state lacks that rotation", false
	case !keyname.Usable(k, now):
		return "", false
	case k.Reason == restore.HeldByRestore(), k.Reason == keyname.Excluded:
		return "an owner excluded it", false
	case k.Reason == restore.Reason():
		return "the restore that held it back was never confirmed", false
	case k.Reason == restore.Unlisted():
		return "it was created after the snapshot, at " + phrase.Time(k.CreatedAt) + " by " + k.CreatedBy, true
	case wording.IsSuspendedAgain(k.Reason):
		return "it was suspended in the snapshot and only resumed later", true
	}
	return "", false
}

// keyRemedy returns advice on how to fix a disabled key. It refers to the key by ID, because resuming by name
// would also resume its rotated-out predecessors.
func keyRemedy(k *keyring.Key, resumable bool) string {
	revoke := "iapmesh revoke key " + k.ID
	if k.Service == "" {
		revoke += " --cascade keep"
	}
	if resumable {
		return fmt.Sprintf(`If you trust the key, run "iapmesh suspend key %s --undo". Otherwise, revoke it`, k.ID)
	}

	settings := "name and restrictions"
	if k.Scheduled() {
		settings = "name, restrictions and schedule"
	}
	return fmt.Sprintf("Run %q, then issue and deploy a new key with the same %s", revoke, settings)
}
