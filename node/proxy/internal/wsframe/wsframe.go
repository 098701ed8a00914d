// Package wsframe parses the header of a WebSocket frame (RFC 6455 §5.2). Callers handle the payload and
// decide which frames are valid.
package wsframe

import (
	"encoding/binary"
	"math"
)

// WebSocket opcodes.
const (
	Continue = 0
	Text     = 1
	Binary   = 2
	Close    = 8
	Pong     = 10
)

// Header is the header of a WebSocket frame.
type Header struct {
	Final     bool
	Extension bool // one of the reserved bits is set
	Op        byte
	Masked    bool
	Mask      [4]byte // zero unless Masked
	Length    uint64  // payload length in bytes
}

// Size returns the length of the header in bytes, if it uses the shortest encoding as RFC 6455 requires.
func (h Header) Size() int {
	size := 2
	switch {
	case h.Length > math.MaxUint16:
		size += 8
	case h.Length >= 126:
		size += 2
	}
	if h.Masked {
		size += len(h.Mask)
	}
	return size
}

// Parse parses the header at the start of b, and reports whether it is complete. If b has at least two bytes,
// all fields except Mask and Length are set even for an incomplete header.
func Parse(b []byte) (h Header, complete bool) {
	if len(b) < 2 {
		return h, false
	}
	h = Header{Final: b[0]&0x80 != 0, Extension: b[0]&0x70 != 0, Op: b[0] & 0x0f, Masked: b[1]&0x80 != 0}
	rest := b[2:]
	switch length := b[1] & 0x7f; {
	case length < 126:
		h.Length = uint64(length)
	case length == 126 && len(rest) >= 2:
		h.Length, rest = uint64(binary.BigEndian.Uint16(rest)), rest[2:]
	case length == 127 && len(rest) >= 8:
		h.Length, rest = binary.BigEndian.Uint64(rest), rest[8:]
	default:
		return h, false
	}
	return h, !h.Masked || copy(h.Mask[:], rest) == len(h.Mask)
}
