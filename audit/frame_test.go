package audit_test

import (
	"bytes"
	"errors"
	"io"
	"testing"
	"testing/iotest"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func sampleFrames() []audit.Frame {
	tree := audit.NewTree()
	tree.Append(audit.Hash{1})
	return []audit.Frame{
		audit.EdgeOf(5, audit.NewTree()),
		{Run: 5, Seq: 0, Body: []byte("one")},
		{Kind: audit.CheckpointFrame, Run: 5, Seq: 1, Body: []byte("note")},
		audit.EdgeOf(5, tree),
		audit.DeletedEdge(5, tree, testTime(1)),
		{Run: 5, Seq: 1, Body: bytes.Repeat([]byte{7}, audit.MaxBody)},
	}
}

func encodeFrames(frames []audit.Frame) (b []byte) {
	for _, f := range frames {
		b = audit.AppendFrame(b, f)
	}
	return b
}

func TestFrameReaderRoundTrip(t *testing.T) {
	t.Parallel()
	data := append(encodeFrames(sampleFrames()), make([]byte, 100)...)
	r := audit.NewFrameReader(iotest.OneByteReader(bytes.NewReader(data)))

	for i, want := range sampleFrames() {
		got, err := r.Next()
		if err != nil || got.Kind != want.Kind || got.Run != want.Run || got.Seq != want.Seq ||
			!bytes.Equal(got.Body, want.Body) {
			t.Fatalf("frame %d: error %v, want no error and the frame that was written", i, err)
		}
	}

	if _, err := r.Next(); !errors.Is(err, io.EOF) {
		t.Errorf("Next at the zero padding: got error %v, want io.EOF", err)
	}
	if want := int64(len(data) - 100); r.Offset() != want {
		t.Errorf("offset %d, want %d", r.Offset(), want)
	}
}

func TestDecodeFrameDetectsBitFlipsAndTruncation(t *testing.T) {
	t.Parallel()
	data := audit.AppendFrame(nil, audit.Frame{Run: 5, Seq: 9, Body: []byte("a body")})

	for bit := range len(data) * 8 {
		bad := bytes.Clone(data)
		bad[bit/8] ^= 1 << (bit % 8)
		if f, n, err := audit.DecodeFrame(bad); err == nil {
			t.Errorf("DecodeFrame with bit %d flipped = %+v (%d bytes), want an error", bit, f, n)
		}
	}

	for cut := 1; cut < len(data); cut++ {
		if _, _, err := audit.DecodeFrame(data[:cut]); cut > 3 && !fault.Is(err, fault.Invalid) {
			t.Errorf("DecodeFrame of a frame truncated to %d bytes: got error %v, want Invalid", cut, err)
		}
	}
}

func TestResyncFindsTheNextFrame(t *testing.T) {
	t.Parallel()
	all := sampleFrames()
	head := encodeFrames(all[:2])
	data := append(bytes.Clone(head), encodeFrames(all[2:])...)
	data[len(head)+25] ^= 1 // corrupts the checkpoint frame

	r := audit.NewFrameReader(bytes.NewReader(data))
	for range 2 {
		if _, err := r.Next(); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := r.Next(); !fault.Is(err, fault.Invalid) {
		t.Fatalf("Next at the corrupted frame: got error %v, want Invalid", err)
	}

	if skipped, err := r.Resync(5); err != nil || skipped != audit.FrameHeader+4 {
		t.Fatalf("Resync = %d, %v; want it to skip exactly the corrupted frame (FrameHeader+4 bytes)", skipped, err)
	}
	if f, err := r.Next(); err != nil || f.Kind != audit.EdgeFrame {
		t.Errorf("Next after Resync = %+v, %v; want an edge frame", f, err)
	}

	if _, err := r.Resync(6); !errors.Is(err, io.EOF) {
		t.Errorf("Resync to a run that is not in the stream: got error %v, want io.EOF", err)
	}
}

func FuzzFrames(f *testing.F) {
	f.Add(encodeFrames(sampleFrames()[:4]))
	f.Add([]byte{0, 0, 0, 0})
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0})

	f.Fuzz(func(t *testing.T, data []byte) {
		r := audit.NewFrameReader(bytes.NewReader(data))
		var reencoded []byte
		for {
			fr, err := r.Next()
			if err != nil {
				break
			}
			reencoded = audit.AppendFrame(reencoded, fr)
			if tree, err := fr.Tree(); err == nil {
				tree.Root()
			}
		}

		if !bytes.HasPrefix(data, reencoded) {
			t.Error("re-encoded frames are not a prefix of the input")
		}
		_, _ = r.Resync(5)
	})
}
