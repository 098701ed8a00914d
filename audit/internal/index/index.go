// Package index finds records of the audit log without reading them. It maps terms to rows: a row is the
// number of a record within its segment. What the terms mean is left to the caller.
//
// A Builder indexes one segment in memory, and can be searched while it grows. A File holds the index of one
// or many segments, its parts, and never changes. Merge makes one File of several, so that a search asks few
// files however long the log is. An index is derived from the log, and can always be built again.
package index

import (
	"encoding/binary"
	"errors"
)

// ErrDamaged is in the error of a file that could be read, and is not what was written.
var ErrDamaged = errors.New("the index is damaged")

// Index is a Builder or a File.
type Index interface {
	// Scan calls visit for each term of a range, in any order, with its postings in the order of the parts.
	// Both arguments hold until visit returns; a Postings value stays valid.
	Scan(r Range, visit func(term []byte, postings []Postings)) error
	// AddRows adds the rows of postings to a set, as far as it has room for them.
	AddRows(to Set, p Postings) error
	// CountAmong counts the rows of postings that a set has.
	CountAmong(s Set, p Postings) (uint32, error)
	// Layout returns where the rows of a part are.
	Layout(part int) (Layout, error)
}

// Range is the terms From ≤ term < To, which all have the same first byte.
type Range struct{ From, To string }

// Exactly is the range of one term.
func Exactly(term string) Range { return Range{term, term + "\x00"} }

// Prefix is the range of the terms that begin with prefix, whose first byte is not 0xff.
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

// Period is the times From ≤ t < To, in microseconds since 1970. The zero value is empty.
type Period struct{ From, To int64 }

// With returns the period that also has another one.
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
	Name   string // of the segment
	Writer string // what was known of its node, as far as that changes how records are read
	Rows   uint32
	Period Period // of the records
}

// Layout says where the rows of a segment are.
type Layout struct {
	Blocks []Block
	End    int64  // of what was indexed, in bytes
	Note   []byte // the last checkpoint; nil: there is none
}

// Block is a stretch of a segment that is read at once. It ends where the next one begins.
type Block struct {
	Offset  int64
	Row     uint32 // of its first record
	Seq     uint64 // of that record
	Period  Period
	Redated bool // one of its records counts as older than it says
}

// Postings are the rows of one part that have a term.
//
// They are encoded as runs: a uvarint with twice the distance from the end of the run before, plus one if the
// run has several rows; then a uvarint with their number.
type Postings struct {
	Part  int
	Count uint32

	only   uint32 // the row, if Count is 1
	data   []byte // else the runs, or nil: they are in the file
	offset int64
	size   int
}

// Max returns the number of a term that was made with Builder.Max.
func (p Postings) Max() uint32 { return p.only }

func appendRun(b []byte, after, from, to uint32) []byte {
	if to-from == 1 {
		return binary.AppendUvarint(b, uint64(from-after)<<1)
	}
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(from-after)<<1|1), uint64(to-from))
}

// eachRun visits the runs of rows. data must be there.
func (p Postings) eachRun(visit func(from, to uint32)) error {
	if p.Count == 1 {
		visit(p.only, p.only+1)
		return nil
	}
	d, end := decoder{rest: p.data}, uint32(0)
	for len(d.rest) > 0 {
		head := d.uint()
		from := end + uint32(head>>1)
		if end = from + 1; head&1 == 1 {
			end = from + uint32(d.uint())
		}
		visit(from, end)
	}
	return d.err
}

// countAmong does not use eachRun, which costs several times as much: a summary reads a number for each
// record of a part.
func (p Postings) countAmong(s Set) (n uint32, err error) {
	if p.Count == 1 {
		return s.bit(p.only), nil
	}
	var head, length uint64
	var end uint32
	at, data := 0, p.data
	for at < len(data) {
		if at+1 < len(data) && data[at]&data[at+1] < 0x80 { // one byte or two; a branch would often be mispredicted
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

// uintAt reads a uvarint, and returns where the next one begins. That is beyond len(b) if there is none. It
// is for loops in which a decoder costs too much.
func uintAt(b []byte, at int) (v uint64, next int) {
	for shift := 0; at < len(b) && shift < 64; shift += 7 {
		c := b[at]
		if v, at = v|uint64(c&0x7f)<<shift, at+1; c < 0x80 {
			return v, at
		}
	}
	return 0, len(b) + 1
}

// decoder reads varints and byte strings. After an error, it reads zeros.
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
		if b = append(b, 0); block.Redated {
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
