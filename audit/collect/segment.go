package collect

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// segment is one file of a lane, together with its durable length. A closed segment may be replaced by a pack
// at any time. The path and the bytes stay the same, so this is transparent to readers.
type segment struct {
	path    string
	end     int64
	archive *archive // if nil, the segment is always a plain file
}

func segmentPath(dir string, first uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%020d.segment", first))
}

// firstOf returns the sequence number of a segment's first record, parsed from its file name.
func firstOf(path string) uint64 {
	first, _, _ := strings.Cut(filepath.Base(path), ".")
	n, err := strconv.ParseUint(first, 10, 64)
	if err != nil {
		return 0
	}
	return n
}

// listSegments returns the files and packs of a lane, oldest first. The last segment may end with a torn
// write.
func listSegments(dir string, packs *archive) ([]segment, error) {
	paths, err := filepath.Glob(filepath.Join(dir, "*.segment"))
	if err != nil {
		return nil, err
	}

	paths = append(paths, packs.pathsIn(dir)...)
	slices.Sort(paths)

	var all []segment
	for _, path := range slices.Compact(paths) {
		s := segment{path: path, archive: packs}
		info, err := s.stat()
		if errors.Is(err, fs.ErrNotExist) {
			continue // deleted since it was listed
		}
		if err != nil {
			return nil, err
		}
		s.end = info.size
		all = append(all, s)
	}
	return all, nil
}

// packed returns the pack that has replaced the segment, or nil.
func (s segment) packed() *packed { return s.archive.find(s.path) }

// writable reports whether records may be appended to the segment, provided that it is the last in its lane.
func (s segment) writable() bool { return !isMarkerPath(s.path) && s.packed() == nil }

// segmentInfo is the metadata that retention uses.
type segmentInfo struct {
	size    int64 // size of the frames
	stored  int64 // storage used, including the index
	written time.Time
}

func (s segment) stat() (segmentInfo, error) {
	p := s.packed()
	if p == nil {
		info, err := os.Stat(s.path)
		if err == nil {
			return segmentInfo{info.Size(), info.Size(), info.ModTime()}, nil
		}
		if p = s.packed(); p == nil {
			return segmentInfo{}, err
		}
	}
	return segmentInfo{p.size, p.Size + s.archive.indexBytes(p), p.written}, nil
}

// open returns a reader for the segment's bytes. The reader is not safe for concurrent use.
func (s segment) open() (objects.Reader, error) {
	p := s.packed()
	if p == nil {
		f, err := os.Open(s.path)
		if err == nil {
			return f, nil
		}
		if p = s.packed(); p == nil {
			return s.archive.openDropped(s.path, err)
		}
	}
	return s.archive.open(p)
}

func (s segment) remove() error {
	if p := s.packed(); p != nil {
		if err := s.archive.delete(p); err != nil {
			return err
		}
	}
	if err := os.Remove(s.path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// packReader reads a pack as the bytes of the original segment.
type packReader struct {
	*pack.Reader
	file io.Closer
}

func (r *packReader) Close() error {
	r.Reader.Close()
	return r.file.Close()
}

const repairAdvice = "if a copy exists, they are being repaired, so try again; otherwise iapmesh status " +
	"shows a warning"

func errUnread(p *packed, why error) error {
	return fault.New(fault.Unavailable, "cannot read all audit records in pack %s (%s): %s", p.Name,
		why.Error(), repairAdvice)
}
