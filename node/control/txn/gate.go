package txn

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// Moved reports whether the mesh has moved to another engine, or is about to: this one takes no more changes.
// How old its state is cannot be known then.
func (w *Writer) Moved() bool {
	v := w.Source.Load()
	return v != nil && v.Revision.Epoch < v.Keyring.Mesh.EngineEpoch
}

// mayWrite refuses to change an engine that the mesh has left. The guard on the record lets no other commit
// come after that one.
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

// restoreGate refuses, while a restore is unconfirmed, every commit that would accept again what is refused
// now: it would bypass the list that an administrator has to confirm. A commit that refuses more is always
// allowed. The record of the restore guards the commits that accept something, so that none can pass while
// a restore begins.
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
		// Not Unavailable: no program should try this again.
		return fault.New(fault.Conflict, "the change would restore access that is currently denied: %w", closed)
	}
	return nil
}

// grantsAccess reports whether the commit accepts what was refused until now.
func (t *Tx) grantsAccess() (bool, error) {
	before := &t.View.Keyring.Contents
	for path := range t.puts {
		switch {
		case strings.HasPrefix(path, state.PrefixLifted):
			return true, nil
		case strings.HasPrefix(path, state.PrefixKey):
			k, err := t.Key(strings.TrimPrefix(path, state.PrefixKey)) // as it is put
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
