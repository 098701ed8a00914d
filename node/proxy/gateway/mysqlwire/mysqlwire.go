// Package mysqlwire implements the packets and the login handshake of the MySQL and MariaDB protocol, for the
// user's local port and for the gateway
// (https://dev.mysql.com/doc/dev/mysql-server/latest/PAGE_PROTOCOL.html).
//
// Invariants: Sizes are checked before anything is read. Parsed packets are re-encoded before they are
// forwarded, so the receiver cannot interpret them differently.
package mysqlwire

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
)

// Sizes, in bytes.
const (
	HeaderSize = 4
	MaxPayload = 1<<24 - 1 // a packet of this size continues in the next
	MaxLogin   = 16 << 10  // maximum size of a packet during login
)

// The first bytes that identify some server packets.
const (
	OK       = 0x00
	MoreData = 0x01
	EOF      = 0xfe // during login, this marks a request to switch the authentication method
	Failure  = 0xff
)

// ErrMalformed indicates that a packet violates the protocol.
var ErrMalformed = errors.New("a packet is malformed")

// Header parses the packet header at the start of b.
func Header(b []byte) (size int, sequence byte) {
	return int(binary.LittleEndian.Uint32(b) & MaxPayload), b[3]
}

// AppendHeader appends a packet header to a buffer.
func AppendHeader(to []byte, size int, sequence byte) []byte {
	return append(to, byte(size), byte(size>>8), byte(size>>16), sequence)
}

// Packet returns a packet with the given payload, which must be shorter than MaxPayload.
func Packet(sequence byte, payload []byte) []byte {
	return append(AppendHeader(nil, len(payload), sequence), payload...)
}

// Exchange reads and writes login packets, which share one sequence counter in both directions. It never
// reads ahead.
type Exchange struct {
	io.ReadWriter
	Next byte // the sequence number of the next packet
}

// Receive reads the next packet and returns its payload, which may be empty.
func (x *Exchange) Receive() ([]byte, error) {
	var header [HeaderSize]byte
	if _, err := io.ReadFull(x, header[:]); err != nil {
		return nil, err
	}
	size, sequence := Header(header[:])
	if size > MaxLogin || sequence != x.Next {
		return nil, fmt.Errorf("%w: it is not one of a login of MySQL, or has over %d KiB", ErrMalformed,
			MaxLogin>>10)
	}
	x.Next++
	payload := make([]byte, size)
	_, err := io.ReadFull(x, payload)
	return payload, err
}

// Send writes payload as the next packet.
func (x *Exchange) Send(payload []byte) error {
	_, err := x.Write(Packet(x.Next, payload))
	x.Next++
	return err
}

// Error is the content of an error packet, which starts with Failure.
type Error struct {
	Number  uint16
	State   string // SQLSTATE; servers omit it before login
	Message string
}

// The errors that the mesh itself generates.
var (
	AccessDenied = Error{Number: 1045, State: "28000"}
	BadHandshake = Error{Number: 1043, State: "08S01"}
	Shutdown     = Error{Number: 1053, State: "08S01"}
	Unknown      = Error{Number: 1105, State: "HY000"}
	TooLarge     = Error{Number: 1153, State: "08S01"}
	OutOfOrder   = Error{Number: 1156, State: "08S01"}
	NotSupported = Error{Number: 1235, State: "42000"}

	UnknownThread = Error{Number: 1094, State: "HY000"}
	Interrupted   = Error{Number: 1317, State: "70100"}

	// IdleTimeout has the number that MySQL sends after wait_timeout. Its state marks a lost connection for
	// drivers that do not know the number.
	IdleTimeout = Error{Number: 4031, State: "08S01"}
)

// With returns a copy of the error with the given message.
func (e Error) With(message string) *Error {
	e.Message = message
	return &e
}

func (e *Error) Error() string { return fmt.Sprintf("%s (error %d)", e.Message, e.Number) }

// Payload encodes the error.
func (e *Error) Payload() []byte {
	b := binary.LittleEndian.AppendUint16([]byte{Failure}, e.Number)
	if e.State != "" {
		b = append(append(b, '#'), e.State...)
	}
	return append(b, e.Message...)
}

// ParseError parses an error packet, which starts with Failure.
func ParseError(payload []byte) *Error {
	const stateSize = 5
	f := Fields{Rest: payload}
	f.Number(1)
	e := &Error{Number: uint16(f.Number(2))}
	if len(f.Rest) > stateSize && f.Rest[0] == '#' {
		e.State = string(f.Bytes(1 + stateSize)[1:])
	}
	e.Message = strings.ToValidUTF8(string(f.Rest), "?")
	return e
}

// Fields decodes the fields of a payload. Reading past the end returns zero values.
type Fields struct {
	Rest  []byte
	Short bool // a read went past the end
}

// Bytes returns the next n bytes.
func (f *Fields) Bytes(n uint64) []byte {
	if n > uint64(len(f.Rest)) {
		f.Rest, f.Short = nil, true
		return nil
	}
	b := f.Rest[:n:n]
	f.Rest = f.Rest[n:]
	return b
}

// Number reads a little-endian integer of the given size, up to 8 bytes.
func (f *Fields) Number(size uint64) uint64 {
	var b [8]byte
	copy(b[:], f.Bytes(size))
	return binary.LittleEndian.Uint64(b[:])
}

// Count reads a length-encoded integer.
func (f *Fields) Count() uint64 {
	switch first := f.Number(1); first {
	case 0xfc:
		return f.Number(2)
	case 0xfd:
		return f.Number(3)
	case 0xfe:
		return f.Number(8)
	default:
		return first
	}
}

// Counted reads a length-encoded string.
func (f *Fields) Counted() []byte { return f.Bytes(f.Count()) }

// Text reads a string up to the next zero byte, or to the end of the payload.
func (f *Fields) Text() string {
	text, rest, _ := bytes.Cut(f.Rest, []byte{0})
	f.Rest = rest
	return string(text)
}

// appendCounted appends a length-encoded string of up to 64 KiB, as read by Fields.Counted.
func appendCounted(to, value []byte) []byte {
	if len(value) < 0xfb {
		return append(append(to, byte(len(value))), value...)
	}
	return append(binary.LittleEndian.AppendUint16(append(to, 0xfc), uint16(len(value))), value...)
}
