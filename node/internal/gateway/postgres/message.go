package postgres

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
)

// The formats are those of https://www.postgresql.org/docs/18/protocol-message-formats.html. A message is a
// letter, a length of four bytes that counts itself, and a body. The first message has no letter.
const (
	headerSize = 5
	bufferSize = 32 << 10

	maxStartup = 10_000  // as in PostgreSQL
	maxMessage = 4 << 20 // of those that are held in memory
	maxCopied  = 1 << 31 // of the others: the length has a sign
)

// refusal is an error that the user reads.
type refusal struct{ code, text string }

func (r *refusal) Error() string { return r.text }

// Codes of errors (SQLSTATE).
const (
	connectionFailure = "08006"
	protocolViolation = "08P01"
	notSupported      = "0A000"
	notAuthorized     = "28000"
	limitExceeded     = "54000"
	adminShutdown     = "57P01"

	tooManyConnections = "53300"
	cannotConnectNow   = "57P03"
)

func malformed(kind byte) error {
	return &refusal{protocolViolation, fmt.Sprintf("a message of type %q is malformed or unknown", kind)}
}

// reader reads the messages of one side.
type reader struct{ *bufio.Reader }

// source calls idle before each Read, which may wait. So what has come together is passed on together.
type source struct {
	io.Reader
	idle func() error
}

func (s source) Read(p []byte) (int, error) {
	if err := s.idle(); err != nil {
		return 0, err
	}
	return s.Reader.Read(p)
}

func newReader(r io.Reader, idle func() error) reader {
	return reader{bufio.NewReaderSize(source{r, idle}, bufferSize)}
}

// next returns the type and the whole size of the next message, and consumes nothing.
func (r reader) next() (kind byte, size int64, err error) {
	header, err := r.Peek(headerSize)
	if err != nil {
		return 0, 0, err
	}
	if size = 1 + int64(binary.BigEndian.Uint32(header[1:])); size < headerSize || size > maxCopied {
		return 0, 0, malformed(header[0])
	}
	return header[0], size, nil
}

// whole reads a message into memory, which grows only with what arrives.
func (r reader) whole(size int64) ([]byte, error) {
	if size > maxMessage {
		return nil, &refusal{limitExceeded, fmt.Sprintf("a message has %d bytes, and the limit is %d MiB; "+
			"use COPY for large data", size, maxMessage>>20)}
	}
	var message bytes.Buffer
	err := r.copyTo(&message, size)
	return message.Bytes(), err
}

func (r reader) copyTo(w io.Writer, size int64) error {
	for size > 0 {
		if _, err := r.Peek(1); err != nil {
			return err
		}
		part, _ := r.Peek(int(min(size, int64(r.Buffered())))) // it is in the buffer
		if _, err := w.Write(part); err != nil {
			return err
		}
		_, _ = r.Discard(len(part))
		size -= int64(len(part))
	}
	return nil
}

// first reads a message without a letter, with its length.
func (r reader) first() ([]byte, error) {
	length, err := r.Peek(4)
	if err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(length)
	if size < 8 || size > maxStartup {
		return nil, &refusal{protocolViolation, fmt.Sprintf("the startup message has an invalid length, %d", size)}
	}
	return r.whole(int64(size))
}

// fields reads the body of a message. Beyond its end, it returns zero values, and ended is false.
type fields struct {
	rest  []byte
	short bool
}

func (f *fields) bytes(n int) []byte {
	if n < 0 || n > len(f.rest) {
		f.rest, f.short = nil, true
		return nil
	}
	b := f.rest[:n]
	f.rest = f.rest[n:]
	return b
}

// number reads one of n bytes.
func (f *fields) number(n int) (v uint32) {
	for _, b := range f.bytes(n) {
		v = v<<8 | uint32(b)
	}
	return v
}

func (f *fields) text() string {
	text := f.bytes(bytes.IndexByte(f.rest, 0))
	f.bytes(1)
	return string(text)
}

// name reads that of a prepared statement or a portal, of which PostgreSQL compares only the beginning.
func (f *fields) name() string {
	text := f.bytes(bytes.IndexByte(f.rest, 0))
	f.bytes(1)
	return string(text[:min(len(text), maxName)])
}

const maxName = 63

func (f *fields) ended() bool { return !f.short && len(f.rest) == 0 }

func appendMessage(b []byte, kind byte, body []byte) []byte {
	return append(binary.BigEndian.AppendUint32(append(b, kind), uint32(4+len(body))), body...)
}

// fatal is the ErrorResponse that ends a connection.
func fatal(code, text string) []byte {
	return appendMessage(nil, 'E', fmt.Appendf(nil, "SFATAL\x00VFATAL\x00C%s\x00M%s\x00\x00", code, text))
}
