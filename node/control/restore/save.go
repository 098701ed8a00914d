package restore

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Save returns the complete state at a single revision that is at least as recent as the call. The recipient
// groups' keys are also encrypted to the opening key, so that the snapshot can be restored even if no node
// survives. If opening is empty, that step is skipped.
func (s *Service) Save(
	ctx context.Context, by string, opening []byte,
) (*iapmeshv1.SnapshotHeader, []store.Entry, error) {
	if _, err := s.RequireLeader(); err != nil {
		return nil, nil, err
	}

	at, err := s.Store.Sync(ctx)
	if err != nil {
		return nil, nil, err
	}
	if err := s.Store.Wait(ctx, at); err != nil {
		return nil, nil, err
	}
	entries, at, err := s.Store.List(ctx, "")
	if err != nil {
		return nil, nil, err
	}

	// Omit receipts, because a restore does not need them.
	entries = slices.DeleteFunc(entries, func(e store.Entry) bool {
		return strings.HasPrefix(e.Key, state.PrefixReceipt)
	})
	v, err := state.Build(entries, at)
	if err != nil {
		s.Logger.Warn("saving a snapshot of a state that this release cannot fully decode", "error", err)
	}

	header := &iapmeshv1.SnapshotHeader{
		MeshId: v.Keyring.Mesh.ID, TrustDomain: v.Keyring.Mesh.TrustDomain, Revision: state.RevisionProto(at),
		Time: state.Stamp(s.WriteTime()), By: by,
	}
	if header.MeshId == "" {
		return nil, nil, fault.New(fault.Internal, "save: the state has no mesh ID")
	}

	for _, name := range slices.Sorted(maps.Keys(v.Keyring.Groups)) {
		if len(opening) == 0 {
			break
		}
		a := v.Keyring.Groups[name]
		key, err := s.Secrets.Member.RecipientGroup(a)
		if err != nil {
			return nil, nil, fault.New(fault.Unavailable, "save: recipient group %s is being updated: try again: %w",
				name, err)
		}
		wrapped, err := seal.WrapForSnapshot(key, opening)
		if err != nil {
			return nil, nil, err
		}
		header.RecipientGroups = append(header.RecipientGroups,
			&iapmeshv1.RecipientGroupWrap{Name: name, Version: a.Version, Wrapped: wrapped})
	}

	if _, err := s.Act(ctx, "save a snapshot", func(t *txn.Tx) error {
		t.Record(action.SaveSnapshot, by, map[string]string{"revision": at.String()})
		return nil
	}); err != nil {
		return nil, nil, err
	}
	return header, entries, nil
}
