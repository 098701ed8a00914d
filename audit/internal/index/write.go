package index

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"io"
)

// An index file is a sequence of chunks, each followed by its CRC-32C. It ends with the size of the last
// chunk (4 bytes) and the magic string. Numbers are uvarints, and byte strings are length-prefixed. There are
// four kinds of chunks:
//
//   - A layout chunk holds the Layout of a part.
//   - A postings chunk holds postings that are too long to be inlined in their page.
//   - A page holds entries sorted by term. An entry consists of the length of the prefix shared with the
//     previous term, the rest of the term, and a byte string. For each part that contains the term, that
//     string holds the part number, the row count, and then either the only row, or the size of the postings
//     followed by their data or their offset.
//   - The footer is the last chunk. It holds the number of parts, then each Part with the location of its
//     layout, then the first term and location of each page.
//
// A file in another format has a different magic string, so it is treated as corrupt and rebuilt.
const (
	magic     = "iapmidx1"
	trailer   = 4 + len(magic)
	pageBytes = 16 << 10
	maxInline = 12
)

// chunk is the location of a chunk in a file, excluding its checksum.
type chunk struct {
	offset int64
	size   int
}

func checksum(b []byte) uint32 { return crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)) }

// writer writes an index file. Write errors are reported by close.
type writer struct {
	out          *bufio.Writer
	offset       int64
	partCount    uint64
	parts, pages []byte // encoded footer entries
	page, value  []byte
	last         []byte // the previous term in the current page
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

// addTerm writes a term and its postings. Terms must be added in sorted order, and the postings' data must be
// loaded.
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
	w.last = append(w.last[:0], term...)
	if len(w.page) >= pageBytes {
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

// Merge combines files into a single File, including only the parts for which keep returns true.
func Merge(out io.Writer, files []*Reader, keep func(file, part int) bool) error {
	w := newWriter(out)
	// New part numbers by file and old part number; -1 if the part is dropped.
	numbers := make([][]int, len(files))
	cursors := make([]*cursor, len(files))
	for i, f := range files {
		for part, p := range f.Parts {
			numbers[i] = append(numbers[i], -1)
			if !keep(i, part) {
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
		var smallest *cursor
		for _, c := range cursors {
			if c.err != nil {
				return c.err
			}
			if !c.ended && (smallest == nil || bytes.Compare(c.term, smallest.term) < 0) {
				smallest = c
			}
		}
		if smallest == nil {
			return w.close()
		}

		term, postings = append(term[:0], smallest.term...), postings[:0]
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
