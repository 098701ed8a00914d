package index

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"hash"
	"hash/crc32"
	"io"
	"math"
	"slices"
	"sort"
)

// File is the in-memory metadata of an index file: its parts and the first term of each page.
type File struct {
	Parts []Part

	size    int64
	layouts []chunk // indexed by part
	pages   []page
}

type page struct {
	first string
	chunk
}

// maxChunk and maxRows are sanity limits, far above the sizes in any valid file.
const (
	maxChunk = 256 << 20
	maxRows  = 1 << 26
)

// Open reads the footer of an index file of the given size.
func Open(source io.ReaderAt, size int64) (*File, error) {
	f := &File{size: size}
	r := f.Reader(source)
	end, err := r.readAt(nil, size-int64(trailer), trailer)
	if err != nil {
		return nil, err
	}
	if string(end[4:]) != magic {
		return nil, ErrDamaged
	}

	n := int64(binary.BigEndian.Uint32(end))
	footer, err := r.read(chunk{size - int64(trailer) - crc32.Size - n, int(n)})
	if err != nil {
		return nil, err
	}

	d := decoder{rest: footer}
	for parts := d.uint(); parts > 0 && d.err == nil; parts-- {
		p := Part{string(d.bytes()), string(d.bytes()), uint32(d.uint()), d.period()}
		if p.Rows > maxRows {
			d.fail()
		}
		f.Parts, f.layouts = append(f.Parts, p), append(f.layouts, d.chunk())
	}
	for len(d.rest) > 0 {
		f.pages = append(f.pages, page{string(d.bytes()), d.chunk()})
	}

	if d.err != nil {
		return nil, d.err
	}
	return f, nil
}

func (d *decoder) chunk() chunk { return chunk{int64(d.uint()), int(min(d.uint(), math.MaxInt32))} }

// Reader searches a File. It is not safe for concurrent use.
type Reader struct {
	*File
	source io.ReaderAt

	ahead   []byte // the data that readAhead last fetched
	aheadAt int64
}

// Reader returns an Index that reads the file's contents from source.
func (f *File) Reader(source io.ReaderAt) *Reader { return &Reader{File: f, source: source} }

// readAt reads size bytes at offset, reusing buffer if it is large enough.
func (r *Reader) readAt(buffer []byte, offset int64, size int) ([]byte, error) {
	if offset < 0 || size > maxChunk || int64(size) > r.size-offset {
		return nil, ErrDamaged
	}
	b := slices.Grow(buffer[:0], size)[:size]
	switch n, err := r.source.ReadAt(b, offset); {
	case n == size:
		return b, nil
	case errors.Is(err, io.EOF):
		return nil, ErrDamaged
	default:
		return nil, err
	}
}

func (r *Reader) read(c chunk) ([]byte, error) {
	b, err := r.readAt(nil, c.offset, min(c.size, maxChunk)+crc32.Size)
	if err != nil {
		return nil, err
	}
	return c.verify(b)
}

// verify checks the checksum of the chunk at the start of b and returns the chunk's data.
func (c chunk) verify(b []byte) ([]byte, error) {
	if len(b)-crc32.Size < c.size || checksum(b[:c.size]) != binary.BigEndian.Uint32(b[c.size:]) {
		return nil, ErrDamaged
	}
	return b[:c.size], nil
}

// aheadBytes is the read-ahead size. Copying this many bytes costs about as much as a system call.
const aheadBytes = 8 << 10

// readAhead is like read, but is optimized for small chunks that are close together. The result is valid
// until the next call.
func (r *Reader) readAhead(c chunk) (_ []byte, err error) {
	size := int64(c.size) + crc32.Size
	if c.offset < r.aheadAt || c.offset-r.aheadAt > int64(len(r.ahead))-size {
		size = min(max(size, min(aheadBytes, r.size-c.offset)), maxChunk)
		if r.ahead, err = r.readAt(r.ahead, c.offset, int(size)); err != nil {
			return nil, err
		}
		r.aheadAt = c.offset
	}
	return c.verify(r.ahead[c.offset-r.aheadAt:])
}

// Layout implements Index.
func (r *Reader) Layout(part int) (Layout, error) {
	b, err := r.read(r.layouts[part])
	if err != nil {
		return Layout{}, err
	}
	return decodeLayout(b)
}

// Scan implements Index.
func (r *Reader) Scan(terms Range, visit func([]byte, []Postings)) error {
	c := cursor{file: r}
	c.page = max(0, sort.Search(len(r.pages), func(i int) bool { return r.pages[i].first > terms.From })-1)
	for c.advance(); !c.ended && string(c.term) < terms.To; c.advance() {
		if string(c.term) >= terms.From {
			visit(c.term, c.postings())
		}
	}
	return c.err
}

// AddRows implements Index.
func (r *Reader) AddRows(to Set, p Postings) error {
	if err := r.load(&p); err != nil {
		return err
	}
	return p.eachRun(to.AddRange)
}

// CountAmong implements Index.
func (r *Reader) CountAmong(s Set, p Postings) (n uint32, err error) {
	if p.Count != 1 && p.data == nil {
		if p.data, err = r.readAhead(chunk{p.offset, p.size}); err != nil {
			return 0, err
		}
	}
	return p.countAmong(s)
}

func (r *Reader) load(p *Postings) (err error) {
	if p.Count != 1 && p.data == nil {
		p.data, err = r.read(chunk{p.offset, p.size})
	}
	return err
}

// cursor iterates over the terms of a file in sorted order.
type cursor struct {
	file        *Reader
	page        int // index of the next page to read
	entries     decoder
	term, value []byte
	buffer      []Postings
	ended       bool
	err         error
}

func (c *cursor) end(err error) { c.ended, c.err = true, errors.Join(c.err, err) }

func (c *cursor) advance() {
	if c.ended {
		return
	}

	newPage := len(c.entries.rest) == 0
	if newPage {
		if c.page == len(c.file.pages) {
			c.ended = true
			return
		}
		data, err := c.file.read(c.file.pages[c.page].chunk)
		if err != nil {
			c.end(err)
			return
		}
		c.entries, c.page = decoder{rest: data}, c.page+1
	}

	shared, suffix := c.entries.uint(), c.entries.bytes()
	// Reject a term that is out of order, and a page whose first term differs from the footer's entry. Searches
	// would miss such terms.
	c.value = c.entries.bytes()
	if c.entries.err != nil || shared > uint64(len(c.term)) ||
		bytes.Compare(suffix, c.term[shared:]) <= 0 ||
		newPage && (shared > 0 || string(suffix) != c.file.pages[c.page-1].first) {
		c.end(ErrDamaged)
		return
	}
	c.term = append(c.term[:shared], suffix...)
}

// postings returns the postings of the current term. They are valid until the next call.
func (c *cursor) postings() []Postings {
	all, value := c.buffer[:0], c.value
	for at := 0; at < len(value); {
		var part, count, n, offset uint64
		part, at = uintAt(value, at)
		count, at = uintAt(value, at)
		n, at = uintAt(value, at)

		all = append(all, Postings{Part: int(part), Count: uint32(count)})
		switch p := &all[len(all)-1]; {
		case p.Count == 1:
			p.only = uint32(n)
		case n > maxInline:
			offset, at = uintAt(value, at)
			p.offset, p.size = int64(offset), int(min(n, math.MaxInt32))
		default:
			if at += int(n); at <= len(value) {
				p.data = value[at-int(n) : at : at]
			}
		}

		if at > len(value) || part >= uint64(len(c.file.Parts)) {
			c.end(ErrDamaged)
			return nil
		}
	}

	c.buffer = all
	return all
}

// loadedPostings is like postings, but also loads any data that is stored outside the page.
func (c *cursor) loadedPostings() []Postings {
	all := c.postings()
	for i := range all {
		if err := c.file.load(&all[i]); err != nil {
			c.end(err)
			return nil
		}
	}
	return all
}

// Digest is a hash over the layout, the terms and the postings of a part.
type Digest [sha256.Size]byte

// digester computes a Digest.
type digester struct {
	hash.Hash
	buffer []byte
}

func newDigester(l Layout) *digester {
	d := &digester{Hash: sha256.New()}
	d.Write(appendBytes(nil, l.encode()))
	return d
}

func (d *digester) add(term []byte, p Postings) {
	d.buffer = appendBytes(appendUints(appendBytes(d.buffer[:0], term), uint64(p.Count), uint64(p.only)), p.data)
	d.Write(d.buffer)
}

// Digest returns the digest of the Builder's only part.
func (b *Builder) Digest() Digest {
	layout, _ := b.Layout(0)
	d := newDigester(layout)
	b.each(d.add)
	return Digest(d.Sum(nil))
}

// Check rereads the entire file and verifies all of its checksums.
func (f *File) Check(source io.ReaderAt) error {
	stored, err := Open(source, f.size)
	if err != nil {
		return err
	}
	r := stored.Reader(source)
	for part := range r.Parts {
		if _, err := r.Layout(part); err != nil {
			return err
		}
	}
	c := cursor{file: r}
	for c.advance(); !c.ended; c.advance() {
		c.loadedPostings()
	}
	return c.err
}

// Digests reads the entire file and returns the digest of each part.
func (r *Reader) Digests() ([]Digest, error) {
	var parts []*digester
	for part := range r.Parts {
		layout, err := r.Layout(part)
		if err != nil {
			return nil, err
		}
		parts = append(parts, newDigester(layout))
	}

	c := cursor{file: r}
	for c.advance(); !c.ended; c.advance() {
		for _, p := range c.loadedPostings() {
			parts[p.Part].add(c.term, p)
		}
	}

	var all []Digest
	for _, d := range parts {
		all = append(all, Digest(d.Sum(nil)))
	}
	return all, c.err
}
