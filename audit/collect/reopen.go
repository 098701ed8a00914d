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

// When a lane is opened, its last segment may end with a write that a crash has torn. That was never
// acknowledged, and is cut off. It may also be damaged, and then what follows must not be cut off.

// afterBreak is what a segment has after the place where its frames stop following each other.
type afterBreak struct {
	signed bool // it has a checkpoint or an edge: so the write may have been finished
	// The last checkpoint and its edge, if a later write than the broken one has stored them; else nil.
	note []byte
	tree *audit.Tree
	end  int64
}

// readAfterBreak reads on from where scanUntilBreak has found the last checkpoint or edge.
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

// keepCut copies what is about to be cut off a file to keptDir, unless only a crash explains it.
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

// keepUnreadable moves a segment to keptDir if the disk cannot read it, and reports whether it has. Else its
// lane could not be opened, and no search would work. Its records are then missing, and are copied again.
// Wrong permissions are left for the administrator to correct.
func (l *runLog) keepUnreadable(why error) bool {
	var ofFile *os.PathError
	if !errors.As(why, &ofFile) || filepath.Dir(ofFile.Path) != l.dir ||
		!errors.Is(why, syscall.EIO) && !errors.Is(why, syscall.EISDIR) {
		return false
	}
	kept, err := keptPath(l.archive.dir, ofFile.Path)
	return err == nil && os.Rename(ofFile.Path, kept) == nil
}
