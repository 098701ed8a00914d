// Package tokencache remembers tokens whose signature was verified, so that each request does not verify it
// again. Whether a token still counts is for the caller to ask, each time.
package tokencache

import (
	"hash/maphash"
	"math/bits"
	"sync/atomic"
	"time"
)

// Entry is a token. The caller makes it, and changes nothing but by atomic fields of Value after Put.
type Entry[V any] struct {
	Token    string
	Deadline time.Time // when it expires
	Value    V         // what is known of it

	hash uint64
	used atomic.Int64 // Unix seconds
}

// Touch notes the use once a second, so that cores do not fight over the line.
func (e *Entry[V]) Touch(now time.Time) {
	if at := now.Unix(); e.used.Load() != at {
		e.used.Store(at)
	}
}

// UsedSince reports whether the token was used at that time or later, to the second.
func (e *Entry[V]) UsedSince(t time.Time) bool { return e.used.Load() >= t.Unix() }

// Cache holds entries by their token. A lost race costs one more verification. Only tokens with a valid
// signature may get in.
type Cache[V any] struct{ table Table[Entry[V]] }

// New makes a cache for about as many tokens.
func New[V any](size int) *Cache[V] { return &Cache[V]{NewTable[Entry[V]](size)} }

// Get returns the entry of a token; nil if there is none.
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

// Put replaces the same token, an empty slot, an expired entry, or the one that was used longest ago.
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

const ways = 8 // entries a bucket

// Table is a fixed table of buckets, read and written without a lock.
type Table[E any] struct {
	Seed    maphash.Seed // for the hashes of entries; random, so that nobody outside can aim at a bucket
	mask    uint64
	buckets [][ways]atomic.Pointer[E]
}

// NewTable makes a table for about as many entries.
func NewTable[E any](size int) Table[E] {
	n := uint64(1) << bits.Len(uint((size-1)/ways))
	return Table[E]{Seed: maphash.MakeSeed(), mask: n - 1, buckets: make([][ways]atomic.Pointer[E], n)}
}

// Bucket returns the slots in which an entry with this hash can be. An empty slot holds nil.
func (t *Table[E]) Bucket(hash uint64) *[ways]atomic.Pointer[E] { return &t.buckets[hash&t.mask] }

// Put replaces the first slot that is empty or whose entry is obsolete; otherwise the entry of lowest rank.
func (t *Table[E]) Put(hash uint64, e *E, judge func(have *E) (obsolete bool, rank int64)) {
	bucket := t.Bucket(hash)
	victim, lowest := 0, int64(0)
	for i := range bucket {
		obsolete, rank := true, int64(0)
		if have := bucket[i].Load(); have != nil {
			obsolete, rank = judge(have)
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
