package collect

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/internal/fileformat"
)

const (
	// Aggregators, markers and index files are few, and are listed often. Of the packs, only the days are
	// listed that a new index file names, and all of them seldom.
	listEvery    = 30 * time.Second
	listAllEvery = time.Hour

	// sharedPrefix begins the name of a lane that has no directory and is never written to: it has the packs
	// and the marker of one lane of another aggregator.
	sharedPrefix = "shared-"
)

func (k runKey) shared() bool { return strings.HasPrefix(k.lane, sharedPrefix) }

// series is a lane as its aggregator knows it.
type series struct {
	owner string
	runKey
}

func seriesOf(p *packed) series { return series{p.owner, runKey{p.node, p.run, p.ownersLane}} }

// tend brings the catalogue up to date if that is due, and then moves and deletes objects. If it cannot list,
// nothing else may be done with the bucket. more says that it has stopped early.
func (b *bucket) tend(ctx context.Context) (listed, more bool, err error) {
	if b == nil {
		return true, false, nil
	}
	b.a.upkeep.Lock()
	defer b.a.upkeep.Unlock()
	if b.a.isClosed() {
		return true, false, nil
	}
	now := b.a.cfg.Now()
	b.mu.Lock()
	due := b.stale.Swap(false) || now.Sub(b.listed).Abs() >= listEvery
	b.mu.Unlock()
	changed := map[runKey]bool{}
	if due {
		err = b.list(ctx, now, changed)
		b.noteListing(now, err)
		for run := range changed {
			b.a.changes.note(run)
		}
		if err != nil {
			return false, false, err
		}
	} else if !b.unfinished {
		return true, false, nil
	}
	b.a.archive.forgetDropped(now)
	b.unfinished, err = b.move(ctx, changed)
	return true, b.unfinished, errors.Join(err, b.deleteDoomed(ctx))
}

func (b *bucket) noteListing(began time.Time, err error) {
	if err != nil {
		b.note(err)
		began = time.Time{}
	}
	b.mu.Lock()
	b.listed = began
	b.mu.Unlock()
	select {
	case <-b.tried:
	default:
		close(b.tried)
	}
}

// list adds to changed the runs that have got packs or markers.
func (b *bucket) list(ctx context.Context, now time.Time, changed map[runKey]bool) error {
	if err := b.join(ctx); err != nil {
		return err
	}
	if err := b.listIndex(ctx, now); err != nil {
		return err
	}
	if b.missed.Swap(false) || !b.loaded.Load() || now.Sub(b.listedAll).Abs() >= listAllEvery {
		b.days = map[string]bool{packPrefix: true}
	}
	var listed []objects.Object
	// Markers last: one is stored before its packs are deleted.
	prefixes := append(slices.Sorted(maps.Keys(b.days)), markerPrefix)
	for _, prefix := range prefixes {
		some, err := b.remote.List(ctx, prefix)
		if err != nil {
			return err
		}
		listed = append(listed, some...)
	}
	if b.days[packPrefix] {
		b.setStray("")
	}
	if err := b.reconcile(listed, changed); err != nil {
		return err
	}
	if b.days[packPrefix] {
		b.listedAll = now
	}
	clear(b.days)
	b.loaded.Store(true)
	return nil
}

func (b *bucket) setStray(name string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.stray = name
}

func (b *bucket) noteVanished(p *packed, gone bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if gone {
		b.vanished[p.Name] = p
	} else {
		delete(b.vanished, p.Name)
	}
}

func (b *bucket) vanishedObjects() []*packed {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Collect(maps.Values(b.vanished))
}

func dayOf(pack string) string { return pack[:1+strings.IndexByte(pack, '/')] }

// listIndex uses the index files that are there now, and notes the days in which they name new packs.
func (b *bucket) listIndex(ctx context.Context, now time.Time) error {
	listed, err := b.remote.List(ctx, indexPrefix)
	if err != nil {
		return err
	}
	a, gone := b.a, map[string]*indexFile{}
	for _, f := range a.archive.indexFiles() {
		gone[f.Name] = f
	}
	added := map[string]bool{}
	for _, o := range listed {
		a.mu.Lock()
		_, retired := a.retired[o.Name]
		a.mu.Unlock()
		if gone[o.Name] != nil || retired || b.members[ownerOf(o.Name)] == nil {
			delete(gone, o.Name)
			continue
		}
		switch err := a.archive.addIndex(o, now); {
		case errors.Is(err, index.ErrDamaged):
			a.cfg.Logger.Warn("a file of the audit log's index is damaged; it is built again", "file", o.Name)
			a.mu.Lock()
			a.retired[o.Name] = time.Time{}
			a.mu.Unlock()
		case err == nil:
			added[o.Name] = true
		case !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, fileformat.ErrNewer):
			b.noteDays(added)
			return err
		}
	}
	b.noteDays(added)
	for name, f := range gone {
		if _, local := b.local[name]; !local {
			a.archive.dropIndex(f) // its owner has merged it
		}
	}
	return nil
}

func (b *bucket) noteDays(files map[string]bool) {
	if len(files) == 0 || b.days[packPrefix] {
		return
	}
	known := map[string]bool{}
	for _, p := range b.a.archive.allPacks() {
		known[p.Name] = true
	}
	for _, f := range b.a.archive.indexFiles() {
		for _, part := range f.Parts {
			if files[f.Name] && !known[part.Name] && parsePack(objects.Object{Name: part.Name}) != nil {
				b.days[dayOf(part.Name)] = true
			}
		}
	}
}

// reconcile makes the catalogue agree with a listing of b.days and of all markers.
func (b *bucket) reconcile(listed []objects.Object, changed map[runKey]bool) error {
	all, unlisted := b.a.archive.allPacks(), map[objects.Object]*packed{}
	for _, p := range all {
		if _, local := b.local[p.Name]; p.isMarker() || !local && (b.days[packPrefix] || b.days[dayOf(p.Name)]) {
			unlisted[p.Object] = p
		}
	}
	var found []*packed
	for _, o := range listed {
		if _, local := b.local[o.Name]; local || unlisted[o] != nil {
			delete(unlisted, o)
			continue
		}
		p := cmp.Or(parsePack(o), parseMarker(o))
		if p != nil {
			b.owners[p.owner] = true
		}
		if p == nil || b.members[p.owner] == nil {
			b.setStray(o.Name)
			continue
		}
		if s := seriesOf(p); p.isMarker() && p.next > b.deleted[s] {
			b.deleted[s] = p.next
		}
		found = append(found, p)
	}
	slices.SortFunc(found, func(x, y *packed) int { return cmp.Compare(x.first, y.first) })
	// Markers come first, and packs go last, so that a reader finds one or the other.
	markers := slices.DeleteFunc(slices.Clone(found), func(p *packed) bool { return !p.isMarker() })
	if err := b.placeAll(markers, changed); err != nil {
		return err
	}
	for _, p := range all {
		switch {
		case b.hidden(p):
			b.doom(p)
		case unlisted[p.Object] == nil:
			continue
		default:
			b.noteVanished(p, true)
			b.a.cfg.Logger.Error("an object of the audit log is gone from the bucket, and no aggregator has said "+
				"that it deleted it: run iapmesh audit verify", "object", p.Name)
		}
		if err := b.remove(p); err != nil {
			return err
		}
	}
	return b.placeAll(slices.DeleteFunc(found, (*packed).isMarker), changed)
}

func (b *bucket) placeAll(found []*packed, changed map[runKey]bool) error {
	for _, p := range found {
		b.noteVanished(p, false)
		if _, doomed := b.doomed[p.Name]; doomed || b.hidden(p) {
			b.doom(p)
			continue
		}
		if b.a.archive.damage.hides(p.Name) {
			continue
		}
		if err := b.place(p); err != nil {
			return err
		}
		changed[runKey{p.node, p.run, firstHand}] = true
	}
	return nil
}

// place puts a pack or a marker into a lane. This aggregator's own pack goes back into its lane if it fits
// there, which it does unless the directory was lost or restored from a backup.
func (b *bucket) place(p *packed) error {
	sum := sha256.Sum256([]byte(p.Name))
	lanes := []string{p.lane, sharedPrefix + p.owner + "-" + p.lane, fmt.Sprintf("%s%x", sharedPrefix, sum[:8])}
	if p.owner != b.a.cfg.Node || p.isMarker() {
		lanes = lanes[1:]
	}
	for _, p.lane = range lanes {
		l, err := b.a.lane(p.runKey)
		if err != nil {
			return err
		}
		if placed, closed := l.insert(p); closed {
			return l.errClosed()
		} else if placed {
			break
		}
	}
	return nil
}

// insert adds a pack to the catalogue and to the lane, unless it overlaps with a segment there. One whose
// segment is still a file counts as placed: a process ended before it had checked the pack, and it is made
// again.
func (l *runLog) insert(p *packed) (placed, closed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return false, true
	}
	s := segment{l.archive.pathOf(p), p.size, l.archive}
	i, taken := slices.BinarySearchFunc(l.segments, s.path, comparePath)
	switch {
	case taken:
		return l.segments[i] == s && s.packed() == nil, false
	case p.isMarker():
	case i == len(l.segments) && !l.shared(), i < len(l.segments) && firstOf(l.segments[i].path) < p.next:
		return false, false
	case i > 0:
		if before := l.segments[i-1].packed(); before != nil && before.next > p.first {
			return false, false
		}
	}
	l.archive.add(p)
	l.segments = slices.Insert(l.segments, i, s)
	l.forgetPast()
	return true, false
}

// remove takes a pack or a marker out of the catalogue and its lane.
func (b *bucket) remove(p *packed) error {
	b.a.archive.remove(p) // first: the lane may be read anew at any time
	return b.a.unlist(p.runKey, b.a.archive.pathOf(p))
}

// unlist takes a closed segment out of its lane.
func (a *Aggregator) unlist(lane runKey, path string) error {
	l, err := a.lane(lane)
	if err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.segments = slices.DeleteFunc(l.segments, func(s segment) bool { return s.path == path })
	l.forgetPast()
	l.indexers.Delete(path)
	l.nexts.Delete(path)
	return nil
}
