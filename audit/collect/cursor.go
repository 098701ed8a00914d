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

// cursor reads the frames of a run. At the end it keeps its place, so that it can go on once segments has
// been replaced by a longer list.
type cursor struct {
	run      audit.Run
	segments []segment
	damaged  func(text string) // called where bytes are no frame; they are skipped
	verifies bool              // its reader notices missing records, so it may skip a copy that was dropped
	strict   bool              // its reader gets no second chance, so a pack that cannot be read is an error

	// unread says why a pack, or a block of it, was skipped. Its index and its name still count the records.
	unread error
	// skipped is the path of the last segment of which something could not be read.
	skipped string

	at      position
	reading segment // that at is in, while it is open
	f       objects.Reader
	reader  *audit.FrameReader
	base    int64 // where in the file reader began
	end     int64 // where it ends
}

// position is a segment, and how far it has been read.
type position struct {
	path string
	end  int64
}

// next returns the next frame, whose Body holds until the call after, or io.EOF.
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
			err = fault.New(fault.Invalid, "zeros") // they end a spool's segment; here none belong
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
				c.at.end = c.end // what is written later can be read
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

// open opens the segment being read if it has grown, else the one after it.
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

// seek prepares to read a part of a segment. It does not open one that was deleted since it was listed, or a
// pack that is damaged as a whole: whoever verifies finds that records are missing.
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
			if c.at = (position{s.path, s.end}); c.damaged != nil {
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

// suspect has the Scrubber look at a segment of which something could not be read.
func (c *cursor) suspect(s segment) {
	c.skipped = s.path
	if s.archive != nil && s.archive.damage != nil {
		s.archive.damage.suspect(s.path)
	}
}

// mayPass reports whether the cursor may skip a segment that the disk cannot read. A verification does once
// that is confirmed: else it could not list what is lost.
func (c *cursor) mayPass(s segment) bool {
	c.suspect(s)
	return c.verifies && s.archive != nil && s.archive.damage.of(s.path).State != ""
}

// cannotRead takes note of why a segment cannot be read, if it is a pack. It returns nil if the cursor may
// skip it.
func (c *cursor) cannotRead(s segment, why error) error {
	p := s.packed()
	if p == nil {
		return nil
	}
	if c.unread = why; c.strict && !p.isMarker() {
		return errUnread(p, why)
	}
	return nil
}

// within yields the frames in a part of a segment, for a cursor that has no segments. If the loop ends
// early, the segment stays open for another part.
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
		_ = c.f.Close() // it was only read
	}
	c.f, c.reader = nil, nil
}
