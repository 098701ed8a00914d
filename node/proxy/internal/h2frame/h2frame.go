// Package h2frame tracks the frame boundaries of an HTTP/2 connection, so that a wrapper can count a stream's
// bytes, or announce a smaller stream window than Go is configured for and grant the difference later. It
// performs no validation.
package h2frame

import (
	"encoding/binary"
	"slices"

	"golang.org/x/net/http2"
)

// Lengths in bytes (RFC 9113 §4.1 and §6.5.1).
const (
	headerLength  = 9
	settingLength = 6
)

// Frame is the header of an HTTP/2 frame and the first byte of its payload.
type Frame [headerLength + 1]byte

func (f *Frame) length() int               { return int(binary.BigEndian.Uint32(f[:]) >> 8) }
func (f *Frame) has(flag http2.Flags) bool { return http2.Flags(f[4]).Has(flag) }

// Kind returns the frame type.
func (f *Frame) Kind() http2.FrameType { return http2.FrameType(f[3]) }

// Stream returns the stream ID, or 0 for the connection.
func (f *Frame) Stream() uint32 { return binary.BigEndian.Uint32(f[5:]) &^ (1 << 31) }

// EndsStream reports whether the frame has the END_STREAM flag.
func (f *Frame) EndsStream() bool {
	return (f.Kind() == http2.FrameData || f.Kind() == http2.FrameHeaders) && f.has(http2.FlagDataEndStream)
}

// DataLength returns the length of a DATA frame without its padding.
func (f *Frame) DataLength() int {
	if f.has(http2.FlagDataPadded) {
		return max(f.length()-1-int(f[headerLength]), 0)
	}
	return f.length()
}

// Scanner finds the frame boundaries in one direction of a connection, after any client preface.
type Scanner struct {
	current Frame
	offset  int // within the current frame
}

// Next consumes b up to the end of the current frame, and returns the frame if it is complete. The frame is
// valid until the next call.
func (s *Scanner) Next(b []byte) (n int, complete *Frame) {
	if s.offset < len(s.current) {
		copy(s.current[s.offset:], b)
	}

	missing := headerLength + s.current.length() - s.offset // exceeds len(b) while the header is incomplete
	if len(b) < missing {
		s.offset += len(b)
		return len(b), nil
	}

	s.offset = 0
	return missing, &s.current
}

// WindowUpdate encodes a WINDOW_UPDATE frame.
func WindowUpdate(stream, increment uint32) []byte {
	b := []byte{0, 0, 4, byte(http2.FrameWindowUpdate), 0}
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(b, stream), increment)
}

// WithInitialWindow returns a copy of b in which the leading SETTINGS frame has the given initial stream
// window. If b does not begin with a complete SETTINGS frame, it returns b.
func WithInitialWindow(b []byte, window uint32) []byte {
	end, f := new(Scanner).Next(b)
	if f == nil || f.Kind() != http2.FrameSettings || f.length()%settingLength != 0 {
		return b
	}

	b = slices.Clone(b)
	for setting := range slices.Chunk(b[headerLength:end], settingLength) {
		if http2.SettingID(binary.BigEndian.Uint16(setting)) == http2.SettingInitialWindowSize {
			binary.BigEndian.PutUint32(setting[2:], window)
		}
	}
	return b
}
