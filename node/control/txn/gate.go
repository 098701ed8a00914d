package txn

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// Moved reports whether the mesh has migrated, or is about to migrate, to another storage engine. The current
// engine is then read-only, and the age of its state is unknown.
func (w *Writer) Moved() bool {
	v := w.Source.Load()
	return v != nil && v.Revision.Epoch < v.Keyring.Mesh.EngineEpoch
}

// mayWrite refuses writes to an engine that the mesh has migrated away from. It guards the mesh record, so
// that no commit can follow the commit that starts the migration.
func (t *Tx) mayWrite() error {
	if t.Moves || t.Writes() == 0 {
		return nil
	}
	m, err := t.Mesh()
	if err == nil && t.View.Revision.Epoch < m.EngineEpoch {
		return fault.New(fault.Unavailable, "the mesh is migrating to another storage engine (iapmesh migrate "+
			"store): it is read-only until the control nodes are restarted with the new engine")
	}
	return err
}

// restoreGate refuses any commit that reinstates denied access while a restore is unconfirmed, because it
// would bypass the list that an administrator has to confirm. Commits that only restrict access are always
// allowed. Commits that grant access guard the restore record, so that none can slip through while a restore
// starts.
func (t *Tx) restoreGate() error {
	if t.Listed {
		return nil
	}
	grantsAccess, err := t.grantsAccess()
	if err != nil || !grantsAccess {
		return err
	}

	r, err := t.Restoration()
	if fault.Is(err, fault.NotFound) {
		return nil
	}
	if err != nil {
		return err
	}

	if closed := (&keyring.Contents{Restoration: r}).Closed(); closed != nil {
		// Return Conflict rather than Unavailable, so that clients do not retry.
		return fault.New(fault.Conflict, "the change would restore access that is currently denied: %w", closed)
	}
	return nil
}

// grantsAccess reports whether the commit allows access that is currently denied.
func (t *Tx) grantsAccess() (bool, error) {
	before := &t.View.Keyring.Contents
	for path := range t.puts {
		switch {
		case strings.HasPrefix(path, state.PrefixLifted):
			return true, nil
		case strings.HasPrefix(path, state.PrefixKey):
			k, err := t.Key(strings.TrimPrefix(path, state.PrefixKey)) // returns the value being written
			if err != nil || keyring.KeyGrantsAccess(before.Keys[k.ID], k) {
				return true, err
			}
		case strings.HasPrefix(path, state.PrefixNode):
			n, err := t.Node(strings.TrimPrefix(path, state.PrefixNode))
			if err != nil || keyring.NodeGrantsAccess(before.Node(n.ID), n) {
				return true, err
			}
		}
	}

	for path := range t.deletes {
		rest, ok := strings.CutPrefix(path, state.PrefixRevocation)
		if !ok {
			continue
		}
		kind, value, _ := strings.Cut(rest, "/")
		if r := before.Revocations[keyring.RevocationKind(kind)][value]; r == nil || !r.Over(t.Now) {
			return true, nil
		}
	}
	return false, nil
}
