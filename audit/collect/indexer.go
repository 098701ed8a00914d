package collect

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
)

// recordReader decodes a node's records and applies the plausibility checks and clock correction.
type recordReader struct {
	node       string
	writer     *audit.Writer // nil if the node is unknown
	clock      clock
	blockBytes int64 // block size of packs and their indexes
}

func (a *Aggregator) recordReader(node string) recordReader {
	r := recordReader{node: node, clock: clock{on: !a.offline},
		blockBytes: min(max(a.cfg.SegmentBytes/32, 2<<10), pack.MaxBlockBytes)}
	if a.cfg.Writer != nil {
		r.writer = a.cfg.Writer(node)
	}
	return r
}

// fingerprint returns a string that captures all inputs, other than the segment itself, that determine a
// segment's index.
func (r *recordReader) fingerprint() string {
	known := fmt.Sprint(termsVersion, " ", r.blockBytes)
	if w := r.writer; w != nil {
		known += fmt.Sprintf(" %q %q %q %t %t", w.Node, w.Region, w.ProvisioningKey, w.Control, w.Proxy)
	}
	return known
}

// read decodes the frame that the cursor has just read. If the body is not a valid record, ok is false and
// there is no error, because verification reports such records. redated reports whether clock correction
// changed the record's time.
func (r *recordReader) read(c *cursor, f audit.Frame, into *audit.Record) (ok, redated bool, err error) {
	var invalid error
	if *into, invalid = audit.Decode(f.Body); invalid != nil {
		return false, false, nil //nolint:nilerr // as said above
	}
	if r.writer != nil {
		*into = r.writer.Read(*into)
	}
	into.Node = r.node
	redated, err = r.clock.correct(c, f.Seq, into)
	return err == nil, redated, err
}

// walker reads a segment from the start, numbers its records, and splits it into blocks.
type walker struct {
	recordReader
	cursor cursor
	layout index.Layout
	rows   uint32
	next   uint64 // seq after the last record read
	joins  bool   // whether to fill in row.joined with fields from the record's decision
}

// row is one record of a segment.
type row struct {
	number uint32
	offset int64
	frame  audit.Frame
	record *audit.Record // nil if the record is invalid or was not wanted
	joined *audit.Record // the record that filters see: the original, or a copy that decisionJoiner completed
}

// walk reads from the current position to the end of the segment. It decodes only the records for which
// wanted returns true.
func (w *walker) walk(ctx context.Context, s segment, wanted func([]byte) bool, visit func(row) error) error {
	w.cursor.segments = []segment{s}
	defer w.cursor.close() // the cursor keeps its position
	var record audit.Record
	var joiner decisionJoiner
	for {
		f, err := w.cursor.next()
		if errors.Is(err, io.EOF) {
			w.layout.End = max(w.layout.End, s.end)
			return nil
		}
		if err != nil {
			return err
		}

		if f.Kind == audit.CheckpointFrame {
			w.clock.pass(f)
			w.layout.Note = append(w.layout.Note[:0], f.Body...)
		}
		if f.Kind != audit.RecordFrame {
			continue
		}

		r := row{number: w.rows, offset: w.cursor.at.end - int64(audit.FrameHeader+len(f.Body)), frame: f}
		blocks := &w.layout.Blocks
		if n := len(*blocks); n == 0 {
			*blocks = append(*blocks, index.Block{Seq: f.Seq})
		} else if r.offset-(*blocks)[n-1].Offset >= w.blockBytes { // same block boundaries as the pack
			*blocks = append(*blocks, index.Block{Offset: r.offset, Row: r.number, Seq: f.Seq})
			if err := ctx.Err(); err != nil {
				return err
			}
		}

		if block := &(*blocks)[len(*blocks)-1]; wanted(f.Body) {
			ok, redated, err := w.read(&w.cursor, f, &record)
			if err != nil {
				return err
			}
			if at := record.Time.UnixMicro(); ok {
				r.record, block.Redated = &record, block.Redated || redated
				block.Period = block.Period.With(index.Period{From: at, To: at + 1})
			}
		}

		r.joined = r.record
		if w.joins && r.record != nil {
			r.joined, err = joiner.complete(&w.recordReader, &w.cursor, *blocks, r.record)
			if err != nil {
				return err
			}
		}

		w.rows, w.next = w.rows+1, max(w.next, f.Seq+1)
		if err := visit(r); err != nil {
			return err
		}
	}
}

// indexer builds the index of a segment. The index of an open segment stays in memory and grows with the
// segment.
type indexer struct {
	index.Builder

	mu     sync.Mutex // guards the fields below
	walker walker
	terms  termList
	failed error // if set, the index may be missing a record
}

func newIndexer(r recordReader, run audit.Run) *indexer {
	return &indexer{walker: walker{recordReader: r, cursor: cursor{run: run}, joins: true}}
}

// indexed describes an indexer's progress.
type indexed struct {
	index.Part
	end  int64
	next uint64 // seq after the last indexed record
	// unread is set if records that the pack should contain could not be read, and so are missing from the
	// index.
	unread error
}

// catchUp extends the index to cover at least all of s. The optional callback is called for each newly
// indexed record.
func (x *indexer) catchUp(ctx context.Context, s segment, visit func(row) error) (indexed, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	w := &x.walker
	if x.failed == nil && s.end > w.layout.End {
		x.failed = w.walk(ctx, s, func([]byte) bool { return true }, func(r row) error {
			x.add(r)
			if visit != nil {
				return visit(r)
			}
			return nil
		})
		x.SetLayout(w.layout)
	}
	done := indexed{index.Part{Writer: w.fingerprint(), Rows: w.rows}, w.layout.End, w.next, w.cursor.unread}
	for _, block := range w.layout.Blocks {
		done.Period = done.Period.With(block.Period)
	}
	return done, x.failed
}

func (x *indexer) add(r row) {
	var terms [][]byte
	if r.record != nil {
		terms = x.terms.of(r.joined)
	}
	if terms == nil || slices.ContainsFunc(terms, func(term []byte) bool { return len(term) > maxTerm }) {
		terms = [][]byte{{termOther}}
	}
	for _, term := range terms {
		if term[0] == termOpened {
			x.Max(term, secondOf(r.record.Time))
		} else {
			x.Add(term, r.number)
		}
	}
}
