// Package wsframe reads the header of a WebSocket frame (RFC 6455 §5.2). It leaves the payload, and which
// frames are valid, to its callers.
package wsframe

import "encoding/binary"

// The opcodes.
const (
	Continue = 0
	Text     = 1
	Binary   = 2
	Close    = 8
	Pong     = 10
)

// Header is that of one frame.
type Header struct {
	Final     bool
	Extension bool // one of the reserved bits is set
	Op        byte
	Masked    bool
	Mask      [4]byte // zero unless Masked
	Length    uint64  // of the payload
}

// Parse reads the header at the start of b, and reports whether it is complete. From two bytes on, all but
// Mask and Length is set.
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
