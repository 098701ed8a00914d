// Package pgwire has the framing of PostgreSQL's protocol, for the user's port and for the gateway
// (https://www.postgresql.org/docs/18/protocol-message-formats.html).
//
// A message is a letter, a length of four bytes that counts itself, and a body. A client's first message has
// no letter.
//
// Invariants. A length is checked before the message is read.
//
// It leaves to its callers what the messages mean.
package pgwire

import (
	"encoding/binary"
	"fmt"
	"io"
)

// What a first message has after its length.
const (
	Protocol30    = 3 << 16
	Protocol32    = 3<<16 | 2 // its only news is a longer key for cancel requests
	CancelRequest = 1234<<16 | 5678
	TLSRequest    = 1234<<16 | 5679
	GSSRequest    = 1234<<16 | 5680
)

// Sizes in bytes.
const (
	HeaderSize = 5      // the letter and the length
	MaxLogin   = 10_000 // of a client's message before the login, as in PostgreSQL
)

// LengthError is the length of a message that is too short, or longer than MaxLogin.
type LengthError struct{ Length uint32 }

func (e *LengthError) Error() string { return fmt.Sprintf("invalid length, %d", e.Length) }

// ReadFirst reads a client's first message, and nothing beyond it. It returns the whole message, and the code
// with which its body begins.
func ReadFirst(r io.Reader) (message []byte, code uint32, err error) {
	message, err = readCounted(r, 8)
	if err != nil {
		return nil, 0, err
	}
	return message, binary.BigEndian.Uint32(message[4:]), nil
}

// ReadLogin reads a client's later message of the login, and nothing beyond it.
func ReadLogin(r io.Reader) (kind byte, body []byte, err error) {
	var letter [1]byte
	if _, err := io.ReadFull(r, letter[:]); err != nil {
		return 0, nil, err
	}
	counted, err := readCounted(r, 4)
	if err != nil {
		return 0, nil, err
	}
	return letter[0], counted[4:], nil
}

// readCounted returns a length, and the rest of what it counts.
func readCounted(r io.Reader, least uint32) ([]byte, error) {
	var head [4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}
	length := binary.BigEndian.Uint32(head[:])
	if length < least || length > MaxLogin {
		return nil, &LengthError{length}
	}
	counted := append(head[:], make([]byte, length-4)...)
	_, err := io.ReadFull(r, counted[4:])
	return counted, err
}

// Header returns the letter and the whole size of the message that b begins with. b has at least HeaderSize
// bytes. The size is not checked.
func Header(b []byte) (kind byte, size int64) {
	return b[0], 1 + int64(binary.BigEndian.Uint32(b[1:]))
}

// First returns a client's first message.
func First(code uint32, rest []byte) []byte {
	b := binary.BigEndian.AppendUint32(nil, uint32(8+len(rest)))
	return append(binary.BigEndian.AppendUint32(b, code), rest...)
}

// Append appends a message to b.
func Append(b []byte, kind byte, body []byte) []byte {
	return append(binary.BigEndian.AppendUint32(append(b, kind), uint32(4+len(body))), body...)
}
