package index

import "math/bits"

// Set is a bitmap of rows. Sets that are combined must have the same size.
type Set struct {
	words []uint64
	size  uint32
}

// NewSet returns an empty set that can hold the rows in [0, size).
func NewSet(size uint32) Set { return Set{make([]uint64, (uint64(size)+63)/64), size} }

// AddRange adds the rows in [from, to), ignoring rows beyond the set's size.
func (s Set) AddRange(from, to uint32) {
	for to = min(to, s.size); from < to; {
		n := min(64-from%64, to-from)
		s.words[from/64] |= ^uint64(0) >> (64 - n) << (from % 64)
		from += n
	}
}

// Has reports whether a row is in the set.
func (s Set) Has(row uint32) bool { return s.bit(row) == 1 }

func (s Set) bit(row uint32) uint32 {
	if row >= s.size {
		return 0
	}
	return uint32(s.words[row/64] >> (row % 64) & 1)
}

// Clear removes all rows.
func (s Set) Clear() { clear(s.words) }

// Intersect removes the rows that are not in o.
func (s Set) Intersect(o Set) {
	for i, w := range o.words {
		s.words[i] &= w
	}
}

// Subtract removes the rows that are in o.
func (s Set) Subtract(o Set) {
	for i, w := range o.words {
		s.words[i] &^= w
	}
}

// Union adds the rows that are in o.
func (s Set) Union(o Set) {
	for i, w := range o.words {
		s.words[i] |= w
	}
}

// Count returns the number of rows in the set.
func (s Set) Count() uint32 { return s.CountRange(0, s.size) }

// CountRange returns the number of the set's rows that are in [from, to).
func (s Set) CountRange(from, to uint32) (count uint32) {
	for to = min(to, s.size); from < to; {
		n := min(64-from%64, to-from)
		count += uint32(bits.OnesCount64(s.words[from/64] >> (from % 64) << (64 - n)))
		from += n
	}
	return count
}
