package changelog

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	defaultPageSize = 20
	maxPageSize     = 200
	maxListed       = 100 // resources listed per change in a page
)

// List returns one page of changes, newest first.
func List(
	ctx context.Context, s Store, req *iapmeshv1.ListConfigChangesRequest,
) (*iapmeshv1.ListConfigChangesResponse, error) {
	w, err := newWalk(ctx, s)
	if err != nil {
		return nil, err
	}

	matches := func(r *iapmeshv1.ChangedResource) bool {
		return (req.Kind == "" || req.Kind == r.Kind) && (req.Name == "" || req.Name == r.Name)
	}
	want := func(change *iapmeshv1.ConfigChange) bool {
		inPage := req.Before == nil || state.RevisionOf(change.Revision).Before(state.RevisionOf(req.Before))
		return inPage && slices.ContainsFunc(change.Resources, matches)
	}

	page := new(iapmeshv1.ListConfigChangesResponse)
	size := int(min(cmp.Or(req.PageSize, defaultPageSize), maxPageSize))
	for change := range w.changes(want) {
		if len(page.Changes) == size {
			page.NextBefore = page.Changes[size-1].Revision
			return page, nil
		}

		var listed []*iapmeshv1.ChangedResource
		for _, r := range change.Resources {
			if matches(r) && len(listed) < maxListed {
				listed = append(listed, r)
			}
		}
		change.Resources = listed
		page.Changes = append(page.Changes, change)
	}

	page.EndsAt = w.endsAt
	return page, nil
}

// Get returns the change at a revision, with both versions of its resources. The error is NotFound if the
// history has no such change.
func Get(ctx context.Context, s Store, at store.Revision) (*iapmeshv1.ConfigChange, error) {
	w, err := newWalk(ctx, s)
	if err != nil {
		return nil, err
	}

	latest := map[resource.Ref]*iapmeshv1.ConfigChange{} // the most recent later change to each resource
	reached := func(change *iapmeshv1.ConfigChange) bool {
		if !at.Before(state.RevisionOf(change.Revision)) {
			return true
		}

		for _, r := range change.Resources {
			if latest[refOf(r)] == nil {
				latest[refOf(r)] = &iapmeshv1.ConfigChange{Revision: change.Revision, At: change.At,
					By: change.By, Reason: change.Reason, Restore: change.Restore}
			}
		}
		return false
	}

	var found *iapmeshv1.ConfigChange
	for found = range w.changes(reached) {
		break
	}
	switch {
	case found == nil && w.endsAt != nil:
		return nil, fault.New(fault.NotFound, "the history does not reach back to revision %s", at)
	case found == nil || !at.Same(state.RevisionOf(found.Revision)):
		return nil, fault.New(fault.NotFound, "no resource was changed at revision %s", at)
	}

	current := make(map[resource.Ref]*iapmeshv1.ManifestEntry, len(w.current.Entries))
	for _, e := range w.current.Entries {
		current[resource.Ref{Kind: e.Kind, Name: e.Name}] = e
	}

	for _, r := range found.Resources {
		ref := refOf(r)
		r.Owner = current[ref].GetOwner()
		if !bytes.Equal(current[ref].GetHash(), r.HashAfter) {
			r.SupersededBy = latest[ref]
		}

		if r.Before, err = readVersion(ctx, s, ref, r.HashBefore); err != nil {
			return nil, err
		}
		if r.After, err = readVersion(ctx, s, ref, r.HashAfter); err != nil {
			return nil, err
		}
	}
	return found, nil
}

// readVersion returns the version of a resource with the given hash, or nil if the hash is empty.
func readVersion(ctx context.Context, s Store, ref resource.Ref, hash []byte) (*iapmeshv1.Resource, error) {
	if len(hash) != sha256.Size {
		return nil, nil
	}

	entry, err := s.Get(ctx, state.BlobPath([sha256.Size]byte(hash)))
	if err != nil {
		return nil, fmt.Errorf("read version %x of %s: %w", hash[:4], ref, err)
	}

	r := new(iapmeshv1.Resource)
	if proto.Unmarshal(entry.Value, r) != nil || resource.HashOf(ref, r.Spec) != [sha256.Size]byte(hash) {
		return nil, fault.New(fault.Internal, "version %x of %s does not match its hash", hash[:4], ref)
	}
	return r, nil
}

// KeepRevision prepares the state's entries, sorted by key, to be copied to a new engine. The copy gives the
// manifest a new revision, so the latest change would no longer match its audit record. KeepRevision
// therefore adds a past manifest without differences, whose key contains the original revision.
func KeepRevision(entries []store.Entry) []store.Entry {
	find := func(key string) (int, bool) {
		return slices.BinarySearchFunc(entries, key,
			func(e store.Entry, key string) int { return strings.Compare(e.Key, key) })
	}

	m := new(iapmeshv1.Manifest)
	i, exists := find(state.PathManifest)
	if !exists || entries[i].Revision.IsZero() || proto.Unmarshal(entries[i].Value, m) != nil {
		return entries
	}
	key := state.PastManifestPath(entries[i].Revision)
	i, exists = find(key)
	if exists {
		return entries
	}

	// Readers treat ReplacedAt as the time when the manifest took effect. After a restore, that time differs
	// from m.At.
	past := &iapmeshv1.PastManifest{Digest: hashesOf(m).digest(), By: m.By, At: m.At, ReplacedAt: m.At}
	previous := new(iapmeshv1.PastManifest)
	if e := entries[i-1]; strings.HasPrefix(e.Key, state.PrefixPastManifest) &&
		proto.Unmarshal(e.Value, previous) == nil && state.Time(previous.ReplacedAt).After(state.Time(m.At)) {
		past.ReplacedAt = previous.ReplacedAt
	}

	value, err := proto.Marshal(past)
	if err != nil {
		return entries // recovery is more important than preserving the history
	}
	return slices.Concat(entries[:i], []store.Entry{{Key: key, Value: value}}, entries[i:])
}
