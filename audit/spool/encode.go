package spool

import (
	"crypto/sha256"
	"math/bits"
	"sync"

	"github.com/iapmesh/iapmesh/audit"
)

// encoder encodes records into frames, outside the spool's lock.
type encoder struct{ buf []byte }

func newEncoders() *sync.Pool {
	return &sync.Pool{New: func() any { return &encoder{buf: make([]byte, 0, 2048)} }}
}

// encode returns a frame whose header is still zeroed, and its leaf hash, SHA-256(0x00 ‖ body), as computed
// by audit.LeafHash. The header's last byte serves as the 0x00 prefix, so frame[FrameHeader-1:] can be hashed
// directly.
func (e *encoder) encode(r *audit.Record) (frame []byte, leaf audit.Hash) {
	var header [audit.FrameHeader]byte
	e.buf = r.AppendWithContent(append(e.buf[:0], header[:]...))
	if len(e.buf) > audit.MaxFrame {
		clipped := r.Clip()
		e.buf = clipped.AppendJSON(append(e.buf[:0], header[:]...))
	} else if r.Content != nil {
		return e.buf, audit.LeafHash(e.buf[audit.FrameHeader:])
	}
	return e.buf, sha256.Sum256(e.buf[audit.FrameHeader-1:])
}

// edgeSize returns the size of the edge frame for a tree with n leaves. The frame has one hash for each set
// bit in n.
func edgeSize(n uint64) int {
	return audit.FrameHeader + 1 + bits.OnesCount64(n)*len(audit.Hash{})
}
