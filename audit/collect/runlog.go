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

// runLog is one lane of a node's run. It holds the lane's files, and the received records that are waiting
// for a checkpoint.
type runLog struct {
	runKey
	dir          string
	segmentBytes int64
	daily        bool // whether to start a new file every day
	archive      *archive
	nexts        sync.Map // by path, the seq after each closed segment's last record
	indexers     sync.Map // by path, the *indexer of each segment that has no pack

	mu        sync.Mutex
	segments  []segment // oldest first; writes go to the last one
	file      *os.File  // the last segment's file; nil if it is not open
	tree      *audit.Tree
	notedAt   time.Time // when a checkpoint was last stored
	copiedAt  time.Time // when a copy was last stored
	begunAt   time.Time // when a file was last rotated because of its age
	openSince time.Time // when closeIfDue first saw records in the last segment
	// latest is the newest countersigned checkpoint of the tree. If nil, the last stored checkpoint is the
	// newest.
	latest        []byte
	pending       []pendingFrame
	bytes         int   // total size of pending
	forked        bool  // true if the run has forked, so further records are refused
	forgeryLogged bool  // true once a forged record in this run has been logged
	review        *past // nil unless the node has resent records
	closed        bool  // true once writes are refused, because the files may have a new owner
}

type pendingFrame struct {
	leaf audit.Hash
	raw  []byte
}

// open loads the lane from disk. If repair is true, it truncates data that no checkpoint covers, which was
// never acknowledged and will be resent.
func (l *runLog) open(repair bool) error {
	l.tree = audit.NewTree()
	if _, err := os.Stat(filepath.Join(l.dir, "forked")); err == nil {
		l.forked = true
	}

	segments, tree, emptyFiles, err := proved(l.dir, l.run, l.archive)
	for repair && l.keepUnreadable(err) {
		segments, tree, emptyFiles, err = proved(l.dir, l.run, l.archive)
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
	for _, name := range emptyFiles {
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
	if err != nil || info.Size() == last.end { // needless truncation would update the mtime and delay deletion
		return err
	}
	if err := l.keepCut(last.path, last.end); err != nil {
		return err
	}
	return os.Truncate(last.path, last.end)
}

// proved returns a lane's segments, limited to their valid data, and the tree at their end. emptyFiles
// lists the trailing files in which not even the first edge was written.
func proved(
	dir string, run audit.Run, packs *archive,
) (segments []segment, tree *audit.Tree, emptyFiles []string, err error) {
	if segments, err = listSegments(dir, packs); err != nil {
		return nil, nil, nil, err
	}
	for ; len(segments) > 0; segments = segments[:len(segments)-1] {
		last := &segments[len(segments)-1]
		end, tree, _, err := scan(*last, run)
		switch {
		case err != nil && (last.packed() == nil || !unreadable(err)):
			return nil, nil, nil, err
		case last.packed() != nil: // a packed segment was closed, so all of it is valid
			return segments, cmp.Or(tree, audit.NewTree()), emptyFiles, nil
		case tree != nil:
			last.end = end
			return segments, tree, emptyFiles, nil
		}
		emptyFiles = append(emptyFiles, last.path)
	}
	return nil, nil, emptyFiles, nil
}

// scan returns the offset at which a segment's checkpointed data ends, the tree at that point, and the last
// checkpoint, or nil if there is none.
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

// scanUntilBreak is like scan, but stops at the first frame that is corrupt or out of sequence.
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

// restart discards the pending records, and returns the sequence number that is expected next.
func (l *runLog) restart() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pending, l.bytes = nil, 0
	l.forgetPast()
	return l.tree.Size()
}

// errFork reports that a node has presented two different histories of a run.
type errFork struct {
	seq  uint64
	text string
}

func (e *errFork) Error() string { return e.text }

// receive buffers frames until a checkpoint covers them, up to maxPending bytes. Records that were already
// received are compared with the earlier copy.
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

// jump continues the lane from an edge, skipping records that the node has lost or sent to another
// aggregator. Verification reports those records as missing. Pending records from before the gap can no
// longer be verified, but are stored anyway.
func (l *runLog) jump(edge audit.Frame, next uint64) error {
	tree, err := edge.Tree()
	if err != nil {
		return fault.New(fault.Invalid, "run %s: edge at %d: %w", l.run, edge.Seq, err)
	}
	if edge.Seq <= next {
		return nil // no records are skipped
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

// compare checks that a resent record matches the earlier copy.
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

// prove stores and returns the records that a verified checkpoint covers. It calls countersign once the local
// tree is known to match the node's signed root.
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

	// For an idle node, store at most one checkpoint per minute.
	if n > 0 || now.Sub(l.notedAt) >= time.Minute {
		raw = audit.AppendFrame(raw, audit.Frame{Kind: audit.CheckpointFrame, Run: l.run, Seq: c.Size,
			Body: signed})
		raw = audit.AppendFrame(raw, audit.EdgeOf(l.run, tree))
		if err := l.rotateDaily(now); err != nil {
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

// append writes raw to the open segment and syncs it. If that fails, readers still see the segment's previous
// length.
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
		// After a failed sync, the kernel may have dropped pages. Do not trust the file until it has been
		// reloaded.
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node,
			errors.Join(err, l.file.Truncate(last.end)))
	}
	last.end += int64(len(raw))
	return nil
}

// begin starts a new segment at the current tree size.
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
		_ = l.file.Close() // the data has already been synced
	}
	if n := len(l.segments); n > 0 && l.segments[n-1].path == path {
		l.segments = l.segments[:n-1] // The new file replaces the last segment, which held only the same edge.
	}
	l.indexers.Delete(path)
	l.file, l.openSince = f, time.Time{}
	l.segments = append(l.segments, segment{path, int64(len(edge)), l.archive})
	return nil
}

// makeDir creates the lane's directory if necessary. A lane that has only packs may not have one.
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
	return l.closeFile()
}

// closeFile closes the lane's files until they are needed again. Every node start creates a run, but few runs
// are still being written. The caller must hold mu.
func (l *runLog) closeFile() error {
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
