// Package tokencache caches tokens whose signature has been verified, to avoid verifying it on every request.
// The caller must still check on each use that the token is valid.
package tokencache

import (
	"hash/maphash"
	"math/bits"
	"sync/atomic"
	"time"
)

// Entry is a cached token. The caller creates it, and after Put may modify only the atomic fields of Value.
type Entry[V any] struct {
	Token    string
	Deadline time.Time // when the token expires
	Value    V         // the caller's data for the token

	hash uint64
	used atomic.Int64 // Unix seconds
}

// Touch records a use. It writes at most once per second, to avoid cache line contention.
func (e *Entry[V]) Touch(now time.Time) {
	if at := now.Unix(); e.used.Load() != at {
		e.used.Store(at)
	}
}

// UsedSince reports whether the token was used at or after t, with one-second precision.
func (e *Entry[V]) UsedSince(t time.Time) bool { return e.used.Load() >= t.Unix() }

// Cache holds entries keyed by token. A lost race only costs an extra verification. Only tokens with a valid
// signature may be added.
type Cache[V any] struct{ table Table[Entry[V]] }

// New returns a cache with room for about size tokens.
func New[V any](size int) *Cache[V] { return &Cache[V]{NewTable[Entry[V]](size)} }

// Get returns the entry for token, or nil if there is none.
func (c *Cache[V]) Get(token string) *Entry[V] {
	hash := maphash.String(c.table.Seed, token)
	bucket := c.table.Bucket(hash)
	for i := range bucket {
		if e := bucket[i].Load(); e != nil && e.hash == hash && e.Token == token {
			return e
		}
	}
	return nil
}

// Put adds e. It replaces an entry for the same token, an empty slot or an expired entry if possible, and
// otherwise the bucket's least recently used entry.
func (c *Cache[V]) Put(e *Entry[V], now time.Time) {
	e.hash = maphash.String(c.table.Seed, e.Token)
	e.Touch(now)
	c.table.Put(e.hash, e, func(have *Entry[V]) (bool, int64) {
		return have.hash == e.hash || !now.Before(have.Deadline), have.used.Load()
	})
}

// All yields every entry.
func (c *Cache[V]) All(yield func(*Entry[V]) bool) {
	for i := range c.table.buckets {
		for j := range c.table.buckets[i] {
			if e := c.table.buckets[i][j].Load(); e != nil && !yield(e) {
				return
			}
		}
	}
}

const ways = 8 // entries per bucket

// Table is a fixed-size, lock-free table of buckets.
type Table[E any] struct {
	Seed    maphash.Seed // hash seed; random, so that an attacker cannot target a bucket
	mask    uint64
	buckets [][ways]atomic.Pointer[E]
}

// NewTable returns a table with room for about size entries.
func NewTable[E any](size int) Table[E] {
	n := uint64(1) << bits.Len(uint((size-1)/ways))
	return Table[E]{Seed: maphash.MakeSeed(), mask: n - 1, buckets: make([][ways]atomic.Pointer[E], n)}
}

// Bucket returns the slots that may hold an entry with the given hash. An empty slot holds nil.
func (t *Table[E]) Bucket(hash uint64) *[ways]atomic.Pointer[E] { return &t.buckets[hash&t.mask] }

// Put stores e in the first slot that is empty or that evaluate reports as obsolete. If there is none, it
// replaces the entry with the lowest rank.
func (t *Table[E]) Put(hash uint64, e *E, evaluate func(have *E) (obsolete bool, rank int64)) {
	bucket := t.Bucket(hash)
	victim, lowest := 0, int64(0)
	for i := range bucket {
		obsolete, rank := true, int64(0)
		if have := bucket[i].Load(); have != nil {
			obsolete, rank = evaluate(have)
		}
		if obsolete {
			victim = i
			break
		}
		if i == 0 || rank < lowest {
			victim, lowest = i, rank
		}
	}
	bucket[victim].Store(e)
}
