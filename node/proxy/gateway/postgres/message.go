package postgres

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
)

const (
	bufferSize = 32 << 10

	maxMessage = 4 << 20 // limit for messages buffered in memory
	maxCopied  = 1 << 31 // limit for streamed messages; the length field is a signed int32
)

// refusal is an error that is shown to the user.
type refusal struct{ code, text string }

func (r *refusal) Error() string { return r.text }

func malformed(kind byte) error {
	return &refusal{pgwire.ProtocolViolation, fmt.Sprintf("a message of type %q is malformed or unknown", kind)}
}

// reader reads protocol messages from the user or the database.
type reader struct{ *bufio.Reader }

// source calls idle before each Read, which may block. This lets messages that arrived together be forwarded
// together.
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

// next returns the type and total size of the next message without consuming it.
func (r reader) next() (kind byte, size int64, err error) {
	header, err := r.Peek(pgwire.HeaderSize)
	if err != nil {
		return 0, 0, err
	}
	kind, size = pgwire.Header(header)
	if size < pgwire.HeaderSize || size > maxCopied {
		return 0, 0, malformed(kind)
	}
	return kind, size, nil
}

// readMessage reads a complete message into memory. The buffer grows only as data arrives.
func (r reader) readMessage(size int64) ([]byte, error) {
	if size > maxMessage {
		return nil, &refusal{pgwire.LimitExceeded, fmt.Sprintf("a message has %d bytes, and the limit is %d MiB; "+
			"use parameters or COPY for large data", size, maxMessage>>20)}
	}
	var message bytes.Buffer
	err := r.copyTo(&message, size)
	return message.Bytes(), err
}

func (r reader) copyTo(w io.Writer, size int64) error { return r.copyRest(w, &size) }

// copyRest copies *rest bytes to w, decrementing *rest as it goes so that the caller can resume after an
// error.
func (r reader) copyRest(w io.Writer, rest *int64) error {
	for *rest > 0 {
		if _, err := r.Peek(1); err != nil {
			return err
		}
		part, _ := r.Peek(int(min(*rest, int64(r.Buffered())))) // already buffered, so this cannot fail
		if _, err := w.Write(part); err != nil {
			return err
		}
		_, _ = r.Discard(len(part))
		*rest -= int64(len(part))
	}
	return nil
}

// first reads the user's first message and returns its request code and the remaining fields.
func (r reader) first() (code uint32, rest *fields, err error) {
	message, code, err := pgwire.ReadFirst(r)
	switch {
	case errors.As(err, new(*pgwire.LengthError)):
		return 0, nil, &refusal{pgwire.ProtocolViolation, "the startup message has an " + err.Error()}
	case errors.Is(err, io.ErrUnexpectedEOF): // the user disconnected
		return 0, nil, io.EOF
	case err != nil:
		return 0, nil, err
	}
	return code, &fields{rest: message[8:]}, nil
}

// fields parses a message body. Reading past the end returns zero values and makes ended return false.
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

// number reads an n-byte big-endian integer.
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

// name reads the name of a prepared statement or portal. It truncates the name to maxName bytes, because
// PostgreSQL compares only that prefix.
func (f *fields) name() string {
	text := f.bytes(bytes.IndexByte(f.rest, 0))
	f.bytes(1)
	return string(text[:min(len(text), maxName)])
}

const maxName = 63

func (f *fields) ended() bool { return !f.short && len(f.rest) == 0 }
