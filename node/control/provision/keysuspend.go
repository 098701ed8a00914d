package provision

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// SuspendKey suspends the key with the given ID, or all keys with the given name, until they are resumed. It
// returns the first key that it changed.
func (s *Service) SuspendKey(
	ctx context.Context, by, ref, reason string,
) (*keyring.Key, revision.Revision, error) {
	return firstKey(s.suspendKeys(ctx, by, ref, reason))
}

// ResumeKey undoes SuspendKey. Each key returns to its previous state in the rotation.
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
	return s.moveKeys(ctx, suspension(reason), by, ref)
}

func (s *Service) resumeKeys(ctx context.Context, by, ref string) ([]*keyring.Key, revision.Revision, error) {
	return s.moveKeys(ctx, resumption(), by, ref)
}

// keyMove is a key state transition requested by an administrator: a suspension or a resumption.
type keyMove struct {
	action             action.Action
	kind, verb, reason string
	// apply returns k after the transition, or a Conflict error if the transition does not apply to k.
	apply func(t *txn.Tx, k keyring.Key, current bool) (keyring.Key, error)
}

func suspension(reason string) keyMove {
	suspend := func(t *txn.Tx, k keyring.Key, _ bool) (keyring.Key, error) {
		restore := t.View.Keyring.Unconfirmed()
		if restore != nil && k.State == keyring.KeySuspended && k.Reason == restore.Reason() {
			// The restore has suspended this key, and confirming the restore would resume it. Treat the key as
			// active, so that it is suspended again with the administrator's reason.
			k.State = keyring.KeyActive
		}
		return keyname.Suspend(k, reason, t.Now)
	}
	return keyMove{action.SuspendKey, operation.SuspendKey, "suspend", reason, suspend}
}

func resumption() keyMove {
	resume := func(t *txn.Tx, k keyring.Key, current bool) (keyring.Key, error) {
		known := t.View.Keyring
		after, err := keyring.ResumeKey(k, known.Keys[k.Predecessor], t.Now)
		if slices.Contains(k.Grants, keyring.RoleControl) && (current || err == nil) {
			err = cmp.Or(txn.RequireOwner(t.Ctx, "resume a key that grants control"), err)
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
	return keyMove{action.ResumeKey, operation.ResumeKey, "resume", "", resume}
}

// due applies the transition to keys and returns the changed keys. conflict explains why the first skipped
// key was skipped. current is the ID of the key that the request refers to, if that key is among keys.
func (m keyMove) due(t *txn.Tx, keys []*keyring.Key, current string) (due []*keyring.Key, conflict, _ error) {
	for _, k := range keys {
		after, err := m.apply(t, *k, k.ID == current)
		switch {
		case fault.Is(err, fault.Conflict):
			conflict = cmp.Or(conflict, err)
		case err != nil:
			return nil, nil, err
		default:
			due = append(due, &after)
		}
	}
	return due, conflict, nil
}

// moveKeys applies m to the keys that ref refers to, and returns the changed keys. On success, there is at
// least one.
func (s *Service) moveKeys(
	ctx context.Context, m keyMove, by, ref string,
) ([]*keyring.Key, revision.Revision, error) {
	var current string
	var ordered *iapmeshv1.Operation
	run := s.operations.Start(ctx, func(t *txn.Tx) (*iapmeshv1.Operation, error) {
		covered, err := s.coveredKeys(t, ref)
		if err != nil {
			return nil, err
		}

		current = covered[0].ID
		due, conflict, err := m.due(t, covered, current)
		if len(due) == 0 {
			return nil, cmp.Or(err, conflict)
		}

		op := operation.New(t, m.kind, by, ref, current)
		op.Items, op.Reason, op.Command = keyIDs(due), m.reason, []string{"suspend", "key", ref}
		if m.kind == operation.ResumeKey {
			op.Command = append(op.Command, "--undo")
		}
		ordered = proto.CloneOf(op)
		return op, nil
	})
	defer run.End()

	step := func(t *txn.Tx, op *iapmeshv1.Operation) (bool, error) {
		if run.Op == nil { // a repeated request starts over, since keys may have been added or changed back
			proto.Reset(op)
			proto.Merge(op, ordered)
		}
		return s.moveBatch(t, run, op, current)
	}
	for run.More() {
		if err := run.Next(ctx, m.verb+" key", s.Act, step); err != nil {
			return nil, run.At, err
		}
	}

	moved, err := s.committedKeys(run.Op.Items)
	if err == nil && len(moved) == 0 { // a retry whose keys did not fit in the receipt
		moved, err = keyname.Covered(s.Source.Followed().Keyring.Keys, ref, s.WriteTime())
	}
	return moved, run.At, err
}

// continueSuspension finishes an interrupted suspension in the leader's background task.
func (s *Service) continueSuspension(ctx context.Context, run *operation.Run) error {
	for run.More() {
		err := run.Next(ctx, "suspend key", s.Act, func(t *txn.Tx, op *iapmeshv1.Operation) (bool, error) {
			if !anyKey(t, op.Items[:op.Done], isSuspended) { // the suspension has since been undone
				return false, nil
			}
			return s.moveBatch(t, run, op, "")
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// reportResumption handles an interrupted resumption in the leader's background task. It does not resume any
// keys, because the request to grant access may be outdated. It only keeps the warning active while some keys
// are resumed and others are still suspended.
func (s *Service) reportResumption(ctx context.Context, run *operation.Run) error {
	return run.Next(ctx, "resume key", s.Act, func(t *txn.Tx, op *iapmeshv1.Operation) (bool, error) {
		resumed := func(k *keyring.Key) bool { return !isSuspended(k) && keyname.Usable(k, t.Now) }
		if anyKey(t, op.Items[:op.Done], resumed) && anyKey(t, op.Items[op.Done:], isSuspended) {
			return true, fault.New(fault.Conflict, "some keys are still suspended, and the leader does not "+
				"restore access by itself: run the command again")
		}
		return false, nil
	})
}

func isSuspended(k *keyring.Key) bool { return k.State == keyring.KeySuspended }

func anyKey(t *txn.Tx, ids []string, is func(*keyring.Key) bool) bool {
	return slices.ContainsFunc(ids, func(id string) bool {
		k := t.View.Keyring.Keys[id]
		return k != nil && is(k)
	})
}

// moveBatch changes the next keyBatch keys of an operation.
func (s *Service) moveBatch(
	t *txn.Tx, run *operation.Run, op *iapmeshv1.Operation, current string,
) (more bool, _ error) {
	m := resumption()
	if op.Kind == operation.SuspendKey {
		m = suspension(op.Reason)
	}

	batch, more := operation.Take(op, keyBatch)
	keys, err := s.committedKeys(batch)
	if err != nil {
		return false, err
	}
	due, _, err := m.due(t, keys, current)
	if err != nil {
		return false, err
	}

	for _, k := range due {
		if _, err := t.Key(k.ID); err != nil { // guards the commit against concurrent changes
			return false, err
		}
		t.Put(state.PutKey(k))
		t.Record(m.action, op.By, run.Detail(
			map[string]string{"key": k.ID, "name": k.Name, "reason": m.reason, "state": string(k.State)}))
	}
	return more, nil
}
