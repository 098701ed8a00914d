package provision

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keyname"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// SuspendKey stops the use of the key with an id, or of all keys that a name covers, until they are resumed.
// It returns the first key that has changed.
func (s *Service) SuspendKey(
	ctx context.Context, by, ref, reason string,
) (*keyring.Key, revision.Revision, error) {
	return firstKey(s.suspendKeys(ctx, by, ref, reason))
}

// ResumeKey undoes SuspendKey. Each key returns to its place in the rotation.
func (s *Service) ResumeKey(ctx context.Context, by, ref string) (*keyring.Key, revision.Revision, error) {
	return firstKey(s.resumeKeys(ctx, by, ref))
}

func firstKey(keys []*keyring.Key, at revision.Revision, err error) (*keyring.Key, revision.Revision, error) {
	if err != nil {
		return nil, at, err
	}
	return keys[0], at, nil
}

func (s *Service) suspendKeys(
	ctx context.Context, by, ref, reason string,
) ([]*keyring.Key, revision.Revision, error) {
	suspend := func(t *txn.Tx, k keyring.Key, _ bool) (keyring.Key, error) {
		restore := t.View.Keyring.Unconfirmed()
		if restore != nil && k.State == keyring.KeySuspended && k.Reason == restore.Reason() {
			k.State = keyring.KeyActive // the confirmation would release it, unless it gets another reason
		}
		return keyname.Suspend(k, reason, t.Now)
	}
	return s.moveKeys(ctx, by, keyMove{action.SuspendKey, ref, "suspend", reason, suspend})
}

func (s *Service) resumeKeys(ctx context.Context, by, ref string) ([]*keyring.Key, revision.Revision, error) {
	resume := func(t *txn.Tx, k keyring.Key, current bool) (keyring.Key, error) {
		known := t.View.Keyring
		after, err := keyring.ResumeKey(k, known.Keys[k.Predecessor], t.Now)
		if slices.Contains(k.Grants, keyring.RoleControl) && (current || err == nil) {
			err = cmp.Or(txn.RequireOwner(ctx, "resume a key that grants control"), err)
		}
		if err != nil {
			return k, err
		}

		if r := known.Restoration; !current && r != nil && k.Reason == r.HeldByRestore() {
			return k, fault.New(fault.Conflict, "key %s: resume: an owner excluded it from a restore: specify "+
				"the key by ID", k.ID)
		}
		if open := known.OpenProposal(k.Predecessor); after.Proposed() && open != nil {
			return k, fault.New(fault.Conflict, "key %s: resume: its rotator has proposed %s instead: "+
				"revoke this key", k.ID, open.ID)
		}
		return after, nil
	}
	return s.moveKeys(ctx, by, keyMove{action.ResumeKey, ref, "resume", "", resume})
}

// keyMove is a change of state that an administrator asks for.
type keyMove struct {
	action            action.Action
	key, verb, reason string
	// to returns a Conflict error for a key to which the change does not apply.
	to func(t *txn.Tx, k keyring.Key, current bool) (keyring.Key, error)
}

// plan returns the covered keys that are still to change, as they are afterwards. If the change applies to
// none at all, it returns the reason of the current key.
func (m keyMove) plan(t *txn.Tx, covered, moved []*keyring.Key) (due []*keyring.Key, _ error) {
	var conflict error
	for i, k := range covered {
		after, err := m.to(t, *k, i == 0)
		switch {
		case fault.Is(err, fault.Conflict):
			conflict = cmp.Or(conflict, err)
		case err != nil:
			return nil, err
		case !slices.ContainsFunc(moved, func(done *keyring.Key) bool { return done.ID == k.ID }):
			due = append(due, &after)
		}
	}

	if len(due)+len(moved) == 0 {
		return nil, conflict
	}
	return due, nil
}

// moveKeys returns the keys that have changed, at least one.
func (s *Service) moveKeys(
	ctx context.Context, by string, m keyMove,
) (moved []*keyring.Key, at revision.Revision, err error) {
	var earlier []*keyring.Key
	for more := true; more; {
		var covered, due []*keyring.Key
		at, err = s.Act(ctx, m.verb+" key", func(t *txn.Tx) (err error) {
			if covered, err = s.coveredKeys(t, m.key, earlier); err != nil {
				return err
			}
			if due, err = m.plan(t, covered, moved); err != nil {
				return err
			}

			due, more = due[:min(len(due), keyBatch)], len(due) > keyBatch
			for _, k := range due {
				if _, err := t.Key(k.ID); err != nil { // guards it
					return err
				}
				t.Put(state.PutKey(k))
				t.Record(m.action, by,
					map[string]string{"key": k.ID, "name": k.Name, "reason": m.reason, "state": string(k.State)})
			}
			return nil
		})
		if err != nil && len(moved) > 0 {
			err = fmt.Errorf("only %d of the keys were changed: run the command again: %w", len(moved), err)
		}
		if err != nil {
			return nil, at, err
		}
		earlier, moved = covered, append(moved, due...)
	}
	return moved, at, nil
}
