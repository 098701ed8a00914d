// Package changelog reads the history of the configuration from the replicated state.
//
// The state has the current manifest and, for each earlier manifest, its differences from the next one. The
// key of a past manifest is the revision at which that manifest was written. The package walks these records
// backward, so the newest changes cost the same however long the history is.
//
// A record can be missing: release 0.1 wrote none, and a commit omits a record that is too large. The history
// ends at the first gap, and a change is returned only if the configurations before and after it match their
// recorded digests.
//
// The same records tell what each writer last applied, which Compare uses to find reverts, and who manages
// each resource, which Writers and Handovers report.
//
// Callers check permissions and hide private keys.
//
// Compare reports no revert for a writer's first apply since a gap, unless a Service has applied the
// resource. Nor does it report a route that reuses only the name of a deleted route, a new name of a resource
// that an earlier change deleted, or a scalar value that neither writer had. An edit in a console form is a
// revert only if it restores the whole resource.
//
// Compare also reports some intended changes: reusing the name of a resource other than a route that another
// writer deleted; a new rule with conditions that another writer had changed, even for another group;
// rewording another writer's line of Cedar; merging two rules for one group; and returning to Terraform's
// earlier value after a run without changes, which is not recorded.
package changelog

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"iter"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Store is the replicated state of a control node.
type Store interface {
	Get(ctx context.Context, key string) (store.Entry, error)
	ListBackward(ctx context.Context, prefix string) (iter.Seq[store.Entry], error)
}

// hashes represents a configuration by the hash of each resource.
type hashes map[resource.Ref][sha256.Size]byte

func hashesOf(m *iapmeshv1.Manifest) hashes {
	h := make(hashes, len(m.Entries))
	for _, e := range m.Entries {
		h.set(resource.Ref{Kind: e.Kind, Name: e.Name}, e.Hash)
	}
	return h
}

// set stores a resource's hash, or removes the resource if the hash is empty.
func (h hashes) set(ref resource.Ref, hash []byte) {
	if len(hash) == sha256.Size {
		h[ref] = [sha256.Size]byte(hash)
	} else {
		delete(h, ref)
	}
}

func (h hashes) digest() []byte {
	digest := resource.Digest(h)
	return digest[:]
}

// walk moves from the current configuration to earlier ones. It can be used once.
type walk struct {
	current *iapmeshv1.Manifest
	records iter.Seq[store.Entry] // the past manifests, newest first

	// These fields describe the configuration that the walk has reached.
	hashes   hashes
	digest   []byte // the digest recorded in the history
	verified bool   // hashes is known to match digest
	revision store.Revision
	by       string
	at       time.Time
	passed   step // the step that replaced this configuration

	endsAt *iapmeshv1.Revision // set when the walk stops at a gap
}

func newWalk(ctx context.Context, s Store) (*walk, error) {
	entry, err := s.Get(ctx, state.PathManifest)
	if err != nil && !fault.Is(err, fault.NotFound) {
		return nil, err
	}
	current := new(iapmeshv1.Manifest)
	if err := proto.Unmarshal(entry.Value, current); err != nil {
		return nil, fault.New(fault.Internal, "decode %s: %w", entry.Key, err)
	}

	records, err := s.ListBackward(ctx, state.PrefixPastManifest)
	if err != nil {
		return nil, err
	}

	h := hashesOf(current)
	return &walk{current: current, records: records, hashes: h, digest: h.digest(), verified: true,
		revision: withoutTerm(entry.Revision), by: current.By, at: state.Time(current.At)}, nil
}

// changes yields the changes that want selects, newest first. Only those are verified, because computing a
// digest takes time proportional to the size of the configuration.
func (w *walk) changes(want func(*iapmeshv1.ConfigChange) bool) iter.Seq[*iapmeshv1.ConfigChange] {
	return func(yield func(*iapmeshv1.ConfigChange) bool) {
		gap := false
		for entry := range w.records {
			if w.isAhead(entry) {
				continue
			}

			change, ok := w.back(entry, want)
			if !ok {
				gap = true
				break
			}
			if change != nil && !yield(change) {
				return
			}
		}
		if !gap && w.unconfigured() {
			return
		}

		w.endsAt = state.RevisionProto(w.revision)
		if baseline := w.baseline(); want(baseline) && w.verify() {
			yield(baseline)
		}
	}
}

// isAhead reports whether a record was committed after the walk read the manifest.
func (w *walk) isAhead(entry store.Entry) bool {
	return !w.revision.IsZero() && entry.Key >= state.PastManifestPath(w.revision)
}

// back moves the walk to the previous configuration, and returns the change between the two if want selects
// it. If entry is not the record of the previous configuration, back reports false and does not move.
func (w *walk) back(
	entry store.Entry, want func(*iapmeshv1.ConfigChange) bool,
) (_ *iapmeshv1.ConfigChange, ok bool) {
	// If a restore has deleted the manifest, no manifest has the restore's revision. Take the revision from the
	// history record that the restore wrote.
	if w.unconfigured() && (w.revision.IsZero() || entry.Revision.Before(w.revision)) {
		w.revision = withoutTerm(entry.Revision)
	}

	past := new(iapmeshv1.PastManifest)
	written, err := revision.Parse(strings.TrimPrefix(entry.Key, state.PrefixPastManifest))
	if err != nil || proto.Unmarshal(entry.Value, past) != nil {
		return nil, false
	}

	// A record is committed together with the next manifest, so a record older than that manifest means that
	// one is missing. Digests do not reveal the gap if both changes affect the same resources. Times are
	// compared too, because copying the state to a new engine resets the revisions of all entries.
	if entry.Revision.Before(w.revision) || state.Time(past.ReplacedAt).Before(w.at) {
		return nil, false
	}

	// A manifest is also rewritten without a change to any resource, for example to record a new owner.
	change := w.changeFrom(past)
	changed := len(change.Resources) > 0
	wanted := changed && want(change)
	if changed && !w.revert(change, wanted) {
		return nil, false
	}

	w.revision, w.by, w.at = written, past.By, state.Time(past.At)
	w.passed = step{change, past}
	if !wanted {
		return nil, true
	}
	return change, true
}

// revert undoes a change in w.hashes and reports whether it succeeded. If verify is set, it fails unless the
// digests before and after the change both match.
func (w *walk) revert(change *iapmeshv1.ConfigChange, verify bool) bool {
	if verify && !w.verify() {
		return false
	}

	for _, r := range change.Resources {
		w.hashes.set(refOf(r), r.HashBefore)
	}
	if verify && !bytes.Equal(w.hashes.digest(), change.DigestBefore) {
		for _, r := range change.Resources {
			w.hashes.set(refOf(r), r.HashAfter)
		}
		return false
	}

	w.digest, w.verified = change.DigestBefore, verify
	return true
}

func (w *walk) verify() bool { return w.verified || bytes.Equal(w.hashes.digest(), w.digest) }

// unconfigured reports whether the walk has reached a time when the mesh had no manifest.
func (w *walk) unconfigured() bool { return len(w.hashes) == 0 && w.at.IsZero() }

// changeFrom describes the change from past to the configuration that the walk has reached.
func (w *walk) changeFrom(past *iapmeshv1.PastManifest) *iapmeshv1.ConfigChange {
	change := &iapmeshv1.ConfigChange{Revision: state.RevisionProto(w.revision), At: past.ReplacedAt, By: w.by,
		Reason: past.ReplacedBecause, DigestBefore: past.Digest, DigestAfter: w.digest}
	if state.Time(past.ReplacedAt).After(w.at) { // a restored manifest keeps its original author and time
		change.Restore, change.By = true, ""
	}

	for _, e := range past.Differences {
		r := &iapmeshv1.ChangedResource{Kind: e.Kind, Name: e.Name, Action: "update", HashBefore: e.Hash}
		if hash, exists := w.hashes[refOf(r)]; exists {
			r.HashAfter = hash[:]
		}

		switch {
		case bytes.Equal(r.HashBefore, r.HashAfter):
			continue
		case len(r.HashBefore) == 0:
			r.Action = "create"
		case len(r.HashAfter) == 0:
			r.Action = "delete"
		}
		change.Resources = append(change.Resources, r)
	}

	sortAndCount(change)
	return change
}

// baseline describes the configuration that the walk has reached, when the previous one is unknown.
func (w *walk) baseline() *iapmeshv1.ConfigChange {
	change := &iapmeshv1.ConfigChange{Revision: state.RevisionProto(w.revision), At: state.Stamp(w.at),
		By: w.by, Baseline: true, DigestAfter: w.digest}
	for ref, hash := range w.hashes {
		change.Resources = append(change.Resources,
			&iapmeshv1.ChangedResource{Kind: ref.Kind, Name: ref.Name, Action: "present", HashAfter: hash[:]})
	}

	sortAndCount(change)
	return change
}

func sortAndCount(change *iapmeshv1.ConfigChange) {
	slices.SortFunc(change.Resources, func(a, b *iapmeshv1.ChangedResource) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
	change.ResourceCount = uint32(len(change.Resources))
}

func refOf(r *iapmeshv1.ChangedResource) resource.Ref {
	return resource.Ref{Kind: r.Kind, Name: r.Name}
}

// withoutTerm returns r without its term, as revisions appear in the keys of past manifests.
func withoutTerm(r store.Revision) store.Revision {
	return store.Revision{Epoch: r.Epoch, Index: r.Index}
}
