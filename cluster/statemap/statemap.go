// Package statemap holds the replicated state in memory, for every storage engine and for followers. It keeps
// the current state as an immutable map, retains recent changes so that watches can resume, and implements
// store.Reader. See docs/decisions/0009-one-map-in-memory.md.
//
// Readers never wait for a writer. A watch sees complete changes in order, and never sees an older state. A
// slow watch does not delay other watches: if it falls behind the retained changes, it restarts with the full
// state.
//
// Callers are responsible for producing the states, keeping their revisions increasing, and persisting them.
package statemap

import (
	"cmp"
	"iter"
	"slices"
	"sync"
	"sync/atomic"

	iradix "github.com/hashicorp/go-immutable-radix/v2"

	"github.com/iapmesh/iapmesh/cluster/store"
)

// State is an immutable snapshot of the map. Readers may keep it indefinitely.
type State struct {
	revision store.Revision // revision of the last commit
	entries  *iradix.Tree[store.Entry]
	replaced chan struct{} // closed when a newer state is published; nil until this state is published
}

// Revision returns the revision of the state's last commit.
func (s *State) Revision() store.Revision { return s.revision }

// Len returns the number of keys.
func (s *State) Len() int { return s.entries.Len() }

// Get returns a key's entry, or false if it is absent.
func (s *State) Get(key string) (store.Entry, bool) { return s.entries.Get([]byte(key)) }

// All yields the entries in key order.
func (s *State) All() iter.Seq[store.Entry] {
	return func(yield func(store.Entry) bool) {
		it := s.entries.Root().Iterator()
		for _, e, ok := it.Next(); ok; _, e, ok = it.Next() {
			if !yield(e) {
				return
			}
		}
	}
}

// List returns the entries under prefix in key order.
func (s *State) List(prefix string) []store.Entry {
	var entries []store.Entry
	if prefix == "" {
		entries = make([]store.Entry, 0, s.entries.Len())
	}
	it := s.entries.Root().Iterator()
	it.SeekPrefix([]byte(prefix))
	for _, e, ok := it.Next(); ok; _, e, ok = it.Next() {
		entries = append(entries, e)
	}
	return entries
}

// Txn builds a new State from an existing one. It is not safe for concurrent use.
type Txn struct{ txn *iradix.Txn[store.Entry] }

// Edit starts a Txn based on s. The Txn does not modify s.
func (s *State) Edit() *Txn { return &Txn{s.entries.Txn()} }

// NewTxn starts a Txn on an empty state.
func NewTxn() *Txn { return &Txn{iradix.New[store.Entry]().Txn()} }

// Get returns a key's entry, including the Txn's own writes, or false if the key is absent.
func (t *Txn) Get(key string) (store.Entry, bool) { return t.txn.Get([]byte(key)) }

// Put writes an entry under its key.
func (t *Txn) Put(e store.Entry) { t.txn.Insert([]byte(e.Key), e) }

// Delete removes a key and reports whether it existed.
func (t *Txn) Delete(key string) bool {
	_, existed := t.txn.Delete([]byte(key))
	return existed
}

// Commit finishes the Txn and returns the resulting State with the given revision. It does not publish the
// State.
func (t *Txn) Commit(at store.Revision) *State { return &State{revision: at, entries: t.txn.Commit()} }

// Apply applies the entries of a store.Change, removing those marked Deleted and writing the rest.
func (t *Txn) Apply(entries []store.Entry) {
	for _, e := range entries {
		if e.Deleted {
			t.Delete(e.Key)
		} else {
			t.Put(e)
		}
	}
}

// Write applies a commit's puts and deletes at the given revision, and returns the changed entries in key
// order. It performs no validation.
func (t *Txn) Write(puts []store.Entry, deletes []string, at store.Revision) []store.Entry {
	changed := make([]store.Entry, 0, len(puts)+len(deletes))
	for _, p := range puts {
		e := store.Entry{Key: p.Key, Value: p.Value, Revision: at}
		t.Put(e)
		changed = append(changed, e)
	}
	for _, key := range deletes {
		if t.Delete(key) {
			changed = append(changed, store.Entry{Key: key, Revision: at, Deleted: true})
		}
	}
	slices.SortFunc(changed, func(a, b store.Entry) int { return cmp.Compare(a.Key, b.Key) })
	return changed
}

// Map holds the current state and a history of recent changes. It implements store.Reader. Reads are safe for
// concurrent use, but only one goroutine at a time may call Publish.
type Map struct {
	current atomic.Pointer[State]
	closed  chan struct{}
	once    sync.Once

	mu      sync.Mutex // keeps the current state and the history consistent
	history history
	resets  uint64 // number of times the state was replaced by a reset
}

var _ store.Reader = (*Map)(nil)

// New returns an empty Map at the given revision. If the revision is zero, the Map has no state yet: reads
// return Unavailable, and watches block until the first state is published.
func New(at store.Revision, historyLimit int) *Map {
	m := &Map{closed: make(chan struct{}), history: history{limit: historyLimit}}
	m.Publish(NewTxn().Commit(at), nil)
	return m
}

// Current returns the most recently published state.
func (m *Map) Current() *State { return m.current.Load() }

// Revision returns the revision of the current state.
func (m *Map) Revision() store.Revision { return m.Current().revision }

// Close makes all Watch and Wait calls return Unavailable. Get and List keep working.
func (m *Map) Close() { m.once.Do(func() { close(m.closed) }) }

// Publish makes next the current state and wakes up blocked Watch and Wait calls. changes are the commits
// that lead from the current state to next. If changes is empty or next is in a different epoch, watches are
// reset. In that case next may have the same revision as the current state, but never an earlier one.
func (m *Map) Publish(next *State, changes []store.Change) {
	next.replaced = make(chan struct{})
	m.mu.Lock()
	before := m.current.Load()
	if before == nil || before.revision.Epoch != next.revision.Epoch || len(changes) == 0 {
		m.history.restart(next.revision)
		m.resets++
	} else {
		for _, c := range changes {
			m.history.append(c)
		}
	}
	m.current.Store(next)
	m.mu.Unlock()
	if before != nil {
		close(before.replaced)
	}
}

// cursor is the position of a watch in the history.
type cursor struct {
	at     store.Revision
	resets uint64
}

// resume determines the next action for a watch at c, and advances c. Exactly one result is non-nil: a change
// to yield, a state to reset to, or a state whose replacement the watch must wait for.
func (m *Map) resume(c *cursor) (change *store.Change, reset, wait *State) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.current.Load()
	if now.revision.IsZero() || now.revision.Before(c.at) {
		return nil, nil, now // wait, because a watch must never go back to an older state
	}

	if m.resets == c.resets || c.resets == 0 {
		if changes, ok := m.history.after(c.at); ok && !c.at.IsZero() {
			if len(changes) == 0 {
				c.resets = m.resets
				return nil, nil, now
			}
			// Return a copy of a single change, because the history may evict any change once the lock is released.
			next := changes[0]
			*c = cursor{next.Revision, m.resets}
			return &next, nil, nil
		}
	}

	*c = cursor{now.revision, m.resets}
	return nil, now, nil
}
