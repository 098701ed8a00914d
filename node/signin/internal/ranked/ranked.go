// Package ranked provides a sorted set for indexes of up to a few million values, which must be built quickly
// when a node starts.
//
// Each value has a numeric rank, such as a hash or a prefix of its key. Ranks decide most comparisons, which
// avoids a cache miss for the value. Unlike github.com/google/btree, a set can be loaded with one sort.
package ranked

import (
	"cmp"
	"iter"
	"slices"
	"sort"
)

// maxChunk balances the cost of copying a chunk on write against the cost of Clone.
const maxChunk = 256

// Item is a value with its rank.
type Item[T any] struct {
	Rank  uint64
	Value T
}

// Set is a set of items ordered by rank and then by value. Concurrent reads are safe, but Clone counts as a
// write.
type Set[T any] struct {
	compare func(a, b T) int
	chunks  []chunk[T] // in order; none is empty
	size    int
}

type chunk[T any] struct {
	items  []Item[T]
	shared bool // shared with a clone, so items must be copied before a write
}

// New returns an empty set in which compare orders the values that have the same rank.
func New[T any](compare func(a, b T) int) *Set[T] { return &Set[T]{compare: compare} }

// Len returns the number of items.
func (s *Set[T]) Len() int { return s.size }

// Clone returns an independent set. The items are copied on write.
func (s *Set[T]) Clone() *Set[T] {
	for i := range s.chunks {
		s.chunks[i].shared = true
	}
	return &Set[T]{s.compare, slices.Clone(s.chunks), s.size}
}

func (s *Set[T]) order(a, b Item[T]) int {
	if a.Rank != b.Rank {
		return cmp.Compare(a.Rank, b.Rank)
	}
	return s.compare(a.Value, b.Value)
}

// search returns the chunk and the position where an item is, or would be inserted.
func (s *Set[T]) search(item Item[T]) (c, i int, found bool) {
	if s.size == 0 {
		return 0, 0, false
	}

	c = sort.Search(len(s.chunks)-1, func(c int) bool { return s.order(item, s.chunks[c+1].items[0]) < 0 })
	i, found = slices.BinarySearchFunc(s.chunks[c].items, item, s.order)
	return c, i, found
}

// writable returns the items of a chunk, or a copy if they are shared.
func (c chunk[T]) writable() []Item[T] {
	if c.shared {
		return append(make([]Item[T], 0, len(c.items)+1), c.items...)
	}
	return c.items
}

// Add inserts the items that are not already present. It modifies the items slice, but does not retain it.
func (s *Set[T]) Add(items ...Item[T]) {
	s.sort(items, 64)
	if s.size > 0 {
		for _, item := range items {
			s.insert(item)
		}
		return
	}

	items = slices.CompactFunc(items, func(a, b Item[T]) bool { return s.order(a, b) == 0 })
	s.chunks, s.size = split(items, maxChunk), len(items)
}

// sort sorts items whose ranks differ only in the given number of low bits. It is an in-place radix sort
// (American flag sort) that falls back to a comparison sort for small groups and ties.
func (s *Set[T]) sort(items []Item[T], bits int) {
	const smallGroup = 32
	if len(items) <= smallGroup || bits == 0 {
		slices.SortFunc(items, s.order)
		return
	}

	bits -= 8
	var next, end [256]int // bounds of the unfilled part of each digit's bucket
	for _, item := range items {
		end[byte(item.Rank>>bits)]++
	}
	for digit := 1; digit < len(end); digit++ {
		next[digit] = end[digit-1]
		end[digit] += next[digit]
	}

	start := 0
	for digit := range end {
		for i := next[digit]; i < end[digit]; i = next[digit] {
			to := &next[byte(items[i].Rank>>bits)]
			items[i], items[*to] = items[*to], items[i]
			*to++
		}
		if end[digit]-start > 1 {
			s.sort(items[start:end[digit]], bits)
		}
		start = end[digit]
	}
}

// split divides items into chunks of the given size. It copies each chunk, because a shared array would keep
// deleted values alive.
func split[T any](items []Item[T], size int) (chunks []chunk[T]) {
	for part := range slices.Chunk(items, size) {
		chunks = append(chunks, chunk[T]{items: slices.Clone(part)})
	}
	return chunks
}

func (s *Set[T]) insert(item Item[T]) {
	c, i, found := s.search(item)
	if found {
		return
	}

	s.size++
	items := slices.Insert(s.chunks[c].writable(), i, item)
	s.chunks[c] = chunk[T]{items: items}
	if len(items) > maxChunk {
		s.chunks = slices.Replace(s.chunks, c, c+1, split(items, maxChunk/2+1)...)
	}
}

// Delete removes an item, if it is present.
func (s *Set[T]) Delete(item Item[T]) {
	c, i, found := s.search(item)
	if !found {
		return
	}

	s.size--
	s.chunks[c] = chunk[T]{items: slices.Delete(s.chunks[c].writable(), i, i+1)}
	if len(s.chunks[c].items) == 0 {
		s.chunks = slices.Delete(s.chunks, c, c+1)
	}
}

// Get returns the value of the item that equals a pivot, or the zero value.
func (s *Set[T]) Get(pivot Item[T]) (value T) {
	if c, i, found := s.search(pivot); found {
		value = s.chunks[c].items[i].Value
	}
	return value
}

// All yields all values in order. The set must not be modified during iteration.
func (s *Set[T]) All() iter.Seq[T] {
	return func(yield func(T) bool) {
		s.ascend(0, 0, func(item Item[T]) bool { return yield(item.Value) })
	}
}

// From yields the items that are not less than pivot, in order. The set must not be modified during
// iteration.
func (s *Set[T]) From(pivot Item[T]) iter.Seq[Item[T]] {
	return func(yield func(Item[T]) bool) {
		c, i, _ := s.search(pivot)
		s.ascend(c, i, yield)
	}
}

func (s *Set[T]) ascend(c, i int, yield func(Item[T]) bool) {
	for ; c < len(s.chunks); c, i = c+1, 0 {
		for _, item := range s.chunks[c].items[i:] {
			if !yield(item) {
				return
			}
		}
	}
}
