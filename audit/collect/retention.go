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

// deletedSuffix is the file name suffix of a marker, the small file that replaces a run's deleted files. A
// marker holds an edge with the deletion time, and the last checkpoint over the deleted records. It keeps the
// remaining records verifiable, lets the next run's reference to this run be checked, and stops the node from
// resending. A marker is never appended to, and sorts before the file that starts at the same record.
const deletedSuffix = ".deleted.segment"

func isMarkerPath(path string) bool { return strings.HasSuffix(path, deletedSuffix) }

// expiry holds the retention cutoffs. Files last written at or before a cutoff are deleted.
type expiry struct {
	now       time.Time // the deletion time to record
	confirmed time.Time // the time against which a file's age is measured
	old       time.Time // age cutoff; applies only to files whose records are all exported
	excess    time.Time // cutoff that enforces the store's size limit
	exported  uint64    // seq of the run's first record that has not been exported
	bucket    *bucket   // nil if all files are on the local disk
}

// DeleteOld enforces Config.Keep and Config.KeepBytes by deleting whole files from the start of each run. It
// measures their age against the confirmed time of Config.Clock.
func (a *Aggregator) DeleteOld() error {
	if a.cfg.Keep == 0 && a.cfg.KeepBytes == 0 {
		return nil
	}
	var shared *bucket
	if a.bucket.inUse() {
		shared = a.bucket
	}
	if shared.checkCurrent() != nil {
		return nil // the other aggregators' retention is unknown; BucketTrouble reports why
	}

	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	var files []segmentInfo
	first := map[runKey]time.Time{} // modification time of each lane's first file
	keys, err := a.laneKeys("")
	errs := []error{err}
	for _, k := range keys {
		segments, err := listSegments(k.dir(a.cfg.Dir), a.archive)
		errs = append(errs, err)
		for _, s := range segments {
			info, err := s.stat()
			if err != nil || isMarkerPath(s.path) {
				errs = append(errs, err)
				continue
			}
			if shared.countsToSize(k, s) {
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
	x.bucket = shared
	if shared != nil {
		x = shared.limitExpiry(x, files)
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

// keepDate handles a clock that was set back, by setting the modification time of the file just written to
// the latest possible current time. Otherwise all records in the file would appear old once the clock is
// corrected.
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
	// A missing file is not an error: the segment was packed, so nothing was written to it.
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node, err)
	}
	return nil
}

// excess returns the modification time of the newest file that does not fit within keep bytes, or zero if all
// files fit.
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

// exported returns the sequence number of a run's first record that some export has not sent yet.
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
		// Exports read a copy lane only in place of a damaged segment, so nothing here is waiting for export.
		return math.MaxUint64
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

// expire deletes the lane's oldest files and returns the range of records that they held. It writes the
// marker first, so that the log stays verifiable after a crash.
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
	marker, err := l.writeMarker(l.segments[:n], x.now)
	if err != nil || marker.path == "" {
		return 0, 0, err
	}

	from = firstOf(l.segments[0].path)
	if n == len(l.segments) {
		_ = l.closeFile() // the data has already been synced
	}
	l.forgetPast()

	var left []segment
	for _, s := range l.segments[:n] {
		l.indexers.Delete(s.path)
		l.nexts.Delete(s.path)
		if s.path == marker.path {
			continue
		}
		if removeErr := s.remove(); removeErr != nil {
			left, err = append(left, s), l.errDelete(removeErr)
		}
	}
	l.segments = slices.Concat(left, []segment{marker}, l.segments[n:])
	return from, to, err
}

// expired returns the number of leading segments to delete, and the sequence number that follows them. size
// is the sequence number that follows the last segment.
func (l *runLog) expired(segments []segment, size uint64, x expiry) (n int, to uint64, err error) {
	for i, s := range segments {
		if isMarkerPath(s.path) {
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

// writeMarker writes the marker that replaces the deleted segments. It writes nothing if they contain no
// checkpoint.
func (l *runLog) writeMarker(deleted []segment, now time.Time) (segment, error) {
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

// markerFor returns the contents of the marker for the deleted segments, and the sequence number that follows
// them. It returns nil if they contain no checkpoint.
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

// deleted reports whether the records at the given tree size have been deleted. The caller must hold mu.
func (l *runLog) deleted(size uint64) bool {
	return slices.ContainsFunc(l.segments, func(s segment) bool {
		return isMarkerPath(s.path) && size < firstOf(s.path)
	})
}

func (l *runLog) errDelete(err error) error {
	return fault.New(fault.Unavailable, "delete old records of run %s of %s: %w", l.run, l.node, err)
}

// rotateDaily starts a new file after a day if age-based retention is enabled. Otherwise a file's first
// records could not be deleted until its last records expired. The caller must hold mu.
func (l *runLog) rotateDaily(now time.Time) error {
	if !l.daily || now.Sub(l.begunAt) < 24*time.Hour {
		return nil
	}
	l.begunAt = now
	if n := len(l.segments); n == 0 || firstOf(l.segments[n-1].path) == l.tree.Size() {
		return nil // the file has no records
	}
	return l.begin()
}
