package index

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"io"
)

// A file is a row of chunks, each followed by its CRC-32C, and then the size of the last chunk in 4 bytes and
// magic. Numbers are uvarints, and a byte string is its length and its bytes. A chunk is one of these:
//
//	layout    of a part
//	postings  that are too long to stand in their page
//	page      entries in the order of their terms: the length of the prefix that the term shares with the one
//	          before, the rest of the term, and as one byte string, for each part that has the term: the
//	          part, the count, and then the one row, or the size of the postings and these or their offset
//	footer    the last one: the number of parts; for each its Part and the place of its layout; then for
//	          each page its first term and its place
//
// A file of another format has another magic, and counts as damaged: it is built again.
const (
	magic     = "iapmidx1"
	trailer   = 4 + len(magic)
	pageBytes = 16 << 10
	maxInline = 12
)

// chunk is a place in a file, without the checksum.
type chunk struct {
	offset int64
	size   int
}

func checksum(b []byte) uint32 { return crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)) }

// writer writes a file. Its errors show in close.
type writer struct {
	out          *bufio.Writer
	offset       int64
	partCount    uint64
	parts, pages []byte // for the footer
	page, value  []byte
	last         []byte // the term before, within page
}

func newWriter(out io.Writer) *writer { return &writer{out: bufio.NewWriterSize(out, 64<<10)} }

// write writes a chunk, and returns its offset.
func (w *writer) write(data []byte) uint64 {
	at := w.offset
	_, _ = w.out.Write(data)
	_, _ = w.out.Write(binary.BigEndian.AppendUint32(w.out.AvailableBuffer(), checksum(data)))
	w.offset += int64(len(data)) + crc32.Size
	return uint64(at)
}

func (w *writer) addPart(p Part, l Layout) {
	layout := l.encode()
	w.parts = appendPeriod(appendUints(appendBytes(appendBytes(w.parts, p.Name), p.Writer), uint64(p.Rows)),
		p.Period)
	w.parts = appendUints(w.parts, w.write(layout), uint64(len(layout)))
	w.partCount++
}

// addTerm takes the next term in order, with postings whose data is there.
func (w *writer) addTerm(term []byte, postings []Postings) {
	w.value = w.value[:0]
	for _, p := range postings {
		w.value = appendUints(w.value, uint64(p.Part), uint64(p.Count))
		switch {
		case p.Count == 1:
			w.value = appendUints(w.value, uint64(p.only))
		case len(p.data) <= maxInline:
			w.value = appendBytes(w.value, p.data)
		default:
			w.value = appendUints(w.value, uint64(len(p.data)), w.write(p.data))
		}
	}
	if len(w.page) == 0 {
		w.pages, w.last = appendBytes(w.pages, term), w.last[:0]
	}
	shared := 0
	for shared < min(len(term), len(w.last)) && term[shared] == w.last[shared] {
		shared++
	}
	w.page = appendBytes(appendBytes(appendUints(w.page, uint64(shared)), term[shared:]), w.value)
	if w.last = append(w.last[:0], term...); len(w.page) >= pageBytes {
		w.endPage()
	}
}

func (w *writer) endPage() {
	if len(w.page) > 0 {
		w.pages, w.page = appendUints(w.pages, w.write(w.page), uint64(len(w.page))), w.page[:0]
	}
}

func (w *writer) close() error {
	w.endPage()
	footer := append(append(appendUints(nil, w.partCount), w.parts...), w.pages...)
	w.write(footer)
	_, _ = w.out.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(footer))), magic...))
	return w.out.Flush()
}

// Merge writes one File with those parts of others for which keep is true.
func Merge(out io.Writer, files []*Reader, keep func(file, part int) bool) error {
	w := newWriter(out)
	numbers := make([][]int, len(files)) // by file and part: its new number, or -1
	cursors := make([]*cursor, len(files))
	for i, f := range files {
		for part, p := range f.Parts {
			if numbers[i] = append(numbers[i], -1); !keep(i, part) {
				continue
			}
			layout, err := f.Layout(part)
			if err != nil {
				return err
			}
			numbers[i][part] = int(w.partCount)
			w.addPart(p, layout)
		}
		cursors[i] = &cursor{file: f}
		cursors[i].advance()
	}
	var term []byte
	var postings []Postings
	for {
		var least *cursor
		for _, c := range cursors {
			if c.err != nil {
				return c.err
			}
			if !c.ended && (least == nil || bytes.Compare(c.term, least.term) < 0) {
				least = c
			}
		}
		if least == nil {
			return w.close()
		}
		term, postings = append(term[:0], least.term...), postings[:0]
		for i, c := range cursors {
			if c.ended || !bytes.Equal(c.term, term) {
				continue
			}
			for _, p := range c.loadedPostings() {
				if p.Part = numbers[i][p.Part]; p.Part >= 0 {
					postings = append(postings, p)
				}
			}
			c.advance()
		}
		if len(postings) > 0 {
			w.addTerm(term, postings)
		}
	}
}
