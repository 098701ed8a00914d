// Package index implements an inverted index for finding audit records without reading them. It maps terms to
// rows, where a row is the position of a record within its segment. The caller defines what the terms mean.
//
// A Builder indexes one segment in memory, and can be searched while it grows. A File is the immutable index
// of one or more segments, called its parts. Merge combines several Files into one, so that a search reads
// few files regardless of the log's length. An index is derived from the log, and can always be rebuilt.
package index

import (
	"encoding/binary"
	"errors"
)

// ErrDamaged indicates that an index file is readable but corrupt.
var ErrDamaged = errors.New("the index is damaged")

// Index is a searchable index. It is implemented by Builder and by the Reader of a File.
type Index interface {
	// Scan calls visit for each term in r, in any order, with the term's postings sorted by part. Both slices
	// are valid only until visit returns, but a copied Postings value remains valid.
	Scan(r Range, visit func(term []byte, postings []Postings)) error
	// AddRows adds the rows in p to a set, ignoring rows beyond the set's size.
	AddRows(to Set, p Postings) error
	// CountAmong returns the number of rows in p that are also in s.
	CountAmong(s Set, p Postings) (uint32, error)
	// Layout returns the location of a part's rows in its segment.
	Layout(part int) (Layout, error)
}

// Range is the range of terms with From ≤ term < To. All of them must have the same first byte.
type Range struct{ From, To string }

// Exactly returns the range that contains only term.
func Exactly(term string) Range { return Range{term, term + "\x00"} }

// Prefix returns the range of terms that start with prefix. The first byte of prefix must not be 0xff.
func Prefix(prefix string) Range {
	to := []byte(prefix)
	for to[len(to)-1] == 0xff {
		to = to[:len(to)-1]
	}
	to[len(to)-1]++
	return Range{prefix, string(to)}
}

// Has reports whether a term is in the range.
func (r Range) Has(term []byte) bool { return string(term) >= r.From && string(term) < r.To }

// Period is the time interval From ≤ t < To, in microseconds since the Unix epoch. The zero value is empty.
type Period struct{ From, To int64 }

// With returns the smallest period that covers both p and o.
func (p Period) With(o Period) Period {
	switch {
	case p == Period{}:
		return o
	case o == Period{}:
		return p
	}
	return Period{min(p.From, o.From), max(p.To, o.To)}
}

// Part describes the index of one segment.
type Part struct {
	Name string // the segment's name
	// Writer encodes what was known about the segment's node at indexing time, to the extent that it affects
	// how records are interpreted.
	Writer string
	Rows   uint32
	Period Period // the time range of the records
}

// Layout describes where the rows of a segment are stored.
type Layout struct {
	Blocks []Block
	End    int64  // byte offset at which the indexed data ends
	Note   []byte // the last checkpoint, or nil if there is none
}

// Block is a range of a segment that is read as a unit. It ends where the next block starts.
type Block struct {
	Offset  int64
	Row     uint32 // row of the first record
	Seq     uint64 // sequence number of the first record
	Period  Period
	Redated bool // true if a record's timestamp was in the future and has been corrected
}

// Postings lists the rows of one part that contain a term.
//
// The rows are run-length encoded. Each run starts with a uvarint holding twice the distance from the end of
// the previous run, plus one if the run has several rows. In that case, a second uvarint holds the number of
// rows.
type Postings struct {
	Part  int
	Count uint32

	only   uint32 // the row, if Count is 1
	data   []byte // the encoded runs if Count is not 1; nil until loaded from the file
	offset int64
	size   int
}

// Max returns the number that Builder.Max stored for the term.
func (p Postings) Max() uint32 { return p.only }

func appendRun(b []byte, after, from, to uint32) []byte {
	if to-from == 1 {
		return binary.AppendUvarint(b, uint64(from-after)<<1)
	}
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(from-after)<<1|1), uint64(to-from))
}

// eachRun calls visit for each run of rows. p.data must be loaded.
func (p Postings) eachRun(visit func(from, to uint32)) error {
	if p.Count == 1 {
		visit(p.only, p.only+1)
		return nil
	}
	d, end := decoder{rest: p.data}, uint32(0)
	for len(d.rest) > 0 {
		head := d.uint()
		from := end + uint32(head>>1)
		end = from + 1
		if head&1 == 1 {
			end = from + uint32(d.uint())
		}
		visit(from, end)
	}
	return d.err
}

// countAmong counts the rows in p that are also in s. It is a hot path: a summary decodes one number here for
// every record of a part. It therefore decodes inline instead of calling eachRun, which is several times
// slower.
func (p Postings) countAmong(s Set) (n uint32, err error) {
	if p.Count == 1 {
		return s.bit(p.only), nil
	}

	var head, length uint64
	var end uint32
	at, data := 0, p.data
	for at < len(data) {
		// Decode a uvarint of one or two bytes without a branch, which would often be mispredicted.
		if at+1 < len(data) && data[at]&data[at+1] < 0x80 {
			more := uint64(data[at] >> 7)
			head, at = uint64(data[at]&0x7f)|uint64(data[at+1])<<7&-more, at+1+int(more)
		} else {
			head, at = uintAt(data, at)
		}

		from := end + uint32(head>>1)
		if head&1 == 0 {
			n, end = n+s.bit(from), from+1
			continue
		}

		length, at = uintAt(data, at)
		end = from + uint32(length)
		n += s.CountRange(from, end)
	}

	if at > len(data) {
		return 0, ErrDamaged
	}
	return n, nil
}

// uintAt decodes the uvarint at b[at:] and returns the offset after it. If there is no valid uvarint, that
// offset is greater than len(b). Hot loops use uintAt because a decoder is too slow.
func uintAt(b []byte, at int) (v uint64, next int) {
	for shift := 0; at < len(b) && shift < 64; shift += 7 {
		c := b[at]
		v, at = v|uint64(c&0x7f)<<shift, at+1
		if c < 0x80 {
			return v, at
		}
	}
	return 0, len(b) + 1
}

// decoder reads varints and byte strings. After an error, all reads return zero values.
type decoder struct {
	rest []byte
	err  error
}

func (d *decoder) fail() { d.rest, d.err = nil, ErrDamaged }

func (d *decoder) uint() uint64 {
	v, n := binary.Uvarint(d.rest)
	if n <= 0 {
		d.fail()
		return 0
	}
	d.rest = d.rest[n:]
	return v
}

func (d *decoder) period() Period { return Period{int64(d.uint()), int64(d.uint())} }

func (d *decoder) take(n uint64) []byte {
	if n > uint64(len(d.rest)) {
		d.fail()
		return nil
	}
	b := d.rest[:n:n]
	d.rest = d.rest[n:]
	return b
}

func (d *decoder) bytes() []byte { return d.take(d.uint()) }

func appendUints(b []byte, values ...uint64) []byte {
	for _, v := range values {
		b = binary.AppendUvarint(b, v)
	}
	return b
}

func appendPeriod(b []byte, p Period) []byte { return appendUints(b, uint64(p.From), uint64(p.To)) }

func appendBytes[T string | []byte](b []byte, value T) []byte {
	return append(appendUints(b, uint64(len(value))), value...)
}

func (l Layout) encode() []byte {
	b := appendBytes(appendUints(nil, uint64(l.End)), l.Note)
	for _, block := range l.Blocks {
		b = appendPeriod(appendUints(b, uint64(block.Offset), uint64(block.Row), block.Seq), block.Period)
		b = append(b, 0)
		if block.Redated {
			b[len(b)-1] = 1
		}
	}
	return b
}

func decodeLayout(b []byte) (Layout, error) {
	d := decoder{rest: b}
	l := Layout{End: int64(d.uint())}
	if note := d.bytes(); len(note) > 0 {
		l.Note = note
	}
	for len(d.rest) > 0 {
		l.Blocks = append(l.Blocks, Block{int64(d.uint()), uint32(d.uint()), d.uint(), d.period(), d.uint() == 1})
	}
	return l, d.err
}
