package collect

import (
	"bytes"
	"cmp"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// runLog is one lane of a run of a node: its files, and what came in and no checkpoint has proved yet.
type runLog struct {
	runKey
	dir          string
	segmentBytes int64
	daily        bool // a file is ended after a day
	archive      *archive
	nexts        sync.Map // by path: the first record after a closed segment
	indexers     sync.Map // by path: the *indexer of a segment that has no pack

	mu        sync.Mutex
	segments  []segment // oldest first; the last is written to
	file      *os.File  // of the last segment; nil: not open
	tree      *audit.Tree
	notedAt   time.Time // when a note was last stored
	copiedAt  time.Time // when a copy was last stored
	begunAt   time.Time // when a file was last ended for its age
	openSince time.Time // when closeIfDue first saw records in the last segment
	latest    []byte    // the newest note, countersigned: of tree as it is; nil: the newest stored one
	pending   []pendingFrame
	bytes     int   // of pending
	forked    bool  // refused from now on
	accused   bool  // the log has said that records of this run are forged
	review    *past // nil: nothing came a second time
	closed    bool  // nothing more is taken: the files may be somebody else's by now
}

type pendingFrame struct {
	leaf audit.Hash
	raw  []byte
}

// open reads what is stored of the lane. With repair, it cuts off what no checkpoint proves: that was never
// acknowledged and is sent again.
func (l *runLog) open(repair bool) error {
	l.tree = audit.NewTree()
	if _, err := os.Stat(filepath.Join(l.dir, "forked")); err == nil {
		l.forked = true
	}
	segments, tree, begun, err := proved(l.dir, l.run, l.archive)
	for repair && l.keepUnreadable(err) {
		segments, tree, begun, err = proved(l.dir, l.run, l.archive)
	}
	if err != nil {
		return err
	}
	if tree != nil {
		l.tree, l.segments = tree, segments
	}
	if !repair {
		return nil
	}
	for _, name := range begun {
		if err := l.keepCut(name, 0); err != nil {
			return err
		}
		if err := os.Remove(name); err != nil {
			return err
		}
	}
	if tree == nil || segments[len(segments)-1].packed() != nil {
		return nil
	}
	last := segments[len(segments)-1]
	info, err := os.Stat(last.path)
	if err != nil || info.Size() == last.end { // else it would count as written now, and be kept longer
		return err
	}
	if err := l.keepCut(last.path, last.end); err != nil {
		return err
	}
	return os.Truncate(last.path, last.end)
}

// proved finds how much of each segment of a lane counts, and the tree at the end. Of the files that were
// begun not even the edge was written.
func proved(
	dir string, run audit.Run, packs *archive,
) (segments []segment, tree *audit.Tree, begun []string, err error) {
	if segments, err = listSegments(dir, packs); err != nil {
		return nil, nil, nil, err
	}
	for ; len(segments) > 0; segments = segments[:len(segments)-1] {
		last := &segments[len(segments)-1]
		end, tree, _, err := scan(*last, run)
		switch {
		case err != nil && (last.packed() == nil || !unreadable(err)):
			return nil, nil, nil, err
		case last.packed() != nil: // it was closed, so all of it counts
			return segments, cmp.Or(tree, audit.NewTree()), begun, nil
		case tree != nil:
			last.end = end
			return segments, tree, begun, nil
		}
		begun = append(begun, last.path)
	}
	return nil, nil, begun, nil
}

// scan returns where the last stretch ends that a checkpoint follows, the tree up to there, and the last
// checkpoint; nil: there is none.
func scan(s segment, run audit.Run) (proved int64, tree *audit.Tree, note []byte, err error) {
	if proved, tree, note, err = scanUntilBreak(s, run); err != nil || proved == s.end {
		return proved, tree, note, err
	}
	after, err := readAfterBreak(s, run, proved)
	if after.tree == nil {
		return proved, tree, note, err
	}
	return after.end, after.tree, after.note, err
}

// scanUntilBreak is scan up to the first frame that is damaged, or does not follow the one before it.
func scanUntilBreak(s segment, run audit.Run) (proved int64, tree *audit.Tree, note []byte, err error) {
	f, err := s.open()
	if errors.Is(err, pack.ErrDamaged) {
		return 0, nil, nil, nil
	}
	if err != nil {
		return 0, nil, nil, err
	}
	defer f.Close()
	r := audit.NewFrameReader(io.NewSectionReader(f, 0, s.end))
	var growing *audit.Tree
	for {
		frame, err := r.Next()
		switch {
		case errors.Is(err, io.EOF), fault.Is(err, fault.Invalid):
			return proved, tree, note, nil
		case err != nil:
			return 0, nil, nil, err
		case frame.Run != run:
			return proved, tree, note, nil
		}
		switch frame.Kind {
		case audit.EdgeFrame:
			if growing, err = frame.Tree(); err != nil {
				return proved, tree, note, nil
			}
			proved, tree = r.Offset(), growing.Clone()
		case audit.RecordFrame:
			if growing == nil || frame.Seq != growing.Size() {
				return proved, tree, note, nil
			}
			growing.Append(audit.LeafHash(frame.Body))
		case audit.CheckpointFrame:
			if growing == nil || frame.Seq != growing.Size() {
				return proved, tree, note, nil
			}
			proved, tree = r.Offset(), growing.Clone()
			note = append(note[:0], frame.Body...)
		}
	}
}

// restart forgets what is not proved, and returns the record that is wanted next.
func (l *runLog) restart() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pending, l.bytes = nil, 0
	l.forgetPast()
	return l.tree.Size()
}

// errFork is what the run's node has shown twice, differently.
type errFork struct {
	seq  uint64
	text string
}

func (e *errFork) Error() string { return e.text }

// receive takes frames; they wait for a checkpoint, no more than maxPending bytes of them. Records that are
// here already are compared.
func (l *runLog) receive(data []byte, maxPending int) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return l.errClosed()
	}
	data = bytes.Clone(data)
	for len(data) > 0 {
		f, n, err := audit.DecodeFrame(data)
		if n == 0 {
			err = errors.Join(err, errors.New("unexpected zero padding"))
		}
		if err != nil {
			return fault.New(fault.Invalid, "frames of run %s: %w", l.run, err)
		}
		raw := data[:n:n]
		data = data[n:]
		next := l.tree.Size() + uint64(len(l.pending))
		switch {
		case f.Run != l.run:
			return fault.New(fault.Invalid, "frames of run %s: a record belongs to run %s", l.run, f.Run)
		case f.Kind == audit.EdgeFrame:
			if err := l.jump(f, next); err != nil {
				return err
			}
		case f.Kind != audit.RecordFrame:
			return fault.New(fault.Invalid, "frames of run %s: a frame is not a record", l.run)
		case f.Seq > next:
			return fault.New(fault.Invalid, "frames of run %s: got record %d, expected %d", l.run, f.Seq, next)
		case f.Seq < next:
			if err := l.compare(f); err != nil {
				return err
			}
		default:
			if l.bytes+n > maxPending {
				return fault.New(fault.Exhausted, "run %s: %d bytes without a checkpoint", l.run, l.bytes)
			}
			l.pending = append(l.pending, pendingFrame{audit.LeafHash(f.Body), raw})
			l.bytes += n
		}
	}
	return nil
}

// jump goes on from an edge, past records that the node says it has lost or has given to another aggregator.
// Verification reports them as missing. What is pending before them can no longer be proved, but is kept.
func (l *runLog) jump(edge audit.Frame, next uint64) error {
	tree, err := edge.Tree()
	if err != nil {
		return fault.New(fault.Invalid, "run %s: edge at %d: %w", l.run, edge.Seq, err)
	}
	if edge.Seq <= next {
		return nil // the records before it are here
	}
	if len(l.pending) > 0 {
		var raw []byte
		for _, p := range l.pending {
			raw = append(raw, p.raw...)
		}
		if err := l.append(raw, false); err != nil {
			return err
		}
	}
	l.tree, l.latest, l.pending, l.bytes = tree, nil, nil, 0
	return l.begin()
}

// compare checks a record that came again.
func (l *runLog) compare(f audit.Frame) error {
	if size := l.tree.Size(); f.Seq >= size {
		if l.pending[f.Seq-size].leaf != audit.LeafHash(f.Body) {
			return &errFork{f.Seq, "the record came twice and differs"}
		}
		return nil
	}
	_, other, err := l.holds(f)
	if err == nil && other {
		return &errFork{f.Seq, "the record is stored already and differs"}
	}
	return err
}

// prove stores what a verified checkpoint covers, and returns these records. countersign is called once the
// tree has been found to be the node's.
func (l *runLog) prove(
	c audit.Checkpoint, now time.Time, countersign func() ([]byte, error),
) (records []pendingFrame, signed []byte, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	size := l.tree.Size()
	switch {
	case l.closed:
		return nil, nil, l.errClosed()
	case c.Size < size:
		signed, err = l.proveAgain(c, countersign)
		return nil, signed, err
	case c.Size-size > uint64(len(l.pending)):
		return nil, nil, fault.New(fault.Invalid, "run %s: the checkpoint covers %d records, but %d have "+
			"arrived", l.run,
			c.Size, size+uint64(len(l.pending)))
	}
	n := int(c.Size - size)
	tree := l.tree.Clone()
	var raw []byte
	for _, p := range l.pending[:n] {
		tree.Append(p.leaf)
		raw = append(raw, p.raw...)
	}
	if tree.Root() != c.Root {
		return nil, nil, &errFork{c.Size, "the signed root is not that of the records"}
	}
	if signed, err = countersign(); err != nil {
		return nil, nil, err
	}
	// That a node was idle is worth a note a minute.
	if n > 0 || now.Sub(l.notedAt) >= time.Minute {
		raw = audit.AppendFrame(raw, audit.Frame{Kind: audit.CheckpointFrame, Run: l.run, Seq: c.Size,
			Body: signed})
		raw = audit.AppendFrame(raw, audit.EdgeOf(l.run, tree))
		if err := l.endOld(now); err != nil {
			return nil, nil, err
		}
		if err := l.append(raw, true); err != nil {
			return nil, nil, err
		}
		l.notedAt = now
	}
	for _, p := range l.pending[:n] {
		l.bytes -= len(p.raw)
	}
	l.latest = signed
	records = l.pending[:n:n]
	l.tree, l.pending = tree, l.pending[n:]
	if len(l.pending) == 0 {
		l.pending = nil
	}
	return records, signed, nil
}

// append writes and syncs. If that fails the file is as long as before, for what anybody is told.
func (l *runLog) append(raw []byte, rotate bool) error {
	if n := len(l.segments); l.file == nil && n > 0 && l.segments[n-1].writable() {
		f, err := os.OpenFile(l.segments[len(l.segments)-1].path, os.O_RDWR, 0)
		if err != nil {
			return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node, err)
		}
		l.file = f
	}
	if l.file == nil || (rotate && l.segments[len(l.segments)-1].end+int64(len(raw)) > l.segmentBytes) {
		if err := l.begin(); err != nil {
			return err
		}
	}
	last := &l.segments[len(l.segments)-1]
	if err := writeSynced(l.file, raw, last.end); err != nil {
		// After a sync that failed, the kernel may have dropped pages: the file is not trusted before it has been
		// read anew.
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node,
			errors.Join(err, l.file.Truncate(last.end)))
	}
	last.end += int64(len(raw))
	return nil
}

// begin starts a file at the tree as it is.
func (l *runLog) begin() error {
	path := segmentPath(l.dir, l.tree.Size())
	if l.archive.find(path) != nil {
		return fault.New(fault.Unavailable, "store run %s of %s: the pack that begins with record %d is damaged",
			l.run, l.node, l.tree.Size())
	}
	if err := l.makeDir(); err != nil {
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node, err)
	}
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node, err)
	}
	edge := audit.AppendFrame(nil, audit.EdgeOf(l.run, l.tree))
	if err := errors.Join(writeSynced(f, edge, 0), atomicfile.SyncDir(l.dir)); err != nil {
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node,
			errors.Join(err, f.Close(), os.Remove(path)))
	}
	if l.file != nil {
		_ = l.file.Close() // its content is synced
	}
	if n := len(l.segments); n > 0 && l.segments[n-1].path == path {
		l.segments = l.segments[:n-1] // it held nothing but the same edge
	}
	l.indexers.Delete(path)
	l.file, l.openSince = f, time.Time{}
	l.segments = append(l.segments, segment{path, int64(len(edge)), l.archive})
	return nil
}

// makeDir makes sure of the lane's directory. One that has only packs may lack it.
func (l *runLog) makeDir() error {
	if err := os.MkdirAll(l.dir, 0o700); err != nil {
		return err
	}
	run := strings.TrimSuffix(l.dir, l.lane)
	return atomicfile.SyncDir(filepath.Join(run, "..", ".."), filepath.Join(run, ".."), run)
}

func (l *runLog) hasForked() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.forked
}

func (l *runLog) errClosed() error {
	return fault.New(fault.Unavailable, "store run %s of %s: it was closed", l.run, l.node)
}

func (l *runLog) close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	return l.rest()
}

// rest closes the files until they are needed again. Each start of a node begins a run, and few runs are
// written to. The caller holds mu.
func (l *runLog) rest() error {
	l.forgetPast()
	if l.file == nil {
		return nil
	}
	err := l.file.Close()
	l.file = nil
	return err
}

func writeSynced(f *os.File, data []byte, at int64) error {
	if _, err := f.WriteAt(data, at); err != nil {
		return err
	}
	return f.Sync()
}
