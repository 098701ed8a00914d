package txn

import (
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
)

// Tx is an optimistic transaction that builds one commit. Every record that it reads, whether present or
// absent, becomes a guard, so the commit succeeds only if none of those records has changed.
type Tx struct {
	Ctx   context.Context
	store store.Reader
	Now   time.Time
	View  *state.View // at least as new as every record that is read
	// Listed marks a commit that is part of a confirmed restore. It may reinstate access that the restore
	// withholds.
	Listed bool
	// Moves marks a commit that sets the engine to which the mesh migrates. It may write even though the
	// current engine is read-only.
	Moves bool
	// Certain forces a commit even if nothing is written, to confirm that this node is still the leader and
	// that its reads are still current.
	Certain bool
	guards  map[string]store.Revision
	puts    map[string]store.Entry
	deletes map[string]bool
	actions []declared
	upkeep  action.Upkeep
	batched bool // several decisions share the commit
}

// NewTx returns a Tx for reading without a Writer, or for the first commit of a mesh.
func NewTx(ctx context.Context, s store.Reader, v *state.View, now time.Time) *Tx {
	return &Tx{Ctx: ctx, store: s, Now: now, View: v, guards: map[string]store.Revision{},
		puts: map[string]store.Entry{}, deletes: map[string]bool{}}
}

// newest returns the latest revision among the records that were read.
func (t *Tx) newest() store.Revision {
	var newest store.Revision
	for _, at := range t.guards {
		if newest.Before(at) {
			newest = at
		}
	}
	return newest
}

// Txn converts the transaction to a store.Txn for the given term.
func (t *Tx) Txn(term store.Term) store.Txn {
	txn := store.Txn{Term: term}
	for key, at := range t.guards {
		txn.Guards = append(txn.Guards, store.Guard{Key: key, Revision: at})
	}
	txn.Puts = slices.Collect(maps.Values(t.puts))
	txn.Deletes = slices.Collect(maps.Keys(t.deletes))
	return txn
}

// Get reads and guards a record. It returns nil and no error if the record does not exist.
func (t *Tx) Get(key string) (*store.Entry, error) {
	if e, ok := t.puts[key]; ok {
		return &e, nil
	}
	if t.deletes[key] {
		return nil, nil
	}
	e, err := t.store.Get(t.Ctx, key)
	if fault.Is(err, fault.NotFound) {
		t.guards[key] = store.Revision{}
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	t.guards[key] = e.Revision
	return &e, nil
}

// Exists reports whether a record exists, like Get, but does not guard it.
func (t *Tx) Exists(key string) (bool, error) {
	if _, put := t.puts[key]; put || t.deletes[key] {
		return put, nil
	}
	_, err := t.store.Get(t.Ctx, key)
	if fault.Is(err, fault.NotFound) {
		return false, nil
	}
	return err == nil, err
}

// Keys lists the stored keys that have the given prefix. It does not guard them.
func (t *Tx) Keys(prefix string) ([]string, error) {
	entries, _, err := t.store.List(t.Ctx, prefix)
	keys := make([]string, len(entries))
	for i, e := range entries {
		keys[i] = e.Key
	}
	return keys, err
}

// Writes returns the number of records that the commit writes or deletes.
func (t *Tx) Writes() int { return len(t.puts) + len(t.deletes) }

// HasRoom reports whether the commit can read and write the given number of additional records, whose values
// total size bytes.
func (t *Tx) HasRoom(records, size int) bool {
	return max(len(t.guards), t.Writes())+records <= batchOps && t.size()+size <= batchBytes
}

// size returns the size of the commit in bytes.
func (t *Tx) size() (n int) {
	for key, e := range t.puts {
		n += len(key) + len(e.Value)
	}
	for key := range t.deletes {
		n += len(key)
	}
	return n
}

// Put writes a record. If a node's record moves between the current and the former nodes, Put also deletes it
// from the old location.
func (t *Tx) Put(e store.Entry) {
	delete(t.deletes, e.Key)
	if other := state.ReplacedBy(e.Key); other != "" {
		// The caller has already guarded the node. If this read fails and both records remain, the former-node
		// record is ignored.
		if old, err := t.store.Get(t.Ctx, other); err == nil {
			t.Delete(other)
			e = state.KeepUnknown(old, e)
		}
	}
	t.puts[e.Key] = e
}

// Delete deletes a record.
func (t *Tx) Delete(key string) {
	delete(t.puts, key)
	t.deletes[key] = true
}

func read[T any, P interface {
	*T
	proto.Message
}, D any](t *Tx, key, what string, convert func(P) (D, error), objects ...string) (D, error) {
	var none D
	e, err := t.Get(key)
	if err != nil {
		return none, err
	}
	if e == nil {
		return none, fault.About(fault.New(fault.NotFound, "no %s", what), objects...)
	}
	p := P(new(T))
	if err := proto.Unmarshal(e.Value, p); err != nil {
		return none, fault.New(fault.Internal, "decode %s: %w", key, err)
	}
	return convert(p)
}
