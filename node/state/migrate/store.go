package migrate

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
)

// prefixMeta starts the keys of the few records that describe the mesh as a whole.
const prefixMeta = "meta/"

// Pending reports whether a node's copy of the state has format 1.
func Pending(ctx context.Context, r store.Reader) (bool, error) {
	entries, _, err := r.List(ctx, prefixAudience)
	return Needed(entries), err
}

// Watcher presents a node's copy of the state in the current format, even before the leader has migrated it.
// This lets a node serve as soon as it starts, without ever using 0.1 resources whose meaning has changed.
type Watcher struct {
	Reader store.Reader
	Member seal.Member
	Logger *slog.Logger
}

// Read returns the full state, and reports whether it had to be converted.
func (w Watcher) Read(ctx context.Context) (whole store.Change, converted bool, err error) {
	entries, at, err := w.Reader.List(ctx, "")
	if err != nil {
		return store.Change{}, false, err
	}
	keys := KeysOf(w.Member)
	keys.reader = w.Member.Node
	result, err := Convert(entries, at, keys)
	converted = Needed(entries) || needsNameIDDefaults(entries, false)

	// Only the leader reads the record's time, and it stores its own record first.
	entries = WithNameIDDefaults(result.Entries, at, time.Time{})
	return store.Change{Revision: at, Reset: true, Entries: entries}, converted, err
}

// Watch is like store.Reader.Watch. While the state needs a conversion, each change contains the full
// converted state. A revision that cannot be converted is skipped, because a node may pass through it while
// catching up.
func (w Watcher) Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) {
		var read store.Revision // revision of the last full read
		old := false
		hasDefaults := !after.IsZero() // whether the caller already has the NameID defaults
		for c, err := range w.Reader.Watch(ctx, after) {
			hasDefaults = hasDefaults && !c.Reset
			switch {
			case err != nil:
			case !c.Reset && !read.IsZero() && !read.Before(c.Revision):
				continue
			case old || Needed(c.Entries) || needsNameIDDefaults(c.Entries, hasDefaults):
				c, old, err = w.Read(ctx)
				read = c.Revision
				if old && err != nil {
					w.Logger.Error("cannot convert this revision of the old-format state; skipping it",
						"revision", read.String(), "error", err)
					continue
				}
			}

			if !hasDefaults {
				_, hasDefaults = find(c.Entries, state.PathNameIDDefaults)
			}
			if !yield(c, err) || err != nil {
				return
			}
		}
	}
}

// Store wraps a store.Store so that a new leader migrates the state before doing anything else.
type Store struct {
	store.Store
	Member seal.Member
	Now    func() time.Time
	// Migrated is called after a migration from format 1, with the revision of its last commit, before the
	// leader continues.
	Migrated func(ctx context.Context, at store.Revision, notes []string) error
	// Enabled is called in the same way after the commit that enables the missing features of the baseline.
	Enabled func(ctx context.Context, at store.Revision, features []string) error
}

// RunAsLeader implements store.Store. If the migration fails, the node gives up leadership.
func (s Store) RunAsLeader(ctx context.Context, f func(context.Context, store.Term) error) error {
	return s.Store.RunAsLeader(ctx, func(ctx context.Context, term store.Term) error {
		if err := s.migrate(ctx, term); err != nil {
			return fmt.Errorf("migrate the state: %w", err)
		}
		// This goes before the baseline, because it infers the previous release from the absence of features.
		if err := s.storeNameIDDefaults(ctx, term); err != nil {
			return fmt.Errorf("store the default NameID formats: %w", err)
		}
		if err := s.enableBaseline(ctx, term); err != nil {
			return fmt.Errorf("enable the features of release %s: %w", feature.Floor, err)
		}
		return f(ctx, term)
	})
}

// migrate converts a state in format 1 and commits the result. Its transactions need no guards, because
// nothing else writes in this term until it returns.
func (s Store) migrate(ctx context.Context, term store.Term) error {
	if pending, err := Pending(ctx, s.Store); err != nil || !pending {
		return err
	}

	entries, at, err := s.List(ctx, "")
	if err != nil {
		return err
	}
	result, err := Convert(entries, at, KeysOf(s.Member))
	if err != nil {
		return err
	}

	for _, t := range commits(entries, result.Entries) {
		t.Term = term
		if at, err = s.Commit(ctx, t); err != nil {
			return err
		}
	}

	return s.Migrated(ctx, at, result.Notes)
}

// storeNameIDDefaults commits the result of [WithNameIDDefaults]. The commit has no audit record, because it
// changes no behavior.
func (s Store) storeNameIDDefaults(ctx context.Context, term store.Term) error {
	meta, _, err := s.List(ctx, prefixMeta)
	if err != nil || !needsNameIDDefaults(meta, false) {
		return err
	}

	// The local copy may lack the last commits of the previous leader.
	at, err := s.Sync(ctx)
	if err == nil {
		err = s.Wait(ctx, at)
	}
	if err != nil {
		return err
	}
	entries, at, err := s.List(ctx, "")
	if err != nil || !needsNameIDDefaults(entries, false) {
		return err
	}

	record, _ := find(WithNameIDDefaults(entries, at, s.Now()), state.PathNameIDDefaults)
	_, err = s.Commit(ctx, store.Txn{Term: term, Puts: []store.Entry{record}})
	return err
}

// commits returns the transactions that turn one state into another. They are ordered so that the migration
// can restart after any of them: resources are written before the manifest that refers to them, and the
// records that mark format 1 are deleted last.
func commits(from, to []store.Entry) []store.Txn {
	before := make(map[string][]byte, len(from))
	for _, e := range from {
		before[e.Key] = e.Value
	}

	var records, manifest, gone, audiences []store.Entry
	for _, e := range to {
		value, existed := before[e.Key]
		delete(before, e.Key)
		switch {
		case existed && bytes.Equal(value, e.Value):
		case e.Key == state.PathManifest || strings.HasPrefix(e.Key, state.PrefixPastManifest):
			manifest = append(manifest, e)
		default:
			records = append(records, e)
		}
	}

	for _, e := range from {
		switch _, deleted := before[e.Key]; {
		case deleted && strings.HasPrefix(e.Key, prefixAudience):
			audiences = append(audiences, store.Entry{Key: e.Key, Deleted: true})
		case deleted:
			gone = append(gone, store.Entry{Key: e.Key, Deleted: true})
		}
	}

	return slices.Concat(batches(records), batches(manifest), batches(gone), batches(audiences))
}

// batches packs changes into as few transactions as the store's size limits allow.
func batches(changes []store.Entry) (out []store.Txn) {
	size, count := 0, 0
	for _, e := range changes {
		n := len(e.Key) + len(e.Value)
		if len(out) == 0 || count == store.MaxOps || size+n > store.MaxBytes {
			out, size, count = append(out, store.Txn{}), 0, 0
		}
		size, count = size+n, count+1
		if t := &out[len(out)-1]; e.Deleted {
			t.Deletes = append(t.Deletes, e.Key)
		} else {
			t.Puts = append(t.Puts, e)
		}
	}
	return out
}
