package kubernetes

import (
	"encoding/binary"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// In these subprotocols of exec and attach, the first byte of each message names its stream.
const (
	protocolV4 = "v4.channel.k8s.io"
	protocolV5 = "v5.channel.k8s.io"

	stdout = 1
	stderr = 2

	headerProtocol   = "Sec-Websocket-Protocol"
	headerExtensions = "Sec-Websocket-Extensions"
)

// OfferReadable leaves only what Output can read in the headers of an exec or attach: its subprotocols, and
// no compression. The error is Invalid, and says that the client offers none of them.
func OfferReadable(h http.Header) error {
	var kept []string
	for offer := range strings.SplitSeq(strings.Join(h[headerProtocol], ","), ",") {
		if offer = strings.TrimSpace(offer); offer == protocolV4 || offer == protocolV5 {
			kept = append(kept, offer)
		}
	}
	if kept == nil {
		return fault.New(fault.Invalid, "this route records the output of commands, so it needs a WebSocket with "+
			"%s or %s: use kubectl 1.31 or newer", protocolV5, protocolV4)
	}
	h[headerProtocol] = []string{strings.Join(kept, ", ")}
	delete(h, headerExtensions)
	return nil
}

// IsReadable reports whether Output can read the WebSocket that the cluster has accepted with these headers.
func IsReadable(h http.Header) bool {
	chosen := h[headerProtocol]
	return len(chosen) == 1 && (chosen[0] == protocolV4 || chosen[0] == protocolV5) && h[headerExtensions] == nil
}

// Output finds what a command prints in the bytes that the cluster sends on a WebSocket (RFC 6455 §5.2). It
// keeps no payload, so a frame may have any size. The zero value is at the beginning of a connection.
type Output struct {
	header  []byte // the part of a frame's header that has come
	left    uint64 // bytes of the frame's payload that have not come
	control bool   // the frame is not part of a message
	open    bool   // a message continues in the next frame
	named   bool   // the first byte of the message has come
	stream  byte   // which is this
}

const (
	finalFrame = 0x80
	masked     = 0x80

	opContinue = 0
	opText     = 1
	opBinary   = 2
	opClose    = 8
	opPong     = 10
)

var errFrame = fault.New(fault.Unavailable, "the cluster sent a WebSocket frame that cannot be recorded")

// Append appends the standard output and standard error in the next bytes of the connection to out. After
// an error, the connection must end.
func (o *Output) Append(out, next []byte) ([]byte, error) {
	for len(next) > 0 {
		if o.left == 0 {
			o.header, next = append(o.header, next[0]), next[1:]
			if err := o.readHeader(); err != nil {
				return out, err
			}
			continue
		}
		payload := next[:min(o.left, uint64(len(next)))]
		o.left, next = o.left-uint64(len(payload)), next[len(payload):]
		if o.control {
			continue
		}
		if !o.named {
			o.named, o.stream, payload = true, payload[0], payload[1:]
		}
		if o.stream == stdout || o.stream == stderr {
			out = append(out, payload...)
		}
	}
	return out, nil
}

// readHeader begins a frame if its header is complete.
func (o *Output) readHeader() error {
	if len(o.header) < 2 {
		return nil
	}
	switch size, rest := o.header[1], o.header[2:]; {
	case size&masked != 0:
		return errFrame
	case size < 126:
		o.left = uint64(size)
	case size == 126 && len(rest) == 2:
		o.left = uint64(binary.BigEndian.Uint16(rest))
	case size == 127 && len(rest) == 8:
		o.left = binary.BigEndian.Uint64(rest)
	default:
		return nil
	}
	// With the bit of an extension, op is none of the known ones.
	op, final := o.header[0]&^finalFrame, o.header[0]&finalFrame != 0
	o.header, o.control = o.header[:0], op >= opClose && op <= opPong
	switch {
	case o.control:
	case op == opContinue && o.open:
		o.open = !final
	case (op == opText || op == opBinary) && !o.open:
		o.open, o.named = !final, false
	default:
		return errFrame
	}
	return nil
}
