package collect

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	archivePause = time.Second // interval between archive passes for a small store
	archiveRetry = time.Minute
	// convertBatch is the number of segments converted before the open segments are checked again.
	convertBatch = 4
	// These constants limit the total size of the closed segments that keep an in-memory index, in multiples of
	// the full segment size. The first applies to segments waiting to be converted, and the second to copies
	// waiting for another aggregator to upload their records.
	maxWaitingIndexed  = 3
	maxWithheldIndexed = 8
)

// Run calls Archive periodically until ctx is canceled. Call it only after the mesh's state is known, because
// the results of Config.Writer are stored in the index.
func (a *Aggregator) Run(ctx context.Context) error {
	for {
		pause := a.archiveInterval()
		if err := a.Archive(ctx); err != nil && ctx.Err() == nil {
			a.metrics.archiveFailures.Inc()
			a.cfg.Logger.Error("cannot compress or index audit records; they are unchanged, retrying in a minute",
				"error", err)
			pause = archiveRetry
		}
		if wait.Sleep(ctx, pause) != nil {
			return nil
		}
	}
}

// archiveInterval returns the pause between calls to Archive. Each call visits all lanes and packs, so the
// pause grows with the store to keep an idle aggregator's load low. In between, searches index the newest
// records themselves.
func (a *Aggregator) archiveInterval() time.Duration {
	a.mu.Lock()
	n := 8 * len(a.known) // a lane costs about as much as eight packs
	a.mu.Unlock()
	a.archive.mu.RLock()
	defer a.archive.mu.RUnlock()
	return min(archivePause*time.Duration(1+(n+len(a.archive.parts))/8000), archiveRetry/2)
}

// Archive converts all closed segments to packs and updates the index. It does nothing until Config.Convert
// returns true. Records can be stored and searched concurrently. No failure or crash can lose a record,
// because a segment is removed only after its pack has been stored and read back.
func (a *Aggregator) Archive(ctx context.Context) (err error) {
	defer func() { a.bucket.noteResult(err) }()
	if converts, err := a.beginConverting(); !converts {
		return err
	}

	var errs []error
	failed := map[string]bool{} // one bad segment must not hold up the others
	for ctx.Err() == nil {
		listed, moving, bucketErr := a.bucket.tend(ctx)
		closed, err := a.tendLanes(ctx)
		errs = append(errs, bucketErr)
		if !listed {
			return bucketErr
		}

		closed = slices.DeleteFunc(closed, func(c closedSegment) bool { return failed[c.path] })
		for _, c := range closed[:min(len(closed), convertBatch)] {
			if err := a.convert(ctx, c); err != nil {
				failed[c.path], errs = true, append(errs, fmt.Errorf("convert %s: %w", c.path, err))
				if errors.Is(err, errNotStored) {
					return errors.Join(append(errs, a.deleteRetired(ctx))...) // deleting retired files may free space
				}
			}
		}

		err = errors.Join(err, a.tendIndex(ctx))
		if len(closed) == 0 && !moving {
			return errors.Join(append(errs, err)...)
		}
	}
	return ctx.Err()
}

// errNotStored indicates that the archive cannot currently store anything, regardless of the segment.
var errNotStored = fault.New(fault.Unavailable, "the archive cannot be written")

// beginConverting reports whether packs are enabled for the store. It raises the format version before the
// first pack is written, because an older release would treat packed records as missing.
func (a *Aggregator) beginConverting() (bool, error) {
	if a.converts.Load() || a.cfg.Convert == nil || !a.cfg.Convert() {
		return a.converts.Load(), nil
	}
	if err := writeFormat(a.cfg.Dir, formatPacks); err != nil {
		return false, fault.New(fault.Unavailable, "upgrade the audit store format: %w", err)
	}
	a.converts.Store(true)
	return true, nil
}

// closedSegment is a closed segment that still needs its pack or its index.
type closedSegment struct {
	segment
	lane    *runLog
	written time.Time
}

// tendLanes closes the segments that are due and indexes the open ones. It returns the segments to convert,
// newest first, because recent records are searched most.
func (a *Aggregator) tendLanes(ctx context.Context) (closed []closedSegment, err error) {
	runs, err := a.storedRuns("")
	if err != nil {
		return nil, err
	}

	var errs []error
	var waiting int64
	var withheld []closedSegment // copies waiting for another aggregator to upload their records
	for _, l := range slices.Concat(runs...) {
		overdue := l.closeIfDue(a.cfg.Now())
		errs = append(errs, overdue)
		reader := a.recordReader(l.node)
		knowledge := reader.fingerprint()
		segments, _ := l.extent()
		for i, s := range segments {
			if a.archive.damage.of(s.path).State != "" {
				continue // Skip a damaged segment. An index built now would omit the records that a repair restores.
			}
			if p := s.packed(); p != nil {
				if !p.isMarker() && a.archive.indexOf(p, knowledge).file == nil {
					closed = append(closed, closedSegment{s, l, p.written})
				}
			} else if i == len(segments)-1 || isMarkerPath(s.path) || l.hasNoRecords(s) {
				// Index only if overdue segments could be closed. Otherwise, on a full disk, the last segment of
				// every old run would be indexed in memory.
				if overdue == nil {
					errs = append(errs, l.indexInMemory(ctx, s, reader))
				}
			} else if info, err := s.stat(); err != nil { // retention has just deleted it
				continue
			} else if a.bucket.withholds(l.runKey, s.path) {
				withheld = append(withheld, closedSegment{s, l, info.written})
			} else {
				closed, waiting = append(closed, closedSegment{s, l, info.written}), waiting+s.end
			}
		}
	}

	a.metrics.unconverted.Set(float64(waiting))
	newestFirst := func(x, y closedSegment) int { return y.written.Compare(x.written) }
	slices.SortStableFunc(closed, newestFirst)
	slices.SortStableFunc(withheld, newestFirst)

	room := maxWaitingIndexed * a.cfg.SegmentBytes
	for _, c := range closed {
		if room -= c.end; room < 0 {
			c.lane.indexers.Delete(c.path)
		}
	}

	room = maxWithheldIndexed * a.cfg.SegmentBytes
	for _, c := range withheld {
		if room -= c.end; room < 0 {
			c.lane.indexers.Delete(c.path)
		} else {
			errs = append(errs, c.lane.indexInMemory(ctx, c.segment, a.recordReader(c.lane.node)))
		}
	}
	return closed, errors.Join(errs...)
}

// closeIfDue starts a new segment if the open segment has records and is a day old, is an hour old and not
// small, or is no longer being written. As a result, the open segments of all nodes hold little more than an
// hour of records.
func (l *runLog) closeIfDue(now time.Time) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed || len(l.segments) == 0 {
		return nil
	}

	last := l.segments[len(l.segments)-1]
	if firstOf(last.path) == l.tree.Size() || !last.writable() {
		return nil
	}
	if l.openSince.IsZero() {
		l.openSince = now
	}
	info, err := last.stat()
	if err != nil {
		return err
	}

	age := now.Sub(l.openSince)
	// Also check copiedAt, because a copy's modification time is the time of its records, not of the last
	// write.
	inUse := now.Sub(info.written) < time.Hour || now.Sub(l.copiedAt) < time.Minute
	if age < 24*time.Hour && (age < time.Hour || last.end < l.segmentBytes/8) && inUse {
		return nil
	}

	if err := l.begin(); err != nil {
		return err
	}
	return l.closeFile()
}

// hasNoRecords reports whether a closed segment is known to contain only checkpoints. Such a segment is not
// packed.
func (l *runLog) hasNoRecords(s segment) bool {
	next, known := l.nexts.Load(s.path)
	return known && next == firstOf(s.path)
}

// indexerOf returns a segment's in-memory index, or nil.
func (l *runLog) indexerOf(path string) *indexer {
	x, _ := l.indexers.Load(path)
	found, _ := x.(*indexer)
	return found
}

func (l *runLog) indexInMemory(ctx context.Context, s segment, reader recordReader) error {
	x := l.indexerOf(s.path)
	if x == nil {
		x = newIndexer(reader, l.run)
		if s = l.startIndexer(s.path, x); s.path == "" {
			return nil
		}
	}
	done, err := x.catchUp(ctx, s, nil)
	if err != nil || done.Writer != reader.fingerprint() {
		l.indexers.Delete(s.path) // the next call rebuilds the index
	}
	return err
}

// startIndexer registers an in-memory index for a segment. It returns the segment's current state, or the
// zero segment if the segment is gone. The caller's copy may be stale, because a segment without records can
// be recreated or deleted.
func (l *runLog) startIndexer(path string, x *indexer) segment {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, s := range slices.Backward(l.segments) {
		if s.path == path {
			l.indexers.Store(path, x)
			return s
		}
	}
	return segment{}
}

// convert builds the pack and the index of a closed segment, whichever are missing.
func (a *Aggregator) convert(ctx context.Context, c closedSegment) error {
	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	if segments, _ := c.lane.extent(); !slices.Contains(segments, c.segment) || a.isClosed() {
		return nil // retention has deleted the segment
	}

	reader := a.recordReader(c.lane.node)
	x, p := newIndexer(reader, c.lane.run), c.packed()
	read := func(visit func(row) error) (next uint64, err error) {
		done, err := x.catchUp(ctx, c.segment, visit)
		return done.next, err
	}
	// Reuse the index built while the segment was open.
	if existing := c.lane.indexerOf(c.path); existing != nil {
		if done, err := existing.catchUp(ctx, c.segment, nil); err == nil && done.Writer == reader.fingerprint() {
			x, read = existing, func(visit func(row) error) (uint64, error) {
				w := walker{recordReader: reader, cursor: cursor{run: c.lane.run}}
				return done.next, w.walk(ctx, c.segment, func([]byte) bool { return true }, visit)
			}
		}
	}

	var err error
	if p == nil {
		if p, err = a.makePack(ctx, c, read); p == nil {
			return err
		}
	}

	done, err := x.catchUp(ctx, c.segment, nil)
	if err != nil {
		return err
	}
	if done.unread != nil { // a partial index would hide records after the pack is repaired
		c.lane.indexers.Delete(c.path)
		return errUnread(p, done.unread)
	}

	done.Name = p.Name
	var file bytes.Buffer
	if err := x.Write(&file, done.Part); err != nil {
		return err
	}
	// Store the index first, so that searches rarely see the pack without it. If there is no space for the
	// index, add the pack anyway: that frees the segment's space and makes the pack visible to retention.
	if err = a.putIndex(ctx, bytes.NewReader(file.Bytes()), int64(file.Len())); err == nil {
		defer c.lane.indexers.Delete(c.path)
	}

	a.archive.add(p)
	if removeErr := os.Remove(c.path); !errors.Is(removeErr, fs.ErrNotExist) {
		return errors.Join(err, removeErr)
	}
	return err
}

// makePack stores the pack of a segment and reads it back to verify it. It returns nil if the segment has no
// records. read must visit each record and return the sequence number after the last one.
func (a *Aggregator) makePack(
	ctx context.Context, c closedSegment, read func(visit func(row) error) (uint64, error),
) (*packed, error) {
	source, err := os.Open(c.path)
	if err != nil {
		return nil, err
	}
	defer source.Close()

	var file bytes.Buffer
	w := pack.NewWriter(&file, pack.Segment{ReaderAt: source, Node: c.lane.node, Run: c.lane.run,
		BlockBytes: a.recordReader(c.lane.node).blockBytes})
	next, err := read(func(r row) error { return w.Add(r.offset, r.frame, r.record) })
	if err != nil {
		return nil, err
	}

	p := &packed{runKey: c.lane.runKey, owner: a.cfg.Node, first: firstOf(c.path), next: next, size: c.end,
		written: c.written.Truncate(time.Millisecond), ownersLane: c.lane.lane}
	if p.next <= p.first {
		c.lane.nexts.Store(c.path, p.first)
		return nil, nil
	}
	if err := w.Close(c.end); err != nil {
		return nil, err
	}

	p.Object = objects.Object{Name: p.name(), Size: int64(file.Len())}
	if parsePack(p.Object) == nil {
		return nil, fmt.Errorf("%s is not a valid pack name", p.Name)
	}

	if err := a.archive.objects.Put(ctx, p.Object, bytes.NewReader(file.Bytes())); err != nil {
		return nil, fmt.Errorf("%w: %w", errNotStored, err)
	}
	if err := a.archive.compare(p, source); err != nil {
		return nil, errors.Join(err, a.archive.objects.Delete(ctx, p.Name))
	}
	return p, nil
}

func (ar *archive) compare(p *packed, segment io.ReaderAt) error {
	stored, err := ar.openPack(p)
	if err != nil {
		return err
	}
	defer stored.Close()
	return stored.Compare(segment, p.size)
}
