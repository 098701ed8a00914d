package migrate

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"log/slog"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
)

// Pending reports whether a node's copy of the state has format 1.
func Pending(ctx context.Context, r store.Reader) (bool, error) {
	entries, _, err := r.List(ctx, prefixAudience)
	return Needed(entries), err
}

// Watcher shows a node its copy of the state in the present format, also before the leader has migrated it.
// So a node serves as soon as it starts, and never decides by resources of 0.1 that mean something else now.
type Watcher struct {
	Reader store.Reader
	Member seal.Member
	Logger *slog.Logger
}

// Read returns the whole state, and whether it had to be converted.
func (w Watcher) Read(ctx context.Context) (whole store.Change, converted bool, err error) {
	entries, at, err := w.Reader.List(ctx, "")
	if err != nil {
		return store.Change{}, false, err
	}
	keys := KeysOf(w.Member)
	keys.reader = w.Member.Node
	result, err := Convert(entries, at, keys)
	return store.Change{Revision: at, Reset: true, Entries: result.Entries}, Needed(entries), err
}

// Watch is that of store.Reader. While the state has format 1, each change is the whole state. One that
// cannot be converted is left out: a node that catches up may pass through it.
func (w Watcher) Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) {
		var read store.Revision // of the last whole state
		old := false
		for c, err := range w.Reader.Watch(ctx, after) {
			switch {
			case err != nil:
			case !c.Reset && !read.IsZero() && !read.Before(c.Revision):
				continue
			case old || Needed(c.Entries):
				c, old, err = w.Read(ctx)
				if read = c.Revision; old && err != nil {
					w.Logger.Error("cannot use this revision of the state", "revision", read.String(), "error", err)
					continue
				}
			}
			if !yield(c, err) || err != nil {
				return
			}
		}
	}
}

// Store is an engine whose leader migrates the state before it does anything else.
type Store struct {
	store.Store
	Member seal.Member
	// Migrated is told of the last commit of a migration, before the leader goes on.
	Migrated func(ctx context.Context, at store.Revision, notes []string) error
}

// RunAsLeader implements store.Store. A node that cannot migrate lets another one lead.
func (s Store) RunAsLeader(ctx context.Context, f func(context.Context, store.Term) error) error {
	return s.Store.RunAsLeader(ctx, func(ctx context.Context, term store.Term) error {
		if err := s.migrate(ctx, term); err != nil {
			return fmt.Errorf("migrate the state: %w", err)
		}
		return f(ctx, term)
	})
}

// migrate needs no guards: nobody else writes in this term before it returns.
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

// commits leads from one state to the other, in an order in which the state can be converted again after each
// commit: what the manifest names comes before it, and the records that tell format 1 are deleted last.
func commits(from, to []store.Entry) []store.Txn {
	before := make(map[string][]byte, len(from))
	for _, e := range from {
		before[e.Key] = e.Value
	}
	var records, manifest, gone, audiences []store.Entry
	for _, e := range to {
		value, had := before[e.Key]
		delete(before, e.Key)
		switch {
		case had && bytes.Equal(value, e.Value):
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

// batches packs changes into as few commits as the store takes.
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
