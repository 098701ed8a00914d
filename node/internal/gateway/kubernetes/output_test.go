package kubernetes_test

import (
	"bytes"
	"encoding/binary"
	"net/http"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/node/internal/gateway/kubernetes"
)

// frame is one of a server. first has the final bit and the opcode.
func frame(first byte, payload []byte) []byte {
	b := []byte{first, byte(len(payload))}
	switch {
	case len(payload) > 0xffff:
		b = binary.BigEndian.AppendUint64([]byte{first, 127}, uint64(len(payload)))
	case len(payload) > 125:
		b = binary.BigEndian.AppendUint16([]byte{first, 126}, uint16(len(payload)))
	}
	return append(b, payload...)
}

// read gives Output a connection in pieces of a size.
func read(connection []byte, size int) (out []byte, err error) {
	var o kubernetes.Output
	for piece := range slices.Chunk(connection, size) {
		if out, err = o.Append(out, piece); err != nil {
			break
		}
	}
	return out, err
}

func TestOutputRefusesWhatItCannotRead(t *testing.T) {
	t.Parallel()
	for name, connection := range map[string][]byte{
		"compressed":                 frame(0xc2, []byte("\x01a")),
		"masked":                     {0x82, 0x81, 0, 0, 0, 0, 1},
		"an unknown opcode":          frame(0x83, []byte("\x01a")),
		"a continuation of nothing":  frame(0x80, []byte("\x01a")),
		"a message within the other": slices.Concat(frame(0x02, []byte("\x03")), frame(0x82, []byte("\x01a"))),
	} {
		if _, err := read(connection, 1); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
}

// FuzzOutput sends a text as messages of all streams, in fragments, with pings between them.
func FuzzOutput(f *testing.F) {
	f.Add([]byte("total 0\r\n"), uint32(3), uint16(0))
	f.Add(bytes.Repeat([]byte("\x82\x01"), 200), uint32(200), uint16(6))
	f.Add(bytes.Repeat([]byte("a"), 70_000), uint32(66_000), uint16(4095))
	f.Fuzz(func(t *testing.T, text []byte, fragment uint32, piece uint16) {
		var connection []byte
		for stream := range byte(5) {
			connection = append(connection, frame(0x02, nil)...)
			for part := range slices.Chunk(append([]byte{stream}, text...), int(fragment%100_000)+1) {
				connection = append(append(connection, frame(0x00, part)...), frame(0x89, []byte("\x01ping"))...)
			}
			connection = slices.Concat(connection, frame(0x80, nil), frame(0x82, []byte{stream, '.'}))
		}
		want := slices.Concat(text, []byte("."), text, []byte("."))
		if got, err := read(connection, int(piece)+1); err != nil || !bytes.Equal(got, want) {
			t.Errorf("%.100q, %v; want %.100q", got, err, want)
		}

		// Any bytes read the same in any pieces.
		whole, wholeErr := read(text, len(text)+1)
		if got, err := read(text, int(piece)+1); !bytes.Equal(got, whole) || (err == nil) != (wholeErr == nil) {
			t.Errorf("in pieces %q, %v; at once %q, %v", got, err, whole, wholeErr)
		}
	})
}

func TestOnlyReadableProtocolsAreOffered(t *testing.T) {
	t.Parallel()
	const name = "Sec-Websocket-Protocol"
	h := http.Header{name: {"v4.base64.channel.k8s.io, v5.channel.k8s.io", "v4.channel.k8s.io"},
		"Sec-Websocket-Extensions": {"permessage-deflate"}}
	if err := kubernetes.OfferReadable(h); err != nil || len(h) != 1 ||
		!slices.Equal(h[name], []string{"v5.channel.k8s.io, v4.channel.k8s.io"}) {
		t.Errorf("%v, %v", h, err)
	}
	for _, h := range []http.Header{{}, {name: {"base64.channel.k8s.io"}}} {
		if kubernetes.IsReadable(h) || kubernetes.OfferReadable(h) == nil {
			t.Errorf("%v is taken", h)
		}
	}
}
