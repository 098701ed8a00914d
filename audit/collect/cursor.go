package collect

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"path/filepath"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// cursor reads the frames of a run. It keeps its position at the end, so it can continue after segments is
// replaced by a longer list.
type cursor struct {
	run      audit.Run
	segments []segment
	damaged  func(text string) // called for invalid bytes, which are then skipped
	// verifies is true if the caller detects missing records itself. The cursor may then skip a local copy that
	// was deleted in favor of the bucket's packs.
	verifies bool
	strict   bool // true if the caller cannot reread later, so an unreadable pack is an error

	// unread is the reason why a pack, or one of its blocks, was skipped. The pack's index and name still
	// include the skipped records.
	unread error
	// skipped is the path of the last segment that could not be fully read.
	skipped string

	at      position
	reading segment // the segment that is currently open
	f       objects.Reader
	reader  *audit.FrameReader
	base    int64 // file offset at which reader starts
	end     int64 // file offset at which reader ends
}

// position is a read offset within a segment.
type position struct {
	path string
	end  int64
}

// next returns the next frame, or io.EOF. The frame's Body is valid until the next call.
func (c *cursor) next() (audit.Frame, error) {
	for {
		if c.reader == nil {
			if err := c.open(); err != nil {
				return audit.Frame{}, err
			}
		}

		frame, err := c.reader.Next()
		if err == nil && frame.Run != c.run {
			err = fault.New(fault.Invalid, "a frame of run %s", frame.Run)
		}
		c.at.end = c.base + c.reader.Offset()
		if errors.Is(err, io.EOF) && c.at.end < c.end {
			err = fault.New(fault.Invalid, "zeros") // only spool segments have zero padding
		}

		switch {
		case err == nil:
			return frame, nil
		case errors.Is(err, io.EOF):
			c.close()
		case fault.Is(err, fault.Invalid):
			c.suspect(c.reading)
			skipped, resyncErr := c.reader.Resync(c.run)
			if r, isPack := c.f.(*packReader); isPack && r.Damage() != nil {
				if err := c.cannotRead(c.reading, r.Damage()); err != nil {
					return audit.Frame{}, err
				}
			}
			if c.damaged != nil {
				c.damaged(fmt.Sprintf("%s: %d bytes: %v", filepath.Base(c.at.path), skipped, err))
			}
			if resyncErr != nil {
				c.at.end = c.end // data appended later can still be read
				c.close()
			}
		case unreadable(err) && c.mayPass(c.reading):
			c.at.end = c.end
			c.close()
		default:
			return audit.Frame{}, fault.New(fault.Unavailable, "read %s: %w", c.at.path, err)
		}
	}
}

// open reopens the current segment if it has grown, and otherwise opens the next segment.
func (c *cursor) open() error {
	for _, s := range c.segments {
		var from int64
		switch {
		case s.path < c.at.path:
			continue
		case s.path == c.at.path:
			if s.end <= c.at.end {
				continue
			}
			from = c.at.end
		}
		if opened, err := c.seek(s, from, s.end); opened || err != nil {
			return err
		}
	}
	return io.EOF
}

// seek prepares to read the byte range [from, to) of a segment. It skips a segment that was deleted after
// being listed, and a pack that is entirely corrupt. Verification then reports those records as missing.
func (c *cursor) seek(s segment, from, to int64) (opened bool, err error) {
	if c.f == nil || c.reading.path != s.path {
		c.close()
		if c.f, err = s.open(); err != nil {
			if errors.Is(err, pack.ErrDamaged) || errors.Is(err, fs.ErrNotExist) || unreadable(err) {
				c.suspect(s)
			}
			if err := c.cannotRead(s, err); err != nil {
				return false, err
			}
		}
		switch {
		case errors.Is(err, pack.ErrDamaged):
			c.at = position{s.path, s.end}
			if c.damaged != nil {
				c.damaged(err.Error())
			}
			return false, nil
		case errors.Is(err, fs.ErrNotExist), c.verifies && errors.Is(err, errDropped),
			unreadable(err) && c.mayPass(s):
			return false, nil
		case err != nil:
			return false, fault.New(fault.Unavailable, "%w", err)
		}
	}

	c.reading, c.base, c.end, c.at = s, from, to, position{s.path, from}
	c.reader = audit.NewFrameReader(io.NewSectionReader(c.f, from, to-from))
	return true, nil
}

// suspect asks the Scrubber to check a segment that could not be fully read.
func (c *cursor) suspect(s segment) {
	c.skipped = s.path
	if s.archive != nil && s.archive.damage != nil {
		s.archive.damage.suspect(s.path)
	}
}

// mayPass reports whether the cursor may skip a segment that cannot be read from disk. Verification may do so
// once the damage is confirmed, because it could not otherwise list the lost records.
func (c *cursor) mayPass(s segment) bool {
	c.suspect(s)
	return c.verifies && s.archive != nil && s.archive.damage.of(s.path).State != ""
}

// cannotRead records why a segment cannot be read, if the segment is a pack. It returns nil if the cursor may
// skip the segment.
func (c *cursor) cannotRead(s segment, why error) error {
	p := s.packed()
	if p == nil {
		return nil
	}
	c.unread = why
	if c.strict && !p.isMarker() {
		return errUnread(p, why)
	}
	return nil
}

// within yields the frames in the byte range [from, to) of a segment. The cursor's own segments must be
// empty. If the loop exits early, the segment stays open for reading another range.
func (c *cursor) within(s segment, from, to int64) iter.Seq2[audit.Frame, error] {
	return func(yield func(audit.Frame, error) bool) {
		opened, err := c.seek(s, from, to)
		for opened && err == nil {
			var f audit.Frame
			if f, err = c.next(); err == nil && !yield(f, nil) {
				return
			}
		}
		if err != nil && !errors.Is(err, io.EOF) {
			yield(audit.Frame{}, err)
		}
	}
}

func (c *cursor) close() {
	if c.f != nil {
		_ = c.f.Close() // read-only, so the error is irrelevant
	}
	c.f, c.reader = nil, nil
}
