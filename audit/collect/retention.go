package collect

import (
	"errors"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// deletedSuffix ends the name of the small file that stands for the deleted files of a run: an edge with the
// time of the deletion, and the last checkpoint over the deleted records. So the rest can be proved, the next
// run finds the one that it names, and the node sends nothing again. It is never written to, and sorts before
// the file that begins with the same record.
const deletedSuffix = ".deleted.segment"

func standsForDeleted(path string) bool { return strings.HasSuffix(path, deletedSuffix) }

// expiry says which files are deleted: those that were last written no later than this.
type expiry struct {
	now       time.Time // dates the deletion
	confirmed time.Time // by which the age of a file is measured
	old       time.Time // for their age, if all their records are exported
	excess    time.Time // for the size of the store
	exported  uint64    // the first record of the run that is not exported
	bucket    *bucket   // nil: all files are on the disk
}

// DeleteOld deletes what Config.Keep and Config.KeepBytes do not keep: whole files, the first ones of each
// run. It measures their age by the confirmed time of Config.Clock.
func (a *Aggregator) DeleteOld() error {
	if a.cfg.Keep == 0 && a.cfg.KeepBytes == 0 {
		return nil
	}
	var shared *bucket
	if a.bucket.inUse() {
		shared = a.bucket
	}
	if shared.current() != nil {
		return nil // what the others keep is not known; BucketTrouble says why
	}
	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	var files []segmentInfo
	first := map[runKey]time.Time{} // when the first file of a run was last written
	keys, err := a.laneKeys("")
	errs := []error{err}
	for _, k := range keys {
		segments, err := listSegments(k.dir(a.cfg.Dir), a.archive)
		errs = append(errs, err)
		for _, s := range segments {
			info, err := s.stat()
			if err != nil || standsForDeleted(s.path) {
				errs = append(errs, err)
				continue
			}
			if shared.counts(k, s) {
				files = append(files, info)
			}
			if first[k].IsZero() {
				first[k] = info.written
			}
		}
	}
	x := expiry{now: a.cfg.Now(), confirmed: a.cfg.Clock.Confirmed(), excess: excess(files, a.cfg.KeepBytes)}
	if a.cfg.Keep > 0 {
		x.old = x.confirmed.Add(-a.cfg.Keep)
	}
	if x.bucket = shared; shared != nil {
		x = shared.longest(x, files)
	}
	a.noteExcess(x.excess)
	errs = append(errs, deleteKept(a.cfg.Dir, x.old), deleteKept(a.cfg.Dir, x.excess))
	for k, written := range first {
		if written.After(x.old) && written.After(x.excess) {
			continue
		}
		l, err := a.lane(k)
		if err == nil {
			x.exported = a.exported(k)
			err = a.expire(l, x)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// keepDate dates the file that a run has just written to by the latest time that it may be. By a clock that
// was set back, all records in it would be old once the clock is right.
func (a *Aggregator) keepDate(l *runLog) error {
	now := a.cfg.Clock.Read()
	if now.Jump() >= 0 {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.segments) == 0 {
		return nil
	}
	err := os.Chtimes(l.segments[len(l.segments)-1].path, time.Time{}, now.Latest)
	if err != nil && !errors.Is(err, os.ErrNotExist) { // it is in a pack, so nothing was written to it
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node, err)
	}
	return nil
}

// excess is when the newest of the files was last written that are too many; zero: none is.
func excess(files []segmentInfo, keep int64) time.Time {
	slices.SortFunc(files, func(a, b segmentInfo) int { return b.written.Compare(a.written) })
	var sum int64
	for _, f := range files {
		if sum += f.stored; keep > 0 && sum > keep {
			return f.written
		}
	}
	return time.Time{}
}

// exported is the first record of a run that some export has not sent.
func (a *Aggregator) exported(k runKey) uint64 {
	a.mu.Lock()
	exporters := slices.Clone(a.exporters)
	a.mu.Unlock()
	next := uint64(math.MaxUint64)
	for _, e := range exporters {
		e.mu.Lock()
		next = min(next, e.taken[k.String()].Next)
		e.mu.Unlock()
	}
	repaired := a.archive.damage.in(runKey{k.node, k.run, firstHand})
	unsent := func(d damage) bool { return d.Records.next > next }
	if k.lane != firstHand && !slices.ContainsFunc(repaired, unsent) {
		return math.MaxUint64 // exports send no copies but those that replace a damaged segment
	}
	return next
}

func (a *Aggregator) expire(l *runLog, x expiry) error {
	expire := (*runLog).expire
	if x.bucket != nil {
		expire = x.bucket.expire
	}
	from, to, err := expire(l, x)
	if from < to {
		a.changes.note(l.runKey)
		a.cfg.Logger.Info("deleted old audit records", "peer", l.node, "run", l.run.String(), "from", from,
			"to", to-1)
	}
	if from = max(from, x.exported); from < to {
		a.metrics.unexported.Add(float64(to - from))
		a.cfg.Logger.Warn("deleted audit records that an export has not sent yet: the store was larger than "+
			"audit.keep_bytes. Check the receivers of the exports", "peer", l.node, "run", l.run.String(),
			"records", to-from)
	}
	return err
}

// expire deletes the run's first files, and returns which records were in them. The file that stands for them
// is written first, so that a process that ends in between leaves a log that can be proved.
func (l *runLog) expire(x expiry) (from, to uint64, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return 0, 0, l.errClosed()
	}
	n, to, err := l.expired(l.segments, l.tree.Size(), x)
	if n == 0 {
		return 0, 0, err
	}
	stands, err := l.standFor(l.segments[:n], x.now)
	if err != nil || stands.path == "" {
		return 0, 0, err
	}
	from = firstOf(l.segments[0].path)
	if n == len(l.segments) {
		_ = l.rest() // its content is synced
	}
	l.forgetPast()
	var left []segment
	for _, s := range l.segments[:n] {
		l.indexers.Delete(s.path)
		l.nexts.Delete(s.path)
		if s.path == stands.path {
			continue
		}
		if removeErr := s.remove(); removeErr != nil {
			left, err = append(left, s), l.errDelete(removeErr)
		}
	}
	l.segments = slices.Concat(left, []segment{stands}, l.segments[n:])
	return from, to, err
}

// expired returns how many of the first segments are to be deleted, and the record after them. size is the
// record after the last segment.
func (l *runLog) expired(segments []segment, size uint64, x expiry) (n int, to uint64, err error) {
	for i, s := range segments {
		if standsForDeleted(s.path) {
			continue
		}
		info, err := s.stat()
		if err != nil {
			return 0, 0, l.errDelete(err)
		}
		next := size
		if i+1 < len(segments) {
			next = firstOf(segments[i+1].path)
		}
		written := info.written
		if written.After(x.excess) && (written.After(x.old) || next > x.exported) {
			break
		}
		n, to = i+1, next
	}
	return n, to, nil
}

// standFor writes the file that stands for others. It writes none if no checkpoint is in them.
func (l *runLog) standFor(deleted []segment, now time.Time) (segment, error) {
	data, next, err := l.markerFor(deleted, now)
	if data == nil {
		return segment{}, err
	}
	path := markerPath(l.dir, next)
	if err := errors.Join(l.makeDir(), atomicfile.Write(path, data, 0o600)); err != nil {
		return segment{}, l.errDelete(err)
	}
	return segment{path, int64(len(data)), l.archive}, nil
}

// markerFor returns the content of the file that stands for others, and the record after them; or nil.
func (l *runLog) markerFor(deleted []segment, now time.Time) (data []byte, next uint64, err error) {
	for _, s := range slices.Backward(deleted) {
		_, tree, note, err := scan(s, l.run)
		if err != nil {
			return nil, 0, l.errDelete(err)
		}
		if note == nil {
			continue
		}
		data := audit.AppendFrame(nil, audit.DeletedEdge(l.run, tree, now))
		return audit.AppendFrame(data, audit.Frame{Kind: audit.CheckpointFrame, Run: l.run, Seq: tree.Size(),
			Body: note}), tree.Size(), nil
	}
	return nil, 0, nil
}

// deleted reports whether the records around a size were deleted. The caller holds mu.
func (l *runLog) deleted(size uint64) bool {
	return slices.ContainsFunc(l.segments, func(s segment) bool {
		return standsForDeleted(s.path) && size < firstOf(s.path)
	})
}

func (l *runLog) errDelete(err error) error {
	return fault.New(fault.Unavailable, "delete old records of run %s of %s: %w", l.run, l.node, err)
}

// endOld ends a file after a day if records are deleted for their age: else the first ones in it would wait
// for the last ones. The caller holds mu.
func (l *runLog) endOld(now time.Time) error {
	if !l.daily || now.Sub(l.begunAt) < 24*time.Hour {
		return nil
	}
	l.begunAt = now
	if n := len(l.segments); n == 0 || firstOf(l.segments[n-1].path) == l.tree.Size() {
		return nil // no record is in it
	}
	return l.begin()
}
