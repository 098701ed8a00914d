package audit

import (
	"encoding/binary"
	"hash/crc32"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// A frame encodes one record on disk and on the wire. All integers are big-endian, and sizes are in bytes:
//
//	length  4  of the body, 1 to MaxBody
//	crc     4  CRC-32C over length, run, seq and body
//	run     8
//	seq     8
//	body    length
//
// The top two bits of length mark frames that appear between the records and are not leaves of the tree. A
// length of zero marks the end of the stream, because segments are padded with zeros.
//
// Bit 1<<31 marks a checkpoint. Its body is a signed note, and its seq is the tree size in the note.
//
// Bit 1<<30 marks an edge, which lets a reader continue verifying without the preceding records. Its body is
// a zero byte followed by the right-edge hashes of the tree of size seq. If an aggregator has deleted the
// preceding records because of their age or the store's size, the first byte is 1 instead, and is followed by
// the deletion time as 8 bytes of Unix seconds.
//
// Spool segments, aggregator segments and the data that an aggregator serves for verification are all streams
// of frames that start with an edge.
const (
	FrameHeader    = 24
	MaxFrame       = FrameHeader + MaxBody
	checkpointFlag = 1 << 31
	edgeFlag       = 1 << 30
)

// FrameKind identifies what a frame's body contains.
type FrameKind uint8

// The kinds of frames.
const (
	RecordFrame FrameKind = iota
	CheckpointFrame
	EdgeFrame
)

// Frame is a decoded frame. Body aliases the buffer that it was decoded from.
type Frame struct {
	Kind FrameKind
	Run  Run
	Seq  uint64
	Body []byte
}

// EdgeOf returns the edge frame for t, which lets a reader continue verifying after the tree's last leaf.
func EdgeOf(run Run, t *Tree) Frame { return edgeOf(run, t, []byte{0}) }

// DeletedEdge is like EdgeOf, but also records that an aggregator deleted the preceding records at the given
// time. The tree's checkpoint must follow the edge, or Verifier does not accept the deletion.
func DeletedEdge(run Run, t *Tree, at time.Time) Frame {
	return edgeOf(run, t, binary.BigEndian.AppendUint64([]byte{1}, uint64(max(at.Unix(), 0))))
}

func edgeOf(run Run, t *Tree, body []byte) Frame {
	for _, h := range t.Edge() {
		body = append(body, h[:]...)
	}
	return Frame{Kind: EdgeFrame, Run: run, Seq: t.Size(), Body: body}
}

// DeletedAt returns the time at which an aggregator claims to have deleted the records before an edge frame.
// It returns the zero time if the frame makes no such claim.
func (f Frame) DeletedAt() time.Time {
	if f.Kind != EdgeFrame || len(f.Body)%len(Hash{}) != 9 || f.Body[0] != 1 {
		return time.Time{}
	}
	return time.Unix(int64(binary.BigEndian.Uint64(f.Body[1:])), 0)
}

// Tree returns the tree that an edge frame describes.
func (f Frame) Tree() (*Tree, error) {
	head := 1
	if !f.DeletedAt().IsZero() {
		head = 9
	} else if f.Kind != EdgeFrame || len(f.Body)%len(Hash{}) != 1 || f.Body[0] != 0 {
		return nil, fault.New(fault.Invalid, "audit frame at %d of %s: the tree's edge is missing", f.Seq, f.Run)
	}

	var edge []Hash
	for b := f.Body[head:]; len(b) > 0; b = b[len(Hash{}):] {
		edge = append(edge, Hash(b[:len(Hash{})]))
	}
	return RestoreTree(f.Seq, edge)
}

// AppendFrame appends f's encoding to b.
func AppendFrame(b []byte, f Frame) []byte {
	start := len(b)
	b = append(b, make([]byte, FrameHeader)...)
	b = append(b, f.Body...)
	f.Seal(b[start:])
	return b
}

// Seal writes the frame's header to the start of b. The body must already be at b[FrameHeader:]; f.Body is
// ignored.
func (f Frame) Seal(b []byte) {
	length := uint32(len(b) - FrameHeader)
	switch f.Kind {
	case CheckpointFrame:
		length |= checkpointFlag
	case EdgeFrame:
		length |= edgeFlag
	}
	binary.BigEndian.PutUint32(b, length)
	binary.BigEndian.PutUint64(b[8:], uint64(f.Run))
	binary.BigEndian.PutUint64(b[16:], f.Seq)
	binary.BigEndian.PutUint32(b[4:], frameCRC(b))
}

// DecodeFrame decodes the frame at the start of b and returns it with its encoded size. At the end of the
// stream, where b is empty or starts with zeros, it returns 0 and no error. It returns Invalid if the frame
// is truncated or corrupt.
func DecodeFrame(b []byte) (Frame, int, error) {
	if len(b) < 4 {
		for _, c := range b {
			if c != 0 {
				return Frame{}, 0, fault.New(fault.Invalid, "audit frame: it ends within its length field")
			}
		}
		return Frame{}, 0, nil
	}

	length := binary.BigEndian.Uint32(b)
	if length == 0 {
		return Frame{}, 0, nil
	}

	kind := RecordFrame
	switch flags := length & (checkpointFlag | edgeFlag); flags {
	case checkpointFlag:
		kind = CheckpointFrame
	case edgeFlag:
		kind = EdgeFrame
	case checkpointFlag | edgeFlag:
		return Frame{}, 0, fault.New(fault.Invalid, "audit frame: both flags set")
	}

	size := int(length &^ (checkpointFlag | edgeFlag))
	if size == 0 || size > MaxBody {
		return Frame{}, 0, fault.New(fault.Invalid, "audit frame: its body has %d bytes, must be 1 to %d", size,
			MaxBody)
	}
	if len(b) < FrameHeader+size {
		return Frame{}, 0, fault.New(fault.Invalid, "audit frame: it is truncated after %d of %d bytes", len(b),
			FrameHeader+size)
	}

	b = b[:FrameHeader+size]
	if binary.BigEndian.Uint32(b[4:]) != frameCRC(b) {
		return Frame{}, 0, fault.New(fault.Invalid, "audit frame: checksum does not match")
	}
	f := Frame{Kind: kind, Run: Run(binary.BigEndian.Uint64(b[8:])), Seq: binary.BigEndian.Uint64(b[16:]),
		Body: b[FrameHeader:]}
	return f, len(b), nil
}

func frameCRC(b []byte) uint32 {
	table := crc32.MakeTable(crc32.Castagnoli) // cheap: the standard library caches this table
	return crc32.Update(crc32.Update(0, table, b[:4]), table, b[8:])
}

// bodySize returns the body length from a frame header. head must have at least four bytes.
func bodySize(head []byte) int {
	return int(binary.BigEndian.Uint32(head) &^ (checkpointFlag | edgeFlag))
}
