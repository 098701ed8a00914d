package collect

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"math"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// search is one query over a snapshot of the store. It sees each segment as a piece. It uses a piece's index
// if there is one, and scans the piece otherwise.
type search struct {
	selector
	a       *Aggregator
	ctx     context.Context //nolint:containedctx // a search lasts for one call
	clauses []clause
	nodes   [][]*piece          // pieces grouped by node, oldest first
	tails   map[runKey]position // the end positions of the first-hand lanes
	files   map[*indexFile]*openIndex
	unread  error // set if a pack or block was skipped; returned after the results

	lacks *auditfacts.Lack // nil until findLacks has run
}

// piece is a segment as seen by one search.
type piece struct {
	segment
	reader *recordReader // shared by the node's pieces; copy it before use
	lane   *runLog
	from   uint64 // records before this seq are duplicates from an earlier piece

	index index.Index // nil if the piece has no index
	file  *indexFile  // the index's file; nil for an in-memory index, which may include later rows
	part  int
	about index.Part
	found hits // hits cached by survey; if nil, selection looks them up again
	empty bool // true if the piece has no selected records
	// idle is true if the segment had no records when the search started. Such a segment may be recreated
	// during the search.
	idle bool
}

// openIndex is an index file that is opened lazily on the first read.
type openIndex struct {
	*index.Reader
	open   func() (objects.Reader, error)
	source objects.Reader
}

func (o *openIndex) ReadAt(p []byte, offset int64) (n int, err error) {
	if o.source == nil {
		if o.source, err = o.open(); err != nil {
			return 0, err
		}
	}
	return o.source.ReadAt(p, offset)
}

// errLostIndex indicates that an index file is corrupt or missing, and has been discarded.
var errLostIndex = errors.New("an index file cannot be used")

// search starts a search and calls prepare with it. If prepare finds a corrupt index file, the search
// restarts without that file. The caller must close the search.
func (a *Aggregator) search(
	ctx context.Context, f Filter, copies bool, prepare func(*search) error,
) (*search, error) {
	for {
		s := &search{selector: newSelector(f), a: a, ctx: ctx, clauses: f.clauses(), tails: map[runKey]position{},
			files: map[*indexFile]*openIndex{}}
		err := s.findPieces(copies)
		if err == nil {
			err = prepare(s)
		}
		if err == nil {
			return s, nil
		}
		s.close()
		if !errors.Is(err, errLostIndex) {
			return nil, err
		}
	}
}

func (s *search) close() {
	for _, o := range s.files {
		if o.source != nil {
			_ = o.source.Close() // read-only, so the error is irrelevant
		}
	}
}

// indexFailed translates an error from reading an index. If the index file is corrupt or missing, it discards
// the file and returns errLostIndex.
func (s *search) indexFailed(f *indexFile, err error) error {
	switch {
	case err == nil:
		return nil
	case f != nil && lostIndex(err):
		s.a.discardIndex(f, err)
		return errLostIndex
	}
	return fault.New(fault.Unavailable, "read the index of the audit log: %w", err)
}

func (s *search) findPieces(copies bool) error {
	runs, err := s.a.storedRuns(s.filter.Node)
	if err != nil {
		return err
	}

	var reader *recordReader
	var knowledge string
	for _, lanes := range runs {
		if !copies {
			lanes = slices.DeleteFunc(lanes, func(l *runLog) bool { return l.lane != firstHand })
		}
		if len(lanes) > 0 && (reader == nil || reader.node != lanes[0].node) {
			reader = new(s.a.recordReader(lanes[0].node))
			knowledge, s.nodes = reader.fingerprint(), append(s.nodes, nil)
		}

		pieces, err := s.piecesOf(lanes, reader, knowledge)
		if err != nil {
			return err
		}
		if len(pieces) > 0 {
			s.nodes[len(s.nodes)-1] = append(s.nodes[len(s.nodes)-1], pieces...)
		}
	}
	return nil
}

// piecesOf returns the pieces of a run in record order, and marks overlaps so that each record is counted
// once.
func (s *search) piecesOf(lanes []*runLog, reader *recordReader, knowledge string) ([]*piece, error) {
	type placed struct {
		*piece
		first, next uint64
	}
	var all []placed
	for _, l := range lanes {
		// Finding a segment's exact end may require reading it, and only matters if there are several lanes.
		stretches, err := l.stretchesIf(len(lanes) > 1)
		if err != nil {
			return nil, err
		}
		for _, stretch := range stretches {
			p := &piece{segment: stretch.segment, reader: reader, lane: l, idle: stretch.first == stretch.next}
			next := s.findIndex(p, knowledge)
			p.empty = isMarkerPath(p.path) || s.outside(p)
			all = append(all, placed{p, stretch.first, max(stretch.next, next)})
			if l.lane == firstHand {
				s.tails[l.runKey] = position{p.path, p.end}
			}
		}
	}

	if len(lanes) > 1 {
		slices.SortStableFunc(all, func(a, b placed) int { return cmp.Compare(a.first, b.first) })
	}

	pieces, covered := make([]*piece, len(all)), uint64(0)
	for i, p := range all {
		pieces[i] = p.piece
		if len(lanes) > 1 && p.first < covered {
			p.from, p.empty = covered, p.empty || p.next <= covered
		}
		if p.first < p.next {
			covered = max(covered, p.next)
		}
	}
	return pieces, nil
}

// findIndex attaches an index to a piece, if one exists. An in-memory index may be ahead of the piece. In
// that case the piece is extended, and next is the sequence number after its last record.
func (s *search) findIndex(p *piece, knowledge string) (next uint64) {
	if packed := p.packed(); packed != nil {
		if found := s.a.archive.indexOf(packed, knowledge); found.file != nil {
			p.index, p.file, p.part, p.about = s.open(found.file), found.file, found.part, found.file.Parts[found.part]
			return 0
		}
	}
	if x := p.lane.indexerOf(p.path); x != nil {
		// The indexer is shared, so canceling this search must not leave it half updated.
		done, err := x.catchUp(context.WithoutCancel(s.ctx), p.segment, nil)
		if err == nil && done.Writer == knowledge {
			p.index, p.about, p.end = x, done.Part, done.end
			return done.next
		}
	}
	return 0
}

func (s *search) open(f *indexFile) *openIndex {
	if s.files[f] == nil {
		o := &openIndex{open: func() (objects.Reader, error) { return s.a.archive.objects.Open(s.ctx, f.Object) }}
		o.Reader, s.files[f] = f.Reader(o), o
	}
	return s.files[f]
}

// clockMargin is the maximum clock skew between a node and an aggregator that a search for the newest records
// tolerates. With more skew, the search can miss records in an unindexed segment.
const clockMargin = 10 * time.Minute

// outside reports whether the piece has no records in the filter's time range. Without an index, this is only
// known for a piece last written before Filter.From, which keeps a search for the last hour from reading a
// year of data.
func (s *search) outside(p *piece) bool {
	if p.index != nil {
		return p.about.Rows == 0 || s.filter.excludes(p.about.Period)
	}
	if s.filter.From.IsZero() || s.a.offline {
		return false
	}
	// Timestamps are at most maxAhead later than the storage time, so this margin misses no record. A pack
	// always gets it, so that a search finds the same records while the pack's index is rebuilt.
	margin := maxAhead
	if s.filter.Newest && p.packed() == nil {
		margin = clockMargin
	}
	info, err := p.stat()
	return err == nil && time.Since(info.written)-margin > max(s.a.cfg.Now().Sub(s.filter.From), 0)
}

// period returns the time range of the piece's records, which is unbounded if the piece has no index.
func (p *piece) period() index.Period {
	if p.index == nil {
		return index.Period{From: math.MinInt64, To: math.MaxInt64}
	}
	return p.about.Period
}

// byIndex groups the non-empty pieces by index and then by part. It returns the unindexed pieces separately.
func (s *search) byIndex() (indexed map[index.Index]map[int]*piece, others []*piece) {
	indexed = map[index.Index]map[int]*piece{}
	for _, pieces := range s.nodes {
		for _, p := range pieces {
			switch {
			case p.empty:
			case p.index == nil:
				others = append(others, p)
			case indexed[p.index] == nil:
				indexed[p.index] = map[int]*piece{p.part: p}
			default:
				indexed[p.index][p.part] = p
			}
		}
	}
	return indexed, others
}

// survey marks the pieces that have no selected records as empty. If count is true, it also returns the
// number of selected records, and how many of them are copies.
func (s *search) survey(count bool) (matches, copies uint64, err error) {
	add := func(p *piece, n uint64) {
		matches, p.empty = matches+n, n == 0
		if p.lane.lane != firstHand {
			copies += n
		}
	}

	indexed, others := s.byIndex()
	for _, pieces := range indexed {
		found, err := s.lookUp(pieces)
		if err != nil {
			return 0, 0, err
		}
		for part, p := range pieces {
			p.empty = found[part].none(len(s.clauses))
			if !p.empty && found[part].few() {
				p.found = found[part]
			}
			if p.empty || !count {
				continue
			}
			n, err := s.count(p, found[part])
			if err != nil {
				return 0, 0, err
			}
			add(p, uint64(n))
		}
	}

	for _, p := range others {
		if count {
			var n uint64
			if _, err := s.scan(p, func(row) { n++ }); err != nil {
				return 0, 0, err
			}
			add(p, n)
		}
	}
	return matches, copies, nil
}

// scan reads an entire piece and visits its selected records.
func (s *search) scan(p *piece, visit func(row)) (*walker, error) {
	w := &walker{recordReader: *p.reader, cursor: cursor{run: p.lane.run}, joins: s.filter.needsRequest()}
	err := w.walk(s.ctx, p.segment, s.maySelect, func(r row) error {
		if r.record != nil && r.frame.Seq >= p.from && s.selects(r.joined) {
			visit(r)
		}
		return nil
	})
	s.noteUnread(p, &w.cursor)
	return w, cmp.Or(err, s.ctx.Err())
}

// noteUnread records why a piece could not be fully read, unless retention has deleted it or an owner has
// accepted the loss.
func (s *search) noteUnread(p *piece, c *cursor) {
	if c.unread == nil && (c.skipped == "" || p.idle) || !p.lane.has(p.path) ||
		s.a.archive.damage.of(p.path).State == damageAccepted {
		return
	}
	packed := p.packed()
	if packed == nil || c.unread == nil {
		s.unread = errDamagedFile(p.path)
		return
	}
	s.unread = errUnread(packed, c.unread)
	if s.a.bucket != nil && errors.Is(c.unread, fs.ErrNotExist) {
		s.a.bucket.missed.Store(true)
	}
}

// selection holds the selected records of a piece.
type selection struct {
	*piece
	layout index.Layout
	rows   index.Set
	cursor cursor
	joiner decisionJoiner

	other index.Set // the rows indexed under termOther
	// countsRows is set if the caller counts rows using the index and filters only by time. If a record's
	// timestamp can be extracted, search.read then adds the record to rows without decoding or visiting it.
	countsRows bool
}

// rowsOf returns the range of rows in a block.
func (sel *selection) rowsOf(block int) (from, to uint32) {
	blocks := sel.layout.Blocks
	to = math.MaxUint32
	if block+1 < len(blocks) {
		to = blocks[block+1].Row
	}
	return blocks[block].Row, to
}

// read visits the records of a block that are in the given set of rows and match the search. skip is the
// number of leading rows of the set to ignore. The caller must close the selection's cursor.
func (s *search) read(sel *selection, block int, rows index.Set, skip uint32, visit func(row)) error {
	b, reader := sel.layout.Blocks[block], *sel.reader
	reader.clock.on = reader.clock.on && b.Redated
	end, left := sel.end, rows.CountRange(sel.rowsOf(block))
	if block+1 < len(sel.layout.Blocks) {
		end = min(end, sel.layout.Blocks[block+1].Offset)
	}
	sel.cursor.run = sel.lane.run
	defer func() { s.noteUnread(sel.piece, &sel.cursor) }()

	var record audit.Record
	number := b.Row
	for f, err := range sel.cursor.within(sel.segment, b.Offset, end) {
		if err != nil {
			return err
		}
		if f.Kind != audit.RecordFrame {
			continue
		}

		r := row{number: number, frame: f}
		number++
		if !rows.Has(r.number) {
			continue
		}
		switch left--; {
		case skip > 0:
			skip--
		case f.Seq < sel.from || !s.worthDecoding(b, f.Body):
		case sel.countsRows && !b.Redated && !sel.other.Has(r.number) && showsTime(f.Body):
			sel.rows.AddRange(r.number, r.number+1)
		default:
			ok, _, err := reader.read(&sel.cursor, f, &record)
			r.record, r.joined = &record, &record
			if ok && s.filter.needsRequest() {
				r.joined, err = sel.joiner.complete(&reader, &sel.cursor, sel.layout.Blocks, &record)
			}
			if err != nil {
				return err
			}
			if ok && s.selects(r.joined) {
				visit(r)
			}
		}
		if left == 0 {
			break
		}
	}
	return nil
}

// worthDecoding is a cheap prefilter for records that the index cannot rule out. It returns false for most
// records that would not be selected.
func (s *search) worthDecoding(b index.Block, body []byte) bool {
	if !s.filter.includes(b.Period) && (s.filter.tooOld(body) || !b.Redated && s.filter.tooNew(body)) {
		return false
	}
	return !s.filter.needsRecords() || s.maySelect(body)
}
