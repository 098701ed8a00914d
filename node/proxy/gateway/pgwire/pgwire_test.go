package pgwire_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
)

func TestFatalMessageIsReadableByPgx(t *testing.T) {
	t.Parallel()
	message := pgwire.Fatal(pgwire.AdminShutdown, "a\x00Cb")
	got, err := pgproto3.NewFrontend(bytes.NewReader(message), nil).Receive()
	if e, ok := got.(*pgproto3.ErrorResponse); !ok || e.Severity != "FATAL" || e.Code != "57P01" || e.Message != "aCb" {
		t.Errorf("pgx received %+v, %v; want a FATAL error with code 57P01 and message \"aCb\"", got, err)
	}
	if kind, size := pgwire.Header(message); kind != 'E' || size != int64(len(message)) {
		t.Errorf("Header = %q, %d bytes; want 'E' and the message's length", kind, size)
	}
}

func FuzzReadFirst(f *testing.F) {
	f.Add(append(pgwire.First(pgwire.TLSRequest, nil), "more"...))
	f.Add(pgwire.First(pgwire.Protocol30, make([]byte, pgwire.MaxLogin)))
	f.Add([]byte("\x00\x00\x00\x07abc"))
	f.Fuzz(func(t *testing.T, b []byte) {
		r := bytes.NewReader(b)
		message, code, err := pgwire.ReadFirst(r)
		read := b[:len(b)-r.Len()]
		switch {
		case errors.As(err, new(*pgwire.LengthError)) && len(read) != 4, len(read) > pgwire.MaxLogin:
			t.Errorf("ReadFirst consumed %d bytes (error: %v), want at most MaxLogin, and exactly 4 for a length error",
				len(read), err)
		case err == nil && !bytes.Equal(pgwire.First(code, message[8:]), read):
			t.Errorf("ReadFirst = %q with code %d, want it to re-encode to the consumed bytes %q", message, code, read)
		}
	})
}
