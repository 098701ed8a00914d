package collect

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
)

// deleteAfter is how long packs are kept after their marker is stored, so that all aggregators see the marker
// first.
const deleteAfter = 5 * time.Minute

// policy is one aggregator's retention policy. A zero field means no limit.
type policy struct {
	keep  time.Duration
	bytes int64
}

func policyOf(cfg *Config) policy { return policy{cfg.Keep, cfg.KeepBytes} }

func (p policy) String() string { return fmt.Sprintf("keep=%s_bytes=%d", p.keep, p.bytes) }

// parsePolicy parses the output of policy.String. If the string is invalid, it returns a policy without
// limits.
func parsePolicy(text string) (p policy) {
	keep, size, _ := strings.Cut(strings.TrimPrefix(text, "keep="), "_bytes=")
	p.keep, _ = time.ParseDuration(keep) // an invalid value fails the comparison below
	p.bytes, _ = strconv.ParseInt(size, 10, 64)
	if p.String() != text {
		return policy{}
	}
	return p
}

// countsToSize reports whether a segment counts toward the size of the log. A copy on the local disk does
// not, because the bucket has its records or will receive them from another aggregator.
func (b *bucket) countsToSize(lane runKey, s segment) bool {
	if b == nil || !strings.HasPrefix(lane.lane, copyPrefix) {
		return true
	}
	p := s.packed()
	return p != nil && b.local[p.Name].Name == ""
}

// limitExpiry restricts x to the records that every aggregator sharing the bucket would delete.
func (b *bucket) limitExpiry(x expiry, files []segmentInfo) expiry {
	for owner := range b.owners {
		// Delete nothing while another aggregator's retention policy is unknown.
		if b.members[owner] == nil && !b.hasLeft(owner) {
			x.old, x.excess = time.Time{}, time.Time{}
		}
	}
	for owner, policies := range b.members {
		for _, p := range policies {
			if owner == b.a.cfg.Node || b.hasLeft(owner) {
				continue
			}

			until := excess(files, p.bytes)
			if old := x.confirmed.Add(-p.keep); p.keep > 0 && old.After(until) {
				until = old
			}
			if until.Before(x.old) {
				x.old = until
			}
			if until.Before(x.excess) {
				x.excess = until
			}
		}
	}
	return x
}

// isMarker reports whether p is a marker. A marker in the bucket is cataloged like a pack without records. It
// is not Parquet, but contains the same frames as a marker on disk.
func (p *packed) isMarker() bool { return p.first == p.next }

func markerName(s series, next uint64) string {
	return fmt.Sprintf("%s%s/%s_%s_%s_%d", markerPrefix, s.owner, s.node, s.run, cmp.Or(s.lane, firstHandName),
		next)
}

// maxMarker is an upper bound on the size of a marker, which is an edge and a checkpoint.
const maxMarker = 2 * audit.MaxFrame

// parseMarker parses a marker's object name. It returns nil if the object is not a marker.
func parseMarker(o objects.Object) *packed {
	fields := strings.Split(o.Name[1+strings.LastIndexByte(o.Name, '/'):], "_")
	n := len(fields)
	if n < 4 || o.Size > maxMarker {
		return nil
	}

	run, err := audit.ParseRun(fields[n-3])
	next, _ := strconv.ParseUint(fields[n-1], 10, 63) // an invalid number fails the name comparison below
	s := series{ownerOf(o.Name), runKey{strings.Join(fields[:n-3], "_"), run, fields[n-2]}}
	if s.lane == firstHandName {
		s.lane = firstHand
	}
	if err != nil || audit.CheckName(s.node) != nil || markerName(s, next) != o.Name ||
		s.lane != firstHand && !strings.HasPrefix(s.lane, copyPrefix) {
		return nil
	}
	return &packed{Object: o, runKey: s.runKey, owner: s.owner, ownersLane: s.lane, first: next, next: next,
		size: o.Size}
}

// superseded reports whether p, a pack or an older marker, has been replaced by a marker.
func (b *bucket) superseded(p *packed) bool {
	next := b.deleted[seriesOf(p)]
	return p.next < next || p.next == next && !p.isMarker()
}

// doom schedules an object for deletion, if this aggregator is responsible for the object.
func (b *bucket) doom(p *packed) {
	_, local := b.local[p.Name]
	if _, known := b.doomed[p.Name]; !known && (local || b.tends(p.Name)) {
		b.doomed[p.Name] = b.a.cfg.Now()
	}
	delete(b.local, p.Name)
}

func (b *bucket) deleteDoomed(ctx context.Context) error {
	for name, since := range b.doomed {
		if b.a.cfg.Now().Sub(since) < deleteAfter {
			continue
		}
		if err := b.a.archive.objects.Delete(ctx, name); err != nil {
			return fmt.Errorf("delete old records: %w", err)
		}
		delete(b.doomed, name)
	}
	return nil
}

// expire is the equivalent of runLog.expire for a store with a bucket. It uploads the marker first, so that
// every aggregator can still prove the remaining records. Because the node keeps sending, expire never
// touches the open segment and does not hold the lane's lock while waiting for the bucket.
func (b *bucket) expire(l *runLog, x expiry) (from, to uint64, err error) {
	segments, size := l.extent()
	s := series{b.a.cfg.Node, l.runKey}
	switch {
	case len(segments) == 0:
		return 0, 0, nil
	case l.shared():
		p := segments[0].packed()
		if p == nil || !b.tends(p.Name) {
			return 0, 0, nil
		}
		s = seriesOf(p)
	default:
		last := len(segments) - 1
		segments, size = segments[:last], firstOf(segments[last].path)
	}

	n, to, err := l.expired(segments, size, x)
	if n == 0 {
		return 0, 0, err
	}
	data, next, err := l.markerFor(segments[:n], x.now)
	if data == nil {
		return 0, 0, err
	}
	if l.shared() { // the size of a shared lane is unknown
		to = next
	}

	if err := b.putMarker(s, next, data); err != nil {
		return 0, 0, l.errDelete(err)
	}
	marker := markerPath(l.dir, next)
	if !l.shared() {
		if err := b.a.addMarker(l.runKey, marker, data); err != nil {
			return 0, 0, l.errDelete(err)
		}
	}

	for _, old := range segments[:n] {
		if old.path == marker {
			continue
		}
		if p := old.packed(); p != nil {
			b.doom(p)
			err = b.remove(p)
		} else if err = old.remove(); err == nil {
			err = b.a.unlist(l.runKey, old.path)
		}
		if err != nil {
			return 0, 0, l.errDelete(err)
		}
	}
	return firstOf(segments[0].path), to, nil
}

// putMarker uploads a marker, unless the bucket already has one that covers at least as many records.
func (b *bucket) putMarker(s series, next uint64, data []byte) error {
	if next <= b.deleted[s] {
		return nil
	}
	o := objects.Object{Name: markerName(s, next), Size: int64(len(data))}
	p := parseMarker(o)
	if p == nil {
		return fmt.Errorf("%s is not a valid marker name", o.Name)
	}
	if err := b.remote.Put(b.a.archive.ctx, o, bytes.NewReader(data)); err != nil {
		return err
	}
	b.deleted[s] = next
	defer b.a.changes.note(s.runKey)
	return b.place(p)
}

func markerPath(dir string, next uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%020d%s", next, deletedSuffix))
}

// addMarker writes a marker into the directory of a lane.
func (a *Aggregator) addMarker(lane runKey, path string, data []byte) error {
	if err := atomicfile.Write(path, data, 0o600); err != nil {
		return err
	}
	l, err := a.lane(lane)
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if i, found := slices.BinarySearchFunc(l.segments, path, comparePath); !found {
		l.segments = slices.Insert(l.segments, i, segment{path, int64(len(data)), l.archive})
	}
	return nil
}

func comparePath(s segment, path string) int { return cmp.Compare(s.path, path) }
