package collect

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	// copyWait is how long a copy is withheld while waiting for the aggregator with the first-hand records to
	// upload them. That aggregator closes a segment after at most a day.
	copyWait = 26 * time.Hour
	// moveBatch is the maximum number of objects to move, and of copies to read, before yielding to other work.
	moveBatch = 32
)

// move frees local disk space. It drops the copies whose records are in the bucket, and moves the local
// archive to the bucket.
func (b *bucket) move(ctx context.Context, changed map[runKey]bool) (more bool, err error) {
	moreCopies, copyErr := b.settleCopies(changed)

	var due []objects.Object
	copies := map[string]bool{}
	if len(b.local) > 0 {
		for _, p := range b.a.archive.allPacks() {
			copies[p.Name] = b.withholds(p.runKey, b.a.archive.pathOf(p))
		}
	}
	// Move index files first, so that no other aggregator finds a pack without an index and builds its own.
	for _, name := range slices.Backward(slices.Sorted(maps.Keys(b.local))) {
		if !copies[name] {
			due = append(due, b.local[name])
		}
	}

	for _, o := range due[:min(len(due), moveBatch)] {
		if err := b.moveObject(ctx, o); err != nil {
			return false, errors.Join(copyErr, fmt.Errorf("move %s to the bucket: %w", o.Name, err))
		}
		delete(b.local, o.Name)
	}
	return moreCopies && copyErr == nil || len(due) > moveBatch, copyErr
}

// moveObject uploads an object to the bucket, reads it back to verify it, and then deletes it from disk.
func (b *bucket) moveObject(ctx context.Context, o objects.Object) error {
	source, err := b.disk.Open(ctx, o)
	if errors.Is(err, fs.ErrNotExist) {
		return nil // the object was merged or deleted
	}
	if err != nil {
		return err
	}
	defer source.Close()

	// An unknown owner means that the store's directory was taken over from another aggregator.
	if owner := ownerOf(o.Name); b.members[owner] == nil {
		if err := b.announce(ctx, owner); err != nil {
			return err
		}
		b.members[owner] = []policy{policyOf(&b.a.cfg)}
	}

	if err := b.client.Put(ctx, o, source); err != nil {
		return err
	}
	stored, err := b.client.Open(ctx, o)
	if err != nil {
		return err
	}
	defer stored.Close()

	var sums [2][]byte
	buffer := make([]byte, min(o.Size+1, 4<<20))
	for i, r := range []io.ReaderAt{source, stored} {
		h := sha256.New()
		if _, err := io.CopyBuffer(h, io.NewSectionReader(r, 0, o.Size), buffer); err != nil {
			return err
		}
		sums[i] = h.Sum(nil)
	}
	if !bytes.Equal(sums[0], sums[1]) {
		return errors.New("the uploaded copy does not match")
	}
	return b.disk.Delete(ctx, o.Name)
}

// withholds reports whether a closed segment is a copy that should not be uploaded yet.
func (b *bucket) withholds(lane runKey, path string) bool {
	if b == nil || !strings.HasPrefix(lane.lane, copyPrefix) {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return !b.upload[path]
}

// settleCopies decides whether to drop, upload or keep withholding each closed copy on disk. It skips the
// changed runs until the next pass, because a search in progress may not know about their new lanes.
func (b *bucket) settleCopies(changed map[runKey]bool) (more bool, err error) {
	runs, err := b.a.storedRuns("")
	errs := []error{err}
	s := &settling{bucket: b, budget: moveBatch, waiting: map[string]bool{}}
	for _, lanes := range runs {
		errs = append(errs, s.run(lanes, changed[runKey{lanes[0].node, lanes[0].run, firstHand}]))
	}
	maps.DeleteFunc(b.origins, func(path, _ string) bool { return !s.waiting[path] })
	b.mu.Lock()
	defer b.mu.Unlock()
	maps.DeleteFunc(b.upload, func(path string, _ bool) bool { return !s.waiting[path] })
	return s.budget == 0, errors.Join(errs...)
}

// settling holds the state of one settleCopies pass.
type settling struct {
	*bucket
	budget  int
	waiting map[string]bool // paths of the closed copies on disk
}

func (s *settling) run(lanes []*runLog, later bool) error {
	var copies []laneStretch
	var stored []stretch
	var covered []recordRange
	for _, l := range lanes {
		isCopy := strings.HasPrefix(l.lane, copyPrefix)
		stretches, err := l.stretchesIf(isCopy)
		if err != nil {
			return err
		}
		for i, st := range stretches {
			switch p := st.packed(); {
			case isMarkerPath(st.path):
			case p != nil && s.local[p.Name].Name == "":
				stored, covered = append(stored, st), append(covered, recordRange{st.first, st.next})
			case isCopy && i < len(stretches)-1, isCopy && p != nil:
				copies, s.waiting[st.path] = append(copies, laneStretch{st, l}), true
			}
		}
	}

	inBucket := union(covered)
	for _, c := range copies {
		if later || s.budget == 0 || !s.withholds(c.lane.runKey, c.path) {
			continue
		}
		var upload bool
		var err error
		if len(ranges{{c.first, c.next}}.without(inBucket)) == 0 {
			upload, err = s.dropIfSame(c, stored)
		} else {
			upload, err = s.isOrphan(c)
		}
		if err != nil {
			return fmt.Errorf("look for %s in the bucket: %w", c.path, err)
		}
		if upload {
			s.mu.Lock()
			s.upload[c.path] = true
			s.mu.Unlock()
		}
	}
	return nil
}

// isOrphan reports whether a copy must be uploaded because no other aggregator will upload its records.
func (s *settling) isOrphan(c laneStretch) (bool, error) {
	info, err := c.stat()
	if err != nil {
		return false, err
	}
	if now := s.a.cfg.Now(); min(now.Sub(info.written), now.Sub(s.use.Since)) >= copyWait {
		return true, nil
	}

	if _, known := s.origins[c.path]; !known {
		s.budget--
		var f audit.Frame
		frames := cursor{run: c.lane.run, segments: []segment{c.segment}}
		defer frames.close()
		for err == nil && f.Kind != audit.CheckpointFrame {
			f, err = frames.next()
		}
		if err != nil && !errors.Is(err, io.EOF) {
			return false, err
		}
		s.origins[c.path], _ = lastSignature(f.Body)
	}

	// Upload the copy if its origin has left the mesh, or if the origin is this aggregator, which must then
	// have lost its first-hand segment.
	return s.origins[c.path] == s.a.cfg.Node || s.hasLeft(s.origins[c.path]), nil
}

// dropIfSame deletes a copy whose records are in the bucket. It reads the packs to compare them, because
// their names prove nothing. If the packs are corrupt or differ, it keeps the copy and reports that it is
// needed.
func (s *settling) dropIfSame(c laneStretch, stored []stretch) (needed bool, err error) {
	s.budget--
	stored = slices.DeleteFunc(slices.Clone(stored), func(st stretch) bool {
		return st.next <= c.first || st.first >= c.next
	})
	slices.SortFunc(stored, func(x, y stretch) int { return cmp.Compare(x.first, y.first) })
	if same, err := packsMatch(c, stored); err != nil || !same {
		return err == nil, err
	}

	ar, p := s.a.archive, c.packed()
	var file *os.File
	if p == nil {
		if file, err = os.Open(c.path); err != nil {
			return false, err
		}
	}
	ar.noteDropped(c.path, droppedCopy{file, s.a.cfg.Now()})

	if p == nil {
		err = os.Remove(c.path)
	} else if err = s.disk.Delete(ar.ctx, p.Name); err == nil {
		ar.remove(p)
		delete(s.local, p.Name)
	}
	if err != nil {
		return false, err
	}
	return false, s.a.unlist(c.lane.runKey, c.path)
}

// packsMatch reports whether packs contain every record of a copy, followed by a checkpoint. The packs must
// be sorted by their first record.
func packsMatch(c laneStretch, packs []stretch) (bool, error) {
	copied := cursor{run: c.lane.run, segments: []segment{c.segment}}
	defer copied.close()

	var want audit.Frame
	done := false
	advance := func() (err error) {
		for want, err = copied.next(); err == nil && want.Kind != audit.RecordFrame; {
			want, err = copied.next()
		}
		if done = errors.Is(err, io.EOF); done {
			return nil
		}
		return err
	}
	if err := advance(); err != nil {
		return false, err
	}

	stored := cursor{run: c.lane.run}
	defer stored.close()
	for _, p := range packs {
		proved := true
		for f, err := range stored.within(p.segment, 0, p.end) {
			switch {
			case err != nil:
				return false, err
			case f.Kind == audit.CheckpointFrame:
				proved = true
				if done {
					return true, nil
				}
			case f.Kind != audit.RecordFrame || done:
			case f.Seq > want.Seq || f.Seq == want.Seq && !bytes.Equal(f.Body, want.Body):
				return false, nil
			case f.Seq == want.Seq:
				if proved, err = false, advance(); err != nil {
					return false, err
				}
			}
		}
		if !proved {
			return false, nil
		}
	}
	return done, nil
}

// A reader that started before a copy was dropped may not know about the packs that replaced it. Such a
// reader can still read the deleted file for keepDropped. After that it gets an error, because skipping the
// file would give incomplete results.
const (
	keepDropped     = 15 * time.Minute
	rememberDropped = 48 * time.Hour
)

var errDropped = fault.New(fault.Unavailable, "audit records were moved to another file during the "+
	"read: try again")

type droppedCopy struct {
	file *os.File // nil if the copy can no longer be read
	at   time.Time
}

// sharedFile wraps a file that is owned elsewhere, so Close does nothing.
type sharedFile struct{ io.ReaderAt }

func (sharedFile) Close() error { return nil }

func (ar *archive) noteDropped(path string, d droppedCopy) {
	ar.mu.Lock()
	defer ar.mu.Unlock()
	if before := ar.dropped[path].file; before != nil {
		_ = before.Close() // read-only, so the error is irrelevant
	}
	ar.dropped[path] = d
}

// openDropped opens a dropped copy, for which there is neither a file nor a pack. If the segment was not
// dropped, it returns the given missing error.
func (ar *archive) openDropped(path string, missing error) (objects.Reader, error) {
	if ar == nil {
		return nil, missing
	}
	ar.mu.RLock()
	defer ar.mu.RUnlock()
	switch d, dropped := ar.dropped[path]; {
	case !dropped:
		return nil, missing
	case d.file == nil:
		return nil, errDropped
	default:
		return sharedFile{d.file}, nil
	}
}

func (ar *archive) forgetDropped(now time.Time) {
	ar.mu.Lock()
	defer ar.mu.Unlock()
	for path, d := range ar.dropped {
		age := now.Sub(d.at).Abs()
		if d.file != nil && age >= keepDropped {
			_ = d.file.Close() // read-only, so the error is irrelevant
			ar.dropped[path] = droppedCopy{at: d.at}
		}
		if age >= rememberDropped {
			delete(ar.dropped, path)
		}
	}
}
