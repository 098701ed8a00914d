package collect

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
)

// When a lane is opened, its last segment may end with a write that was torn by a crash. Such a write was
// never acknowledged, so it is truncated. The segment may instead be corrupt, in which case the data after
// the corruption must be kept.

// afterBreak describes what a segment contains after its first discontinuity.
type afterBreak struct {
	signed bool // a checkpoint or an edge follows, so the write may have completed
	// note and tree are the last checkpoint and its edge, if a write after the broken one stored them.
	// Otherwise they are nil.
	note []byte
	tree *audit.Tree
	end  int64
}

// readAfterBreak continues reading from the last checkpoint or edge that scanUntilBreak found.
func readAfterBreak(s segment, run audit.Run, from int64) (after afterBreak, err error) {
	c := cursor{run: run}
	defer c.close()
	var note []byte
	var size uint64
	later := false

	for f, err := range c.within(s, from, s.end) {
		if err != nil {
			return after, err
		}
		after.signed = after.signed || f.Kind != audit.RecordFrame
		switch {
		case f.Kind == audit.CheckpointFrame && later:
			note, size = bytes.Clone(f.Body), f.Seq
		case f.Kind == audit.EdgeFrame:
			later = true
			if tree, err := f.Tree(); err == nil && note != nil && size == f.Seq {
				after.note, after.tree, after.end = note, tree, c.at.end
			}
		}
	}
	return after, nil
}

// keepCut copies the data that is about to be truncated from a file to keptDir, unless it is clearly just a
// torn write.
func (l *runLog) keepCut(path string, from int64) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}

	if after, err := readAfterBreak(segment{path: path, end: info.Size()}, l.run, from); !after.signed {
		return err
	}

	cut, err := io.ReadAll(io.NewSectionReader(f, from, info.Size()-from))
	if err != nil {
		return err
	}
	kept, err := keptPath(l.archive.dir, path)
	if err != nil {
		return err
	}
	return atomicfile.Write(kept, cut, 0o600)
}

// keepUnreadable moves a segment that the disk cannot read to keptDir, and reports whether it did. Otherwise
// the lane could not be opened and every search would fail. The segment's records then count as missing, and
// are copied again. Permission errors are left for the administrator to fix.
func (l *runLog) keepUnreadable(why error) bool {
	var ofFile *os.PathError
	if !errors.As(why, &ofFile) || filepath.Dir(ofFile.Path) != l.dir ||
		!errors.Is(why, syscall.EIO) && !errors.Is(why, syscall.EISDIR) {
		return false
	}
	kept, err := keptPath(l.archive.dir, ofFile.Path)
	return err == nil && os.Rename(ofFile.Path, kept) == nil
}
