package hollow

import (
	"bytes"
	"os"

	"github.com/iapmesh/iapmesh/audit/spool"
)

// segment is a sparse spool file. It leaves holes where the spool preallocates zeros, so it uses one page of
// memory instead of a full segment.
type segment struct{ *os.File }

func openSegment(path string, flag int) (spool.File, error) {
	f, err := os.OpenFile(path, flag, 0o600)
	if err != nil {
		return nil, err
	}
	return segment{f}, nil
}

// WriteAt implements io.WriterAt.
func (s segment) WriteAt(p []byte, at int64) (int, error) {
	info, err := s.Stat()
	if err != nil {
		return 0, err
	}
	if at < info.Size() || bytes.Count(p, []byte{0}) < len(p) {
		return s.File.WriteAt(p, at)
	}
	return len(p), s.Truncate(at + int64(len(p)))
}
