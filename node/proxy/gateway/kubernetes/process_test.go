package kubernetes_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/kubernetes"
)

// frame returns an unmasked WebSocket frame, as a server sends it. first holds the FIN bit and the opcode.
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

// masked returns a masked WebSocket frame, as a client sends it.
func masked(first byte, payload []byte) []byte {
	mask := []byte{0x11, 0x22, 0x33, 0x44}
	b := frame(first, payload)
	b = append(b[:len(b)-len(payload)], mask...)
	b[1] |= 0x80
	for i, c := range payload {
		b = append(b, c^mask[i%4])
	}
	return b
}

// recorder is a fake session recorder that also acts as the cluster's end of the connection.
type recorder struct {
	io.ReadWriteCloser
	next      []byte // the bytes that the cluster sends next
	forwarded bytes.Buffer
	recorded  bytes.Buffer
}

func (r *recorder) Read(b []byte) (int, error)  { return copy(b, r.next), nil }
func (r *recorder) Write(b []byte) (int, error) { return r.forwarded.Write(b) }
func (r *recorder) Output(bool) io.Writer       { return &r.recorded }

func (r *recorder) Input(map[string]string) io.Writer { return &r.recorded }

func (r *recorder) Resize(columns, rows int) error {
	_, err := fmt.Fprintf(&r.recorded, "%dx%d", columns, rows)
	return err
}

const protocolHeader = "Sec-Websocket-Protocol"

func (r *recorder) process() *kubernetes.Process {
	p, _ := kubernetes.Record(r, http.Header{protocolHeader: {"v5.channel.k8s.io"}}, kubernetes.Call{}, r)
	return p
}

// recordedOutput returns what is recorded when the cluster sends the given bytes in chunks of the given
// size.
func recordedOutput(connection []byte, size int) (_ []byte, err error) {
	var r recorder
	p := r.process()
	for r.next = range slices.Chunk(connection, size) {
		if _, err = p.Read(make([]byte, len(r.next))); err != nil {
			return nil, err
		}
	}
	return r.recorded.Bytes(), nil
}

type fullDisk struct{ recorder }

func (*fullDisk) Output(bool) io.Writer {
	r, w := io.Pipe()
	_ = r.Close()
	return w
}

func (d *fullDisk) Input(map[string]string) io.Writer { return d.Output(false) }

func TestInputIsNotForwardedIfRecordingFails(t *testing.T) {
	t.Parallel()
	var disk fullDisk
	p, _ := kubernetes.Record(&disk, http.Header{protocolHeader: {"v5.channel.k8s.io"}},
		kubernetes.Call{RecordInput: true}, &disk)
	if _, err := p.Write(masked(0x82, []byte("\x00rm file"))); err == nil || disk.forwarded.Len() > 0 {
		t.Errorf("Write forwarded %d bytes and returned %v, want no bytes and an error", disk.forwarded.Len(), err)
	}
}

func TestInputIsRecordedRegardlessOfChunkSize(t *testing.T) {
	t.Parallel()
	connection := slices.Concat(masked(0x02, []byte("\x00rm ")), masked(0x89, []byte("\x00ping")),
		masked(0x80, []byte("file\n")), masked(0x82, []byte("\x00id")), masked(0x82, []byte("\xff\x00")))

	for size := range len(connection) {
		var r recorder
		p, _ := kubernetes.Record(&r, http.Header{protocolHeader: {"v5.channel.k8s.io"}},
			kubernetes.Call{RecordInput: true}, &r)

		for b := range slices.Chunk(connection, size+1) {
			if _, err := p.Write(b); err != nil {
				t.Fatal(err)
			}
		}
		if r.recorded.String() != "rm file\nid" || !bytes.Equal(r.forwarded.Bytes(), connection) {
			t.Errorf("chunks of %d bytes: recorded %q and forwarded %q, want \"rm file\\nid\" recorded and all bytes forwarded",
				size+1, &r.recorded, &r.forwarded)
		}
	}
}

func TestOutputIsNotForwardedIfRecordingFails(t *testing.T) {
	t.Parallel()
	disk := &fullDisk{recorder{next: frame(0x82, []byte("\x01secret"))}}
	p, _ := kubernetes.Record(disk, http.Header{protocolHeader: {"v4.channel.k8s.io"}}, kubernetes.Call{}, disk)
	if n, err := p.Read(make([]byte, 100)); n != 0 || err == nil || p.Err() == nil {
		t.Errorf("Read = %d, %v; want no bytes and an error", n, err)
	}
}

// FuzzInput sends typed text followed by a terminal resize. Only the resize must be recorded.
func FuzzInput(f *testing.F) {
	f.Add([]byte(`{"Width":1,"Height":1}`), uint16(0))
	f.Add(bytes.Repeat([]byte("\x04password"), 30), uint16(6))
	f.Add(bytes.Repeat([]byte("a"), 70_000), uint16(4095))

	f.Fuzz(func(t *testing.T, text []byte, piece uint16) {
		connection := slices.Concat(masked(0x82, append([]byte{0}, text...)),
			masked(0x02, []byte("\x04{\"Width\":132,")), masked(0x8a, []byte("pong")),
			masked(0x80, []byte("\"Height\":43}\n")))
		var r recorder
		p := r.process()

		for b := range slices.Chunk(connection, int(piece)+1) {
			if _, err := p.Write(b); err != nil {
				t.Fatal(err)
			}
		}

		if r.recorded.String() != "132x43" || !bytes.Equal(r.forwarded.Bytes(), connection) {
			t.Errorf("recorded %.100q and forwarded %d of %d bytes, want \"132x43\" recorded and all bytes forwarded",
				&r.recorded, r.forwarded.Len(), len(connection))
		}
		_, _ = p.Write(text) // arbitrary bytes must not cause a panic
	})
}

func TestOutputRejectsUnsupportedFrames(t *testing.T) {
	t.Parallel()
	for name, connection := range map[string][]byte{
		"compressed":                 frame(0xc2, []byte("\x01a")),
		"masked":                     {0x82, 0x81, 0, 0, 0, 0, 1},
		"an unknown opcode":          frame(0x83, []byte("\x01a")),
		"a continuation of nothing":  frame(0x80, []byte("\x01a")),
		"a message within the other": slices.Concat(frame(0x02, []byte("\x03")), frame(0x82, []byte("\x01a"))),
	} {
		if _, err := recordedOutput(connection, 1); err == nil {
			t.Errorf("%s: Read succeeded, want an error", name)
		}
	}
}

// FuzzOutput sends a text on every stream as fragmented messages, with pings between the fragments.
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
		if got, err := recordedOutput(connection, int(piece)+1); err != nil || !bytes.Equal(got, want) {
			t.Errorf("recorded output = %.100q, %v; want %.100q", got, err, want)
		}

		// The result for arbitrary bytes must not depend on how they are split into chunks.
		whole, wholeErr := recordedOutput(text, len(text)+1)
		if got, err := recordedOutput(text, int(piece)+1); !bytes.Equal(got, whole) || (err == nil) != (wholeErr == nil) {
			t.Errorf("read in chunks = %q, %v; want the same as read at once: %q, %v", got, err, whole, wholeErr)
		}
	})
}

func TestOnlyRecordableStreamProtocolsAreOffered(t *testing.T) {
	t.Parallel()
	const name = protocolHeader
	h := http.Header{name: {"v4.base64.channel.k8s.io, v5.channel.k8s.io", "v4.channel.k8s.io"},
		"Sec-Websocket-Extensions": {"permessage-deflate"}}
	if err := kubernetes.OfferReadable(h); err != nil || len(h) != 1 ||
		!slices.Equal(h[name], []string{"v5.channel.k8s.io, v4.channel.k8s.io"}) {
		t.Errorf("after OfferReadable: headers = %v, error = %v; want only the v5 and v4 protocols and no extensions",
			h, err)
	}

	for _, h := range []http.Header{{}, {name: {"base64.channel.k8s.io"}}} {
		_, err := kubernetes.Record(nil, h, kubernetes.Call{}, &recorder{})
		if err == nil || kubernetes.OfferReadable(h) == nil {
			t.Errorf("headers %v were accepted, want an error from both Record and OfferReadable", h)
		}
	}
}
