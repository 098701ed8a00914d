package kubernetes

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/internal/wsframe"
)

// frames parses one direction of a WebSocket (RFC 6455 §5.2) in which the first byte of each message
// identifies its stream. It does not buffer payloads, so frames may have any size.
type frames struct {
	masked bool // the frames come from a client

	header  []byte  // the part of the frame header received so far
	mask    [4]byte // the frame's masking key; zero for a server's frames
	at      uint64  // payload bytes of the frame received so far
	length  uint64  // the frame's total payload length
	control bool    // the frame is a control frame, not part of a message
	open    bool    // a message continues in the next frame
	named   bool    // the message's stream byte has been received
	stream  byte    // the stream of the current message
}

var errFrame = fault.New(fault.Unavailable, "a WebSocket frame cannot be read, so it cannot be recorded")

// read parses the next bytes and calls found with each message fragment. A client's data is still masked.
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

// unmask returns the unmasked byte i of the data that was passed to found.
func (f *frames) unmask(data []byte, i int) byte { return data[i] ^ f.mask[(int(f.at%4)+i)%4] }

// readHeader starts a new frame once its header is complete.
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
