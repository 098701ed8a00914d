package kubernetes

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/wsframe"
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
	h, complete := wsframe.Parse(f.header)
	switch {
	case len(f.header) >= 2 && h.Masked != f.masked:
		return errFrame
	case !complete:
		return nil
	}
	f.header, f.at, f.length, f.mask = f.header[:0], 0, h.Length, h.Mask
	f.control = h.Op >= wsframe.Close && h.Op <= wsframe.Pong
	switch {
	case h.Extension:
		return errFrame
	case f.control:
	case h.Op == wsframe.Continue && f.open:
		f.open = !h.Final
	case (h.Op == wsframe.Text || h.Op == wsframe.Binary) && !f.open:
		f.open, f.named = !h.Final, false
	default:
		return errFrame
	}
	return nil
}
