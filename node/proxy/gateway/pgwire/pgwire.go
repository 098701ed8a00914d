// Package pgwire implements the message framing of the PostgreSQL protocol, for the user's local port and for
// the gateway (https://www.postgresql.org/docs/18/protocol-message-formats.html).
//
// A message consists of a type byte, a four-byte length that includes itself, and a body. A client's first
// message has no type byte.
//
// A message's length is always checked before the message is read. Interpreting messages is up to the caller.
package pgwire

import (
	"encoding/binary"
	"fmt"
	"io"
)

// The codes that follow the length in a client's first message.
const (
	Protocol30    = 3 << 16
	Protocol32    = 3<<16 | 2 // differs from 3.0 only in a longer cancel key
	CancelRequest = 1234<<16 | 5678
	TLSRequest    = 1234<<16 | 5679
	GSSRequest    = 1234<<16 | 5680
)

// Sizes in bytes.
const (
	HeaderSize = 5      // the type byte and the length
	MaxLogin   = 10_000 // maximum size of a client message before login, as in PostgreSQL
)

// LengthError reports a message that is too short, or longer than MaxLogin.
type LengthError struct{ Length uint32 }

func (e *LengthError) Error() string { return fmt.Sprintf("invalid length, %d", e.Length) }

// ReadFirst reads a client's first message without reading ahead. It returns the entire message, and the code
// at the start of its body.
func ReadFirst(r io.Reader) (message []byte, code uint32, err error) {
	message, err = readCounted(r, 8)
	if err != nil {
		return nil, 0, err
	}
	return message, binary.BigEndian.Uint32(message[4:]), nil
}

// ReadLogin reads one of a client's later login messages without reading ahead.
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

// readCounted reads a length-prefixed message, and returns it including the length.
func readCounted(r io.Reader, minLength uint32) ([]byte, error) {
	var head [4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}
	length := binary.BigEndian.Uint32(head[:])
	if length < minLength || length > MaxLogin {
		return nil, &LengthError{length}
	}
	counted := append(head[:], make([]byte, length-4)...)
	_, err := io.ReadFull(r, counted[4:])
	return counted, err
}

// Header returns the type and total size of the message at the start of b, which must have at least
// HeaderSize bytes. It does not validate the size.
func Header(b []byte) (kind byte, size int64) {
	return b[0], 1 + int64(binary.BigEndian.Uint32(b[1:]))
}

// First encodes a client's first message.
func First(code uint32, rest []byte) []byte {
	b := binary.BigEndian.AppendUint32(nil, uint32(8+len(rest)))
	return append(binary.BigEndian.AppendUint32(b, code), rest...)
}

// Append appends a message to b.
func Append(b []byte, kind byte, body []byte) []byte {
	return append(binary.BigEndian.AppendUint32(append(b, kind), uint32(4+len(body))), body...)
}
