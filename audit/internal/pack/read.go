package pack

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/parquet-go/parquet-go"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

// ErrDamaged indicates that a pack is readable but corrupt.
var ErrDamaged = errors.New("the pack is damaged")

// maxBlock is an upper bound on the size of a block in bytes, and therefore also on its number of rows.
const maxBlock = 2*MaxBlockBytes + 2*audit.MaxFrame

// Reader reads a pack as the bytes of the original segment. It caches one block, and is not safe for
// concurrent use.
type Reader struct {
	source  *source
	layout  layout
	columns [4]parquet.Pages // in the order of readColumns
	others  []parquet.ColumnChunk
	values  [4][]parquet.Value
	block   []byte
	loaded  int   // index of the cached block, or -1
	damage  error // error for the last corrupt block, which was read as zeros
}

// source records I/O errors, so that they are not mistaken for corruption of the file.
type source struct {
	io.ReaderAt
	err error
}

func (s *source) ReadAt(p []byte, offset int64) (int, error) {
	n, err := s.ReaderAt.ReadAt(p, offset)
	if err != nil && !errors.Is(err, io.EOF) {
		s.err = err
	}
	return n, err
}

// classify calls f and classifies any error or panic. It returns the source's I/O error if there was one,
// passes fileformat.ErrNewer through, and reports everything else as ErrDamaged.
func (s *source) classify(f func() error) (err error) {
	defer func() {
		// The Parquet library can panic, because it trusts numbers in the file that no checksum covers.
		if failure := recover(); failure != nil {
			err = fmt.Errorf("%v", failure)
		}
		switch {
		case err != nil && s.err != nil:
			err, s.err = s.err, nil
		case err != nil && !errors.Is(err, fileformat.ErrNewer):
			err = fmt.Errorf("%w: %s", ErrDamaged, err.Error()) // do not wrap err, which may be io.EOF
		}
	}()
	return f()
}

// Open reads the metadata of a pack of the given size.
func Open(file io.ReaderAt, size int64) (*Reader, error) {
	r := &Reader{source: &source{ReaderAt: file}, loaded: -1}
	if err := r.source.classify(func() error { return r.open(size) }); err != nil {
		return nil, err
	}
	return r, nil
}

func (r *Reader) open(size int64) error {
	f, err := parquet.OpenFile(r.source, size, parquet.SkipPageIndex(true), parquet.SkipBloomFilters(true))
	if err != nil {
		return err
	}

	text, _ := f.Lookup(layoutKey)
	l := &r.layout
	if err := json.Unmarshal([]byte(text), l); err != nil {
		return errors.Join(fileformat.CheckJSON([]byte(text), formatVersion), err)
	}
	if err := fileformat.Check(l.Version, formatVersion); err != nil {
		return err
	}

	if len(l.Rows) < 2 || len(l.Rows) != len(l.Offsets) || l.Rows[0] != 0 || l.Offsets[0] != 0 ||
		len(f.RowGroups()) != 1 {
		return errors.New("it has no list of blocks")
	}
	for i := range l.Rows[1:] {
		if rows, n := l.Rows[i+1]-l.Rows[i], l.Offsets[i+1]-l.Offsets[i]; rows <= 0 || n < rows || n > maxBlock {
			return fmt.Errorf("block %d has %d rows and %d bytes", i, rows, n)
		}
	}

	for i, number := range readColumns() {
		column := f.RowGroups()[0].ColumnChunks()[number]
		if _, err := column.OffsetIndex(); err != nil { // without the index, every seek rereads from the start
			return err
		}
		r.columns[i] = column.Pages()
	}

	for number, column := range f.RowGroups()[0].ColumnChunks() {
		if read := readColumns(); !slices.Contains(read[:], number) {
			r.others = append(r.others, column)
		}
	}
	return nil
}

// CheckOtherColumns verifies the checksums of the columns that ReadAt does not read.
func (r *Reader) CheckOtherColumns() error {
	for _, column := range r.others {
		if err := r.source.classify(func() error { return r.readPages(column) }); err != nil {
			return err
		}
	}
	return nil
}

func (r *Reader) readPages(column parquet.ColumnChunk) error {
	pages := column.Pages()
	defer pages.Close()
	for rows := r.layout.Rows[len(r.layout.Rows)-1]; rows > 0; {
		page, err := pages.ReadPage()
		if err != nil {
			return err
		}
		rows -= max(page.NumRows(), 1)
		parquet.Release(page)
	}
	return nil
}

// Close releases the Reader's buffers.
func (r *Reader) Close() {
	for _, pages := range r.columns {
		_ = pages.Close() // read-only, so errors do not matter
	}
}

// Size returns the size of the original segment in bytes.
func (r *Reader) Size() int64 { return r.layout.Offsets[len(r.layout.Offsets)-1] }

// ReadAt reads bytes of the original segment. A corrupt block reads as zeros, like a bad disk sector, so
// later blocks remain readable and verification detects the missing records.
func (r *Reader) ReadAt(p []byte, offset int64) (n int, err error) {
	for n < len(p) {
		if offset < 0 || offset >= r.Size() {
			return n, io.EOF
		}

		i, exact := slices.BinarySearch(r.layout.Offsets, offset)
		if !exact {
			i--
		}
		if err := r.load(i); errors.Is(err, ErrDamaged) {
			r.damage = err
			r.block, r.loaded = append(r.block[:0], make([]byte, r.layout.Offsets[i+1]-r.layout.Offsets[i])...), i
		} else if err != nil {
			return n, err
		}

		copied := copy(p[n:], r.block[offset-r.layout.Offsets[i]:])
		n, offset = n+copied, offset+int64(copied)
	}
	return n, nil
}

// Damage returns the error for the last corrupt block that ReadAt encountered, or nil if there was none.
func (r *Reader) Damage() error { return r.damage }

func (r *Reader) load(block int) error {
	if r.loaded == block {
		return nil
	}
	r.loaded = -1
	err := r.source.classify(func() error { return r.assemble(block) })
	if err == nil {
		r.loaded = block
	}
	return err
}

// assemble reconstructs the frames of a block from its column pages.
func (r *Reader) assemble(block int) error {
	first := r.layout.Rows[block]
	rows, size := int(r.layout.Rows[block+1]-first), int(r.layout.Offsets[block+1]-r.layout.Offsets[block])

	for i, column := range r.columns {
		if err := column.SeekToRow(first); err != nil {
			return err
		}
		page, err := column.ReadPage()
		if err != nil {
			return err
		}
		defer parquet.Release(page) // deferred because the values point into the page
		r.values[i] = slices.Grow(r.values[i][:0], rows)[:rows]
		if n, err := page.Values().ReadValues(r.values[i]); n < rows {
			return errors.Join(fmt.Errorf("block %d has %d of %d rows", block, n, rows), err)
		}
	}

	r.block = slices.Grow(r.block[:0], size)
	for i, seq := range r.values[0] {
		record, actor := r.values[1][i].ByteArray(), r.values[2][i].ByteArray()
		if len(record) == 0 {
			r.block = append(r.block, r.values[3][i].ByteArray()...)
			continue
		}

		start := len(r.block)
		r.block = append(r.block, make([]byte, audit.FrameHeader)...)
		if len(actor) > 0 {
			var before []byte
			before, record, _ = bytes.Cut(record, []byte(emptyActor))
			r.block = append(append(append(r.block, before...), actorField...), actor...)
		}
		r.block = append(r.block, record...)
		audit.Frame{Run: r.layout.Run, Seq: seq.Uint64()}.Seal(r.block[start:])
	}

	if len(r.block) != size {
		return fmt.Errorf("block %d has %d of %d bytes", block, len(r.block), size)
	}
	return nil
}
