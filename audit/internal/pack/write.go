// Package pack converts a closed audit log segment to a Parquet file, and reads the file back as the same
// bytes. All proofs therefore stay valid, and SQL engines can query the records. The columns are described in
// docs/audit-log.md.
//
// Each record is a row. Data between records, such as checkpoints, edges and corrupt bytes, is stored in
// separate rows. The columns that hold the segment's bytes are split into blocks of one page each, so that a
// reader decompresses little more than it needs.
//
// The actor has its own column, because user IDs compress poorly in small blocks. A small custom JSON decoder
// keeps conversion cheap.
package pack

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"unicode/utf8"

	"github.com/parquet-go/parquet-go"

	"github.com/iapmesh/iapmesh/audit"
)

// MaxBlockBytes is the maximum value of Segment.BlockBytes.
const MaxBlockBytes = 512 << 10

// Segment is the audit log segment from which a Writer builds a pack.
type Segment struct {
	io.ReaderAt
	Node string
	Run  audit.Run
	// BlockBytes is the target block size. A block ends before the first record that starts at least this many
	// bytes into it. Larger blocks compress better, but are more expensive to read.
	BlockBytes int64
}

// row is the Parquet schema of a pack. Only Seq, Record, Actor and Frames are read back.
type row struct {
	Node     string `parquet:"node,dict"`
	Run      string `parquet:"run,dict"`
	Seq      int64  `parquet:"seq,delta"`
	Time     int64  `parquet:"time,optional,timestamp(microsecond),delta"`
	Kind     string `parquet:"kind,optional,dict"`
	Route    string `parquet:"route,optional,dict"`
	Decision string `parquet:"decision,optional,dict"`
	Subject  string `parquet:"subject,optional,dict"`
	Email    string `parquet:"email,optional,dict"`
	SourceIP string `parquet:"source_ip,optional,dict"`
	Record   string `parquet:"record,optional,plain"` // frame body, with emptyActor if Actor is set
	Actor    string `parquet:"actor,optional,dict"`
	Frames   []byte `parquet:"frames,optional,plain"` // complete frames, or corrupt bytes
}

// readColumns returns the indexes of the columns that are needed to reconstruct the segment.
func readColumns() [4]int { return [...]int{2, 10, 11, 12} }

// A record's actor is the same throughout a session, yet accounts for half of the compressed record. It is
// therefore extracted verbatim and stored once per pack.
const (
	actorField = `"actor":`
	emptyActor = actorField + "{}"
	// maxDictionary limits the dictionary's size, because a reader must load all of it. Beyond the limit,
	// actors are stored without dictionary encoding.
	maxDictionary = 4 << 20
)

// cutActor splits a body into a record that contains emptyActor and the original actor, both as JSON. If the
// body cannot be split safely, it is returned unchanged with an empty actor string.
func cutActor(body []byte) (record, actor string) {
	before, rest, _ := bytes.Cut(body, []byte(actorField+"{"))
	inner, after, found := bytes.Cut(rest, []byte("}"))
	if !found || bytes.IndexByte(body, '\\') >= 0 || bytes.IndexByte(inner, '{') >= 0 ||
		bytes.Count(inner, []byte(`"`))%2 != 0 || bytes.Contains(after, []byte(emptyActor)) {
		return string(body), ""
	}
	return string(before) + emptyActor + string(after), "{" + string(inner) + "}"
}

// layout describes the blocks of a pack. It is stored as JSON in the file's metadata.
type layout struct {
	Version uint64    `json:"version"`
	Run     audit.Run `json:"run"`
	// Rows and Offsets hold the first row and the segment offset of each block, followed by the end of the last
	// block.
	Rows    []int64 `json:"rows"`
	Offsets []int64 `json:"offsets"`
}

const (
	layoutKey     = "iapmesh.audit"
	formatVersion = 1
)

// Writer writes a pack.
type Writer struct {
	file    *parquet.GenericWriter[row]
	segment Segment
	run     string
	layout  layout
	rows    []row // rows of the current block
	done    int64 // number of segment bytes converted to rows so far
	next    int64 // sequence number of the next record
}

// NewWriter returns a Writer that writes the pack of s to out.
func NewWriter(out io.Writer, s Segment) *Writer {
	file := parquet.NewGenericWriter[row](out, parquet.Compression(&parquet.Zstd),
		parquet.PageBufferSize(4*MaxBlockBytes), parquet.DataPageStatistics(false),
		parquet.SkipPageBounds("record"), parquet.SkipPageBounds("actor"), parquet.SkipPageBounds("frames"),
		parquet.DictionaryMaxBytes(maxDictionary))
	return &Writer{file: file, segment: s, run: s.Run.String(),
		layout: layout{Version: formatVersion, Run: s.Run, Rows: []int64{0}, Offsets: []int64{0}}}
}

// Add adds the next record of the segment, whose frame f starts at offset. r is the record as queries should
// see it, or nil if the frame's body is not a valid record.
func (w *Writer) Add(offset int64, f audit.Frame, r *audit.Record) error {
	if err := w.copyUntil(offset); err != nil {
		return err
	}
	if err := w.endBlock(w.segment.BlockBytes); err != nil {
		return err
	}

	next := row{Node: w.segment.Node, Run: w.run, Seq: int64(f.Seq)}
	if r != nil {
		next.Time, next.Kind, next.Route, next.Decision = r.Time.UnixMicro(), string(r.Kind), r.Route, r.Decision
		next.Subject, next.Email, next.SourceIP = r.Actor.Subject, r.Actor.Email, r.SourceIP
	}
	if r != nil && utf8.Valid(f.Body) {
		next.Record, next.Actor = cutActor(f.Body)
	} else { // SQL engines reject an entire file if one string is invalid UTF-8
		next.Frames = audit.AppendFrame(nil, f)
	}

	w.rows, w.next = append(w.rows, next), next.Seq+1
	w.done += int64(audit.FrameHeader + len(f.Body))
	return nil
}

// copyUntil stores the segment's bytes up to offset as raw rows. Those bytes must not contain a record.
func (w *Writer) copyUntil(offset int64) error {
	for w.done < offset {
		if err := w.endBlock(2 * MaxBlockBytes); err != nil { // an idle node writes only checkpoints
			return err
		}
		frames := make([]byte, min(offset-w.done, audit.MaxBody))
		if _, err := io.ReadFull(io.NewSectionReader(w.segment, w.done, offset), frames); err != nil {
			return err
		}
		w.rows = append(w.rows, row{Node: w.segment.Node, Run: w.run, Seq: w.next, Frames: frames})
		w.done += int64(len(frames))
	}
	return nil
}

// endBlock flushes the current block if it has reached the given size in bytes.
func (w *Writer) endBlock(minSize int64) error {
	l := &w.layout
	last := len(l.Rows) - 1
	if w.done-l.Offsets[last] < minSize {
		return nil
	}
	if _, err := w.file.Write(w.rows); err != nil {
		return err
	}
	for _, column := range readColumns() {
		if err := w.file.ColumnWriters()[column].Flush(); err != nil {
			return err
		}
	}
	l.Rows, l.Offsets = append(l.Rows, l.Rows[last]+int64(len(w.rows))), append(l.Offsets, w.done)
	w.rows = w.rows[:0]
	return nil
}

// Close finishes the pack. size is the total size of the segment.
func (w *Writer) Close(size int64) error {
	if err := w.copyUntil(size); err != nil {
		return err
	}
	if err := w.endBlock(1); err != nil {
		return err
	}
	text, err := json.Marshal(w.layout)
	if err != nil {
		return err
	}
	w.file.SetKeyValueMetadata(layoutKey, string(text))
	return w.file.Close()
}

// Compare returns an error unless the pack's contents are identical to the given segment, whose length is
// size.
func (r *Reader) Compare(segment io.ReaderAt, size int64) error {
	if r.Size() != size {
		return fmt.Errorf("the pack has %d bytes of a segment of %d", r.Size(), size)
	}
	var want []byte
	for i, offset := range r.layout.Offsets[:len(r.layout.Offsets)-1] {
		if err := r.load(i); err != nil {
			return err
		}
		want = append(want[:0], make([]byte, len(r.block))...)
		if _, err := io.ReadFull(io.NewSectionReader(segment, offset, size), want); err != nil {
			return err
		}
		if !bytes.Equal(r.block, want) {
			return fmt.Errorf("the pack differs from the segment after byte %d", offset)
		}
	}
	return nil
}
