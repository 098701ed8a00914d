package kubernetes

import (
	"encoding/binary"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// frames reads one direction of a WebSocket (RFC 6455 §5.2) in which the first byte of each message names
// its stream. It keeps no payload, so a frame may have any size.
type frames struct {
	masked bool // the frames are a client's

	header  []byte  // the part of a frame's header that has come
	mask    [4]byte // of the frame; zero for a server's
	at      uint64  // bytes of the frame's payload that have come
	length  uint64  // of all its payload
	control bool    // the frame is not part of a message
	open    bool    // a message continues in the next frame
	named   bool    // the first byte of the message has come
	stream  byte    // which is this
}

const (
	finalBit  = 0x80
	maskedBit = 0x80

	opContinue = 0
	opText     = 1
	opBinary   = 2
	opClose    = 8
	opPong     = 10
)

var errFrame = fault.New(fault.Unavailable, "a WebSocket frame cannot be read, so it cannot be recorded")

// read calls found with the parts of messages in the next bytes. A client's are still masked.
func (f *frames) read(next []byte, found func(stream byte, data []byte)) error {
	for len(next) > 0 {
		n := min(f.length-f.at, uint64(len(next)))
		switch {
		case n == 0:
			f.header, next = append(f.header, next[0]), next[1:]
			if err := f.readHeader(); err != nil {
				return err
			}
		case f.control:
		case !f.named:
			f.named, f.stream, n = true, f.unmask(next, 0), 1
		default:
			found(f.stream, next[:n])
		}
		f.at, next = f.at+n, next[n:]
	}
	return nil
}

// unmask returns byte i of the data that found has got.
func (f *frames) unmask(data []byte, i int) byte { return data[i] ^ f.mask[(int(f.at%4)+i)%4] }

// readHeader begins a frame if its header is complete.
func (f *frames) readHeader() error {
	if len(f.header) < 2 {
		return nil
	}
	if f.masked != (f.header[1]&maskedBit != 0) {
		return errFrame
	}
	rest := f.header[2:]
	if f.masked {
		if len(rest) < len(f.mask) {
			return nil
		}
		rest = rest[:len(rest)-len(f.mask)]
	}
	switch length := f.header[1] &^ maskedBit; {
	case length < 126:
		f.length = uint64(length)
	case length == 126 && len(rest) == 2:
		f.length = uint64(binary.BigEndian.Uint16(rest))
	case length == 127 && len(rest) == 8:
		f.length = binary.BigEndian.Uint64(rest)
	default:
		return nil
	}
	copy(f.mask[:], f.header[2+len(rest):])
	// With the bit of an extension, op is none of the known ones.
	op, final := f.header[0]&^finalBit, f.header[0]&finalBit != 0
	f.header, f.at, f.control = f.header[:0], 0, op >= opClose && op <= opPong
	switch {
	case f.control:
	case op == opContinue && f.open:
		f.open = !final
	case (op == opText || op == opBinary) && !f.open:
		f.open, f.named = !final, false
	default:
		return errFrame
	}
	return nil
}
