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
	archivePause = time.Second // between two looks at a small store
	archiveRetry = time.Minute
	// So many segments are converted before the open ones are looked at again.
	convertAtOnce = 4
	// Closed segments keep their index in memory up to the size of so many full ones: those that wait to be
	// converted, and the copies that wait for another aggregator to store their records in the bucket.
	maxWaitingIndexed  = 3
	maxWithheldIndexed = 8
)

// Run does Archive whenever there may be something to do, until ctx ends. Call it once the mesh is known:
// what Config.Writer says goes into the index.
func (a *Aggregator) Run(ctx context.Context) error {
	for {
		pause := a.pauseBetweenLooks()
		if err := a.Archive(ctx); err != nil && ctx.Err() == nil {
			a.metrics.archiveFailures.Inc()
			a.cfg.Logger.Error("cannot compress or index audit records; they stay as they are, and it is tried "+
				"again in a minute", "error", err)
			pause = archiveRetry
		}
		if wait.Sleep(ctx, pause) != nil {
			return nil
		}
	}
}

// pauseBetweenLooks grows with the store, since each look goes over all lanes and packs. So an idle
// aggregator stays idle. Meanwhile, a search indexes the newest records itself.
func (a *Aggregator) pauseBetweenLooks() time.Duration {
	a.mu.Lock()
	n := 8 * len(a.known) // a lane costs about as much as eight packs
	a.mu.Unlock()
	a.archive.mu.RLock()
	defer a.archive.mu.RUnlock()
	return min(archivePause*time.Duration(1+(n+len(a.archive.parts))/8000), archiveRetry/2)
}

// Archive turns all closed segments into packs, and brings the index up to date. It does nothing until
// Config.Convert is true. Records can be stored and searched meanwhile. If it fails or its process ends, at
// whatever step, no record is lost: a segment is removed only after its pack was stored and read back.
func (a *Aggregator) Archive(ctx context.Context) (err error) {
	defer func() { a.bucket.note(err) }()
	if converts, err := a.beginConverting(); !converts {
		return err
	}
	var errs []error
	failed := map[string]bool{} // one bad segment must not hold up the others
	for ctx.Err() == nil {
		listed, moving, bucketErr := a.bucket.tend(ctx)
		closed, err := a.tendLanes(ctx)
		if errs = append(errs, bucketErr); !listed {
			return bucketErr
		}
		closed = slices.DeleteFunc(closed, func(c closedSegment) bool { return failed[c.path] })
		for _, c := range closed[:min(len(closed), convertAtOnce)] {
			if err := a.convert(ctx, c); err != nil {
				failed[c.path], errs = true, append(errs, fmt.Errorf("convert %s: %w", c.path, err))
				if errors.Is(err, errNotStored) {
					return errors.Join(append(errs, a.deleteRetired(ctx))...) // they may take the room
				}
			}
		}
		if err = errors.Join(err, a.tendIndex(ctx)); len(closed) == 0 && !moving {
			return errors.Join(append(errs, err)...)
		}
	}
	return ctx.Err()
}

// errNotStored says that the archive takes nothing now, whichever segment it is.
var errNotStored = fault.New(fault.Unavailable, "the archive cannot be written")

// beginConverting reports whether the store has packs, or is to get them. Before the first one, it raises
// the format: an older release would take their records for missing.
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

// closedSegment is one that is written to no more, and lacks its pack or its index.
type closedSegment struct {
	segment
	lane    *runLog
	written time.Time
}

// tendLanes closes the segments that are due, and indexes the open ones. It returns what is to be converted,
// the newest first: people search for those.
func (a *Aggregator) tendLanes(ctx context.Context) (closed []closedSegment, err error) {
	runs, err := a.storedRuns("")
	if err != nil {
		return nil, err
	}
	var errs []error
	var waiting int64
	var withheld []closedSegment // copies that wait for another aggregator to store their records in the bucket
	for _, l := range slices.Concat(runs...) {
		overdue := l.closeIfDue(a.cfg.Now())
		errs = append(errs, overdue)
		reader := a.recordReader(l.node)
		knowledge := reader.knowledge()
		segments, _ := l.extent()
		for i, s := range segments {
			if a.archive.damage.of(s.path).State != "" {
				continue // its index would hide records when it is whole again
			}
			if p := s.packed(); p != nil {
				if !p.isMarker() && a.archive.indexOf(p, knowledge).file == nil {
					closed = append(closed, closedSegment{s, l, p.written})
				}
			} else if i == len(segments)-1 || standsForDeleted(s.path) || l.hasNoRecords(s) {
				if overdue == nil { // else a full disk would bring the end of each old run into memory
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

// closeIfDue begins a new segment if the open one has records, and is a day old, or an hour old and not
// small, or if its node has ended. So the open segments of all nodes hold little more than an hour.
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
	// A copy is dated by its records, however recently it was written.
	inUse := now.Sub(info.written) < time.Hour || now.Sub(l.copiedAt) < time.Minute
	if age < 24*time.Hour && (age < time.Hour || last.end < l.segmentBytes/8) && inUse {
		return nil
	}
	if err := l.begin(); err != nil {
		return err
	}
	return l.rest()
}

// hasNoRecords reports whether a closed segment is known to have only checkpoints. It gets no pack.
func (l *runLog) hasNoRecords(s segment) bool {
	next, known := l.nexts.Load(s.path)
	return known && next == firstOf(s.path)
}

// indexerOf returns the index of a segment that is in memory, or nil.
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
	if err != nil || done.Writer != reader.knowledge() {
		l.indexers.Delete(s.path) // it is made again the next time
	}
	return err
}

// startIndexer gives a segment an index in memory, and returns the segment as it is now: one without records
// may have been begun anew or deleted.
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

// convert makes the pack and the index of a closed segment, as far as it lacks them.
func (a *Aggregator) convert(ctx context.Context, c closedSegment) error {
	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	if segments, _ := c.lane.extent(); !slices.Contains(segments, c.segment) || a.isClosed() {
		return nil // retention has deleted it
	}
	reader := a.recordReader(c.lane.node)
	x, p := newIndexer(reader, c.lane.run), c.packed()
	read := func(visit func(row) error) (next uint64, err error) {
		done, err := x.catchUp(ctx, c.segment, visit)
		return done.next, err
	}
	if begun := c.lane.indexerOf(c.path); begun != nil { // most of it was indexed while it was open
		if done, err := begun.catchUp(ctx, c.segment, nil); err == nil && done.Writer == reader.knowledge() {
			x, read = begun, func(visit func(row) error) (uint64, error) {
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
	if done.unread != nil { // such an index would hide the records when the pack is whole again
		c.lane.indexers.Delete(c.path)
		return errUnread(p, done.unread)
	}
	done.Name = p.Name
	var file bytes.Buffer
	if err := x.Write(&file, done.Part); err != nil {
		return err
	}
	// The index first, so that searches seldom find the pack without it. If there is no room for it, the pack
	// counts all the same: that makes room, and retention knows of it.
	if err = a.putIndex(ctx, bytes.NewReader(file.Bytes()), int64(file.Len())); err == nil {
		defer c.lane.indexers.Delete(c.path)
	}
	a.archive.add(p)
	if removeErr := os.Remove(c.path); !errors.Is(removeErr, fs.ErrNotExist) {
		return errors.Join(err, removeErr)
	}
	return err
}

// makePack stores the pack of a segment, and reads it back. It returns nil for one that has no records. read
// visits the records, and returns the one after the last.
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
