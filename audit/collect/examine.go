package collect

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// prover splits a stream of frames into parts whose records match the root in their checkpoint. It does not
// check signatures. Like verification, and unlike receiver, it tolerates a missing edge or checkpoint.
type prover struct {
	keep    bool  // whether to keep the records in each part
	open    *part // the current part; if nil, frames are skipped until the next edge
	broken  error // the first discontinuity between frames
	changed bool
}

// add processes a frame and returns the part that it completes, or nil. A part from an idle node has no
// records.
func (p *prover) add(f audit.Frame) *part {
	switch open := p.open; {
	case f.Kind == audit.EdgeFrame:
		p.edge(f)
	case open == nil || f.Seq != open.to.Size():
		p.fail(fmt.Errorf("the data before record %d is missing", f.Seq))
	case f.Kind == audit.RecordFrame:
		open.to.Append(audit.LeafHash(f.Body))
		if p.keep {
			open.records = audit.AppendFrame(open.records, f)
		}
	default:
		if c, err := audit.Peek(f.Body); err != nil || c.Size != f.Seq || c.Root != open.to.Root() {
			p.changed = true
			p.fail(fmt.Errorf("the records before %d do not match what the node signed", f.Seq))
			return nil
		}
		open.note = bytes.Clone(f.Body)
		p.open = &part{from: open.to, to: open.to.Clone()}
		return open
	}
	return nil
}

func (p *prover) edge(f audit.Frame) {
	tree, err := f.Tree()
	switch {
	case err != nil:
		p.fail(err)
		return
	case p.open == nil:
	case sameTree(p.open.to, tree):
		return
	default:
		p.fail(fmt.Errorf("the tree edge at record %d does not match the preceding records", f.Seq))
	}
	p.open = &part{from: tree, to: tree.Clone()}
}

func (p *prover) fail(why error) { p.open, p.broken = nil, cmp.Or(p.broken, why) }

// examination reads one segment directly from the disk or the bucket, bypassing the aggregator's caches.
type examination struct {
	segment
	lane          *runLog
	name          string  // file name in the store, or object name in the bucket
	remote        bool    // true if the segment is in the bucket
	before, after segment // the adjacent segments in the lane; the path is empty if there is none
}

// examinationCache is the size of the cache that lets a pack be read from the bucket in a few requests.
const examinationCache = 16 << 20

// examine prepares an examination of a segment. It returns nil if the segment is not in its lane.
func (a *Aggregator) examine(ctx context.Context, lane runKey, path string) (*examination, error) {
	l, err := a.lane(lane)
	if err != nil {
		return nil, err
	}

	segments, _ := l.extent()
	i, found := slices.BinarySearchFunc(segments, path, comparePath)
	if !found {
		return nil, nil
	}

	// Use a private catalog, so that read errors do not flag segments as suspect again.
	own := newArchive(ctx, a.uncached(), a.cfg.Dir)
	view := func(i int) segment {
		if i < 0 || i == len(segments) {
			return segment{}
		}
		if p := segments[i].packed(); p != nil {
			own.add(p)
		}
		return segment{segments[i].path, segments[i].end, own}
	}

	x := &examination{segment: view(i), lane: l, before: view(i - 1), after: view(i + 1)}
	x.name = filepath.ToSlash(strings.TrimPrefix(path, a.cfg.Dir+string(filepath.Separator)))
	if p := x.packed(); p != nil {
		x.name, x.remote = p.Name, a.inBucket(p.Name)
		if !x.remote {
			x.name = archiveDir + "/" + p.Name
		}
	}
	return x, nil
}

// uncached returns the archive's object store without the shared cache.
func (a *Aggregator) uncached() objects.Store {
	if a.bucket == nil {
		return a.archive.objects
	}
	return diskThenBucket{objects.NewCache(a.bucket.client, examinationCache), a.bucket.disk}
}

// inBucket reports whether an archive object must be read from the bucket rather than from disk.
func (a *Aggregator) inBucket(object string) bool {
	if a.bucket == nil {
		return false
	}
	_, err := os.Lstat(filepath.Join(a.cfg.Dir, archiveDir, filepath.FromSlash(object)))
	return errors.Is(err, fs.ErrNotExist)
}

// verdict is the result of an examination.
type verdict struct {
	why      error // nil if the segment is intact
	changed  bool
	readable bool   // true if the segment has records and no read failed
	proved   ranges // the verified records, including those verified using adjacent segments
}

// read calls visit for each intact frame of the segment. why describes any damage found. err is set if the
// segment could not be checked, for example because the bucket is down.
func (x *examination) read(ctx context.Context, visit func(audit.Frame) error) (why, err error) {
	c := cursor{run: x.lane.run, segments: []segment{x.segment}}
	c.damaged = func(text string) { why = cmp.Or(why, c.unread, errors.New(text)) }
	defer c.close()
	for err == nil {
		var f audit.Frame
		if f, err = c.next(); unreadable(err) {
			return err, nil
		}
		if err == nil {
			err = cmp.Or(ctx.Err(), visit(f))
		}
	}
	if errors.Is(err, io.EOF) {
		return cmp.Or(why, c.unread), nil
	}
	return nil, err
}

// columns checks the columns of a pack that only SQL queries read.
func (x *examination) columns() (why, err error) {
	f, err := x.open()
	if err == nil {
		defer f.Close()
		if r, isPack := f.(*packReader); isPack {
			err = r.CheckOtherColumns()
		}
	}
	if errors.Is(err, pack.ErrDamaged) || errors.Is(err, fs.ErrNotExist) || unreadable(err) {
		return err, nil
	}
	return nil, err
}

// judge reads and checks the entire segment. If found is not nil, it is called with each verified part,
// including its records.
func (x *examination) judge(ctx context.Context, found func(*part) error) (v verdict, err error) {
	p := prover{keep: found != nil}
	var startsWithEdge, covered bool
	frames := 0

	add := func(f audit.Frame) error {
		done := p.add(f)
		covered = covered || done != nil
		if done == nil || done.from.Size() == done.to.Size() {
			return nil
		}
		proved := recordRange{done.from.Size(), done.to.Size()}
		v.proved = union(v.proved, ranges{proved})
		if found == nil {
			return nil
		}
		return found(done)
	}

	v.why, err = x.read(ctx, func(f audit.Frame) error {
		if frames == 0 {
			startsWithEdge = f.Kind == audit.EdgeFrame && f.Seq == firstOf(x.path)
		}
		if frames == 0 && !startsWithEdge {
			x.beginWithoutEdge(&p)
		}
		frames++
		v.readable = v.readable || f.Kind == audit.RecordFrame
		return add(f)
	})
	if err != nil {
		return v, err
	}

	v.changed, v.readable = p.changed, v.readable && !unreadable(v.why)
	columnsErr, err := x.columns()
	v.why = cmp.Or(v.why, columnsErr, p.broken)
	if v.why == nil && (!startsWithEdge || isMarkerPath(x.path) && !covered) {
		v.why = errors.New("its beginning or its end is missing")
	}

	if err != nil || v.why == nil || p.open == nil || p.open.from.Size() == p.open.to.Size() {
		return v, err
	}
	return v, x.firstPartAfter(add) // the next checkpoint may verify records whose own checkpoint is corrupt
}

// beginWithoutEdge handles a segment whose first edge is missing. It starts p from the last edge of the
// previous segment, if that edge is at the right position.
func (x *examination) beginWithoutEdge(p *prover) {
	if first := firstOf(x.path); first == 0 {
		p.edge(audit.EdgeOf(x.lane.run, audit.NewTree()))
	} else if edge, ok := x.before.lastEdge(); ok && edge.Seq == first {
		p.edge(edge)
	}
}

// firstPartAfter visits the frames of the next segment, up to its first checkpoint.
func (x *examination) firstPartAfter(visit func(audit.Frame) error) error {
	if x.after.path == "" {
		return nil
	}
	c := cursor{run: x.lane.run}
	defer c.close()
	for f, err := range c.within(x.after, 0, x.after.end) {
		if unreadable(err) {
			break
		}
		if err == nil {
			err = visit(f)
		}
		if err != nil || f.Kind == audit.CheckpointFrame {
			return err
		}
	}
	return nil
}

// records returns the largest range of records that the segment may have held. If the segment's end is lost,
// the range may include records that the lane skipped.
func (x *examination) records() recordRange {
	first := firstOf(x.path)
	edge, ends := x.lastEdge()
	switch p := x.packed(); {
	case isMarkerPath(x.path):
		return recordRange{first, first}
	case p != nil:
		return recordRange{first, p.next}
	case ends:
		return recordRange{first, edge.Seq}
	case x.after.path != "":
		return recordRange{first, firstOf(x.after.path)}
	}
	_, size := x.lane.extent()
	return recordRange{first, size}
}

// checkSegment checks a segment and updates its entry in the damage list. It returns the number of bytes
// read.
func (a *Aggregator) checkSegment(ctx context.Context, lane runKey, path string) (read int64, err error) {
	if a.archive.damage.of(path).State == "" {
		x, err := a.examine(ctx, lane, path)
		if x == nil {
			return 0, err
		}
		if v, err := x.judge(ctx, nil); err != nil || v.why == nil {
			return x.end, err
		}
	}

	// The segment may have been packed, moved or deleted during the read. Check again under upkeep, which
	// prevents all three.
	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	x, err := a.examine(ctx, lane, path)
	if x == nil {
		return 0, err
	}

	ending := x.lane.endSegment(path)
	x, err = a.examine(ctx, lane, path) // pick up the changes made by endSegment
	if x == nil {
		return 0, err
	}

	v, err := x.judge(ctx, nil)
	if err != nil {
		return x.end, err
	}
	return x.end, errors.Join(ending, a.noteVerdict(x, v))
}

// endSegment closes a segment if it is the open one. An open segment without records is recreated instead.
func (l *runLog) endSegment(path string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return l.errClosed()
	}
	if n := len(l.segments); n == 0 || l.segments[n-1].path != path || !l.segments[n-1].writable() {
		return nil
	}
	if err := l.begin(); err != nil {
		return err
	}
	return l.closeFile()
}

// noteVerdict updates the damage list with the result of an examination. The caller must hold upkeep.
func (a *Aggregator) noteVerdict(x *examination, v verdict) error {
	known := a.archive.damage.of(x.path)
	if v.why == nil && known.State == "" {
		return nil
	}
	if x.remote && errors.Is(v.why, fs.ErrNotExist) && a.bucket.local[x.name].Name == "" {
		// Another aggregator may have deleted the object. The next listing will show either its marker or that it
		// vanished.
		a.bucket.missed.Store(true)
		a.bucket.stale.Store(true)
		return nil
	}

	k := x.lane.runKey
	d := damage{Node: k.node, Run: k.run, Lane: k.lane, Segment: filepath.Base(x.path), Name: x.name}
	if v.why != nil {
		d.State, d.Since = damageOpen, cmp.Or(known.Since, a.cfg.Now().UTC())
		d.Why, d.Changed, d.Readable = v.why.Error(), v.changed, v.readable
		d.Remote, d.Records, d.Bytes = x.remote, x.records(), x.end
		d.Bad = union(ranges{d.Records}).without(v.proved)
		if isMarkerPath(x.path) {
			d.Bad = union(ranges{{0, d.Records.first}})
		}
	}

	switch {
	case v.why == nil:
		a.cfg.Logger.Info("a damaged audit log file is intact again", "file", d.Name)
	case known.State == "":
		a.metrics.damaged.Inc()
		a.cfg.Logger.Error("an audit log file is damaged; it will be repaired if another copy of its records "+
			"exists",
			"file", d.Name, "error", v.why)
	case slices.Equal(known.Bad, d.Bad) && known.Readable == d.Readable && known.Name == d.Name:
		return nil
	}

	// Discard everything that was cached about the segment.
	a.bucket.forgetCached()
	x.lane.nexts.Delete(x.path)
	x.lane.indexers.Delete(x.path)
	defer a.changes.note(k)
	return a.archive.damage.put(d)
}

// checkSegments checks all segments immediately. It returns Conflict if any segment is damaged, or was
// damaged until the preceding verification triggered its repair.
func (a *Aggregator) checkSegments(ctx context.Context) error {
	runs, err := a.storedRuns("")
	if err != nil {
		return err
	}

	for _, l := range slices.Concat(runs...) {
		segments, _ := l.extent()
		for _, s := range segments {
			if _, err := a.checkSegment(ctx, l.runKey, s.path); err != nil {
				return fault.New(fault.Unavailable, "check %s: %w", s.path, err)
			}
		}
	}

	names := a.archive.damage.takeRecent()
	for _, d := range a.archive.damage.open() {
		names = append(names, d.Name)
	}
	slices.Sort(names)
	names = slices.Compact(names)
	if len(names) == 0 {
		return nil
	}
	return fault.New(fault.Conflict, "%s", phrase.Some(names, 1))
}
