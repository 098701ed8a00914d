// Package store is the interface of the replicated state: an ordered map from a key to a value and its
// revision. It is changed by guarded commits, and watched by revision. Two engines implement it
// (cluster/raftstore and cluster/etcdstore), and the copy on followers (cluster/replica); cluster/storetest
// tests them all in the same way.
//
// Invariants. A commit is applied completely or not at all. Each commit has a higher revision than the one
// before, with gaps. A reader sees only states that existed, completely and in order. The state never reads
// a clock: the writer puts times into values.
package store

import (
	"context"
	"errors"
	"iter"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// Limits of one Commit, on every engine; beyond them it is Invalid.
const (
	MaxOps   = 100     // puts and deletes and guards, each
	MaxBytes = 1 << 20 // keys and values, in all
	MaxKey   = 512     // one key
)

// ErrInDoubt means that the commit may have happened: the caller re-reads before it tries again.
var ErrInDoubt = fault.Wrap(fault.Unavailable,
	errors.New("commit in doubt: it may have been applied; read again before retrying"))

// Revision names a state of the mesh.
type Revision = revision.Revision

// Entry is one key's value and the revision at which it was last written.
type Entry struct {
	Key      string
	Value    []byte
	Revision Revision
	Deleted  bool // in a Change only
}

// Guard demands that Key was last written at Revision; a zero Revision demands that it is absent.
type Guard struct {
	Key      string
	Revision Revision
}

// Term fences a leader's commits: raft's term, or the CreateRevision of etcd's leader key; 0 is unfenced.
type Term uint64

// Txn names each key once in Puts and Deletes together; a rule over many keys guards and rewrites one key.
// An entry's Revision in Puts is ignored.
//
// A Txn without Puts and Deletes checks its guards. To delete an absent key is no error, and shows in no
// Change.
type Txn struct {
	Term    Term
	Guards  []Guard
	Puts    []Entry
	Deletes []string
}

// Change is one whole commit or, if Reset, the whole state at Revision.
type Change struct {
	Revision Revision
	Reset    bool
	Entries  []Entry // sorted by key
}

// Reader is local: perhaps old, never torn. Values that it returns are the caller's to read, not to change.
type Reader interface {
	// Get returns NotFound for an absent key.
	Get(ctx context.Context, key string) (Entry, error)
	// List returns the entries under prefix in key order, and the revision at which they were read.
	List(ctx context.Context, prefix string) ([]Entry, Revision, error)
	// Watch yields later commits in order; first a Reset if after is zero, compacted or of an earlier epoch;
	// later too, if the consumer lags. If after is later than what the reader has, it waits: it never goes back.
	// It ends with ctx's error, or when the reader closes (Unavailable).
	Watch(ctx context.Context, after Revision) iter.Seq2[Change, error]
	// Wait returns once reads include at.
	Wait(ctx context.Context, at Revision) error
}

// Store is an engine's whole contract.
type Store interface {
	Reader
	// Sync returns a revision such that a read made after Wait for it is linearizable.
	Sync(ctx context.Context) (Revision, error)
	// Commit applies t or nothing. Conflict: nothing was written, a guard or the term failed. ErrInDoubt:
	// unknown.
	Commit(ctx context.Context, t Txn) (Revision, error)
	// RunAsLeader runs f for each term won, until ctx ends; then it returns ctx's error, once f has returned.
	// f's context ends on loss of leadership, but only Term fences. f is expected to run until its context ends;
	// if it returns earlier, leadership is given up (where the engine can) and sought again. Its error is
	// logged.
	RunAsLeader(ctx context.Context, f func(context.Context, Term) error) error
}

// Records are kept beside the map, for the leader alone: many values that change often and that no other node
// reads, such as who is signed in. They have no revisions, guards, watches or history, and no follower
// receives them. They survive restarts and changes of leader; a snapshot for a backup does not hold them.
type Records interface {
	// Record returns NotFound for an absent key. Only a leader reads what was written last.
	Record(ctx context.Context, key string) ([]byte, error)
	// Records yields all in key order. What is written meanwhile may be missing. It ends with the first error.
	Records(ctx context.Context) iter.Seq2[Entry, error]
	// WriteRecords applies t, which has a Term and no Guards, or nothing. Its errors are those of Commit.
	WriteRecords(ctx context.Context, t Txn) error
}

// ValidateRecords checks what every engine demands of a Txn for WriteRecords.
func (t Txn) ValidateRecords() error {
	if t.Term == 0 || len(t.Guards) > 0 {
		return fault.New(fault.Invalid, "write records: a term is required, and guards are not supported")
	}
	return t.Validate()
}

// Validate checks what every engine demands of a Txn: sizes, and that each key is named once.
func (t Txn) Validate() error {
	if len(t.Puts)+len(t.Deletes) > MaxOps || len(t.Guards) > MaxOps {
		return fault.New(fault.Invalid, "commit: %d operations and %d guards exceed the limit of %d each",
			len(t.Puts)+len(t.Deletes), len(t.Guards), MaxOps)
	}
	size := 0
	seen := make(map[string]struct{}, len(t.Puts)+len(t.Deletes))
	name := func(key string) error {
		if key == "" || len(key) > MaxKey {
			return fault.New(fault.Invalid, "commit: key %.80q: must have 1 to %d bytes", key, MaxKey)
		}
		if _, twice := seen[key]; twice {
			return fault.New(fault.Invalid, "commit: duplicate key %.80q", key)
		}
		seen[key] = struct{}{}
		size += len(key)
		return nil
	}
	for _, p := range t.Puts {
		if err := name(p.Key); err != nil {
			return err
		}
		size += len(p.Value)
	}
	for _, key := range t.Deletes {
		if err := name(key); err != nil {
			return err
		}
	}
	for _, g := range t.Guards {
		if g.Key == "" || len(g.Key) > MaxKey {
			return fault.New(fault.Invalid, "commit: guard on key %.80q: must have 1 to %d bytes", g.Key, MaxKey)
		}
	}
	if size > MaxBytes {
		return fault.New(fault.Invalid, "commit: %d bytes exceed the limit of %d", size, MaxBytes)
	}
	return nil
}
