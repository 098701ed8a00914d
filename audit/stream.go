package audit

import (
	"errors"
	"io"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// FrameReader reads frames from a stream, such as a segment.
type FrameReader struct {
	r     io.Reader
	buf   []byte
	start int
	read  int64 // offset in the stream of buf[start]
	err   error
}

// NewFrameReader returns a FrameReader that reads from r.
func NewFrameReader(r io.Reader) *FrameReader { return &FrameReader{r: r} }

// Next returns the next frame. Its Body is valid until the next call. Next returns io.EOF at the end of the
// stream or at zero padding, Invalid for a truncated or corrupt frame, and the underlying reader's error if
// reading fails.
func (f *FrameReader) Next() (Frame, error) {
	if err := f.fill(FrameHeader); err != nil {
		return Frame{}, err
	}

	if head := f.buf[f.start:]; len(head) >= FrameHeader {
		if err := f.fill(min(FrameHeader+bodySize(head), MaxFrame)); err != nil {
			return Frame{}, err
		}
	}

	frame, n, err := DecodeFrame(f.buf[f.start:])
	if err != nil {
		return Frame{}, fault.New(fault.Invalid, "at byte %d: %w", f.read, err)
	}
	if n == 0 {
		return Frame{}, io.EOF
	}

	f.start += n
	f.read += int64(n)
	return frame, nil
}

// Offset returns the byte offset of the next frame in the stream.
func (f *FrameReader) Offset() int64 { return f.read }

// fill reads until n bytes are buffered, or the stream has ended.
func (f *FrameReader) fill(n int) error {
	for len(f.buf)-f.start < n && f.err == nil {
		if cap(f.buf)-f.start < n {
			room := f.buf[:0]
			if cap(room) < 2*MaxFrame { // start small, because many callers read only a few frames
				room = make([]byte, 0, min(max(4<<10, 8*cap(room), n), 2*MaxFrame))
			}
			f.buf, f.start = append(room, f.buf[f.start:]...), 0
		}
		var got int
		got, f.err = f.r.Read(f.buf[len(f.buf):cap(f.buf)])
		f.buf = f.buf[:len(f.buf)+got]
	}
	if f.err != nil && !errors.Is(f.err, io.EOF) {
		return f.err
	}
	return nil
}

// Resync skips ahead to the next intact frame of the run and returns the number of bytes skipped. It returns
// io.EOF if there is no such frame.
func (f *FrameReader) Resync(run Run) (skipped int64, err error) {
	for {
		if err := f.fill(MaxFrame); err != nil {
			return skipped, err
		}
		if len(f.buf)-f.start < FrameHeader {
			return skipped, io.EOF
		}
		f.start++
		f.read++
		skipped++
		frame, n, err := DecodeFrame(f.buf[f.start:])
		if err == nil && n > 0 && frame.Run == run {
			return skipped, nil
		}
	}
}
