package replica

import (
	"crypto/cipher"
	"encoding/binary"
	"io"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// loader reads the records of a state file in order.
type loader struct {
	in       *io.SectionReader
	size     int64
	aead     cipher.AEAD
	assemble assembler

	at           int64  // offset of the next record; initialized from the reader's position
	record       uint64 // sequence number of the next record
	haveSnapshot bool   // true once the last part of the snapshot has been read
	snapshotEnd  int64  // offset at which the snapshot ends; 0 until it has been read
}

// replay calls apply for every update in the file. It stops without an error at an incomplete write left by a
// crash.
func (l *loader) replay(apply func(update) error) error {
	at, err := l.in.Seek(0, io.SeekCurrent)
	if err != nil {
		return err
	}

	l.at = at
	for l.at < l.size {
		payload, next, ok := l.open(l.at, l.record)
		if !ok {
			break
		}
		if err := l.decode(payload, apply); err != nil {
			return err
		}
		l.at, l.record = next, l.record+1
		if l.snapshotEnd == 0 && l.haveSnapshot {
			l.snapshotEnd = l.at
		}
	}

	switch {
	case l.snapshotEnd == 0:
		return fault.New(fault.Invalid, "the file is truncated or damaged at record %d, byte %d", l.record,
			l.at)
	case l.at < l.size && !l.torn():
		return fault.New(fault.Invalid, "record %d at byte %d is damaged", l.record, l.at)
	}
	return nil
}

// open decrypts the record at the given offset, and returns its payload and the offset of the next record.
// next is 0 if the record's length is invalid.
func (l *loader) open(at int64, record uint64) (payload []byte, next int64, ok bool) {
	var head [4]byte
	if _, err := l.in.ReadAt(head[:], at); err != nil {
		return nil, 0, false
	}
	n := int64(binary.BigEndian.Uint32(head[:]))
	if n < int64(l.aead.NonceSize()) || n > maxRecord || n > l.size-at-4 {
		return nil, 0, false
	}
	next = at + 4 + n
	sealed := make([]byte, n)
	if _, err := l.in.ReadAt(sealed, at+4); err != nil {
		return nil, next, false
	}
	nonce := sealed[:l.aead.NonceSize()]
	payload, err := l.aead.Open(nil, nonce, sealed[len(nonce):], recordContext(record))
	return payload, next, err == nil
}

// torn reports whether the unreadable record at l.at can be an incomplete write left by a crash. Such a
// record must be the last in the file, because each write is synced before the next starts. Its length prefix
// may be missing too.
func (l *loader) torn() bool {
	_, next, _ := l.open(l.at, l.record)
	return next == l.size || next == 0 && l.size-l.at <= maxRecord+4
}

func (l *loader) decode(payload []byte, apply func(update) error) error {
	for len(payload) > 0 {
		n, k := binary.Uvarint(payload)
		if k <= 0 || n > uint64(len(payload)-k) {
			return fault.New(fault.Invalid, "record %d is malformed", l.record)
		}

		var m iapmeshv1.Change
		if err := proto.Unmarshal(payload[k:k+int(n)], &m); err != nil {
			return fault.New(fault.Invalid, "record %d: %w", l.record, err)
		}
		payload = payload[k+int(n):]

		u, whole, err := l.assemble.add(&m)
		if err != nil {
			return err
		}
		if whole {
			l.haveSnapshot = true
			if err := apply(u); err != nil {
				return err
			}
		}
	}
	return nil
}
