package pgport_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/pgport"
)

const persistentPassword = "KEPT2FROM3RUN4TO5RUN"

// recordingConn records everything that the client writes.
type recordingConn struct {
	net.Conn
	sent *bytes.Buffer
}

func (c recordingConn) Write(b []byte) (int, error) {
	c.sent.Write(b)
	return c.Conn.Write(b)
}

// logIn connects with pgx, which is configured to accept only SCRAM and verifies the server's proof. It
// returns the bytes that the client sent.
func logIn(t *testing.T, p *pgport.Port, password string) (sent string, _ error) {
	t.Helper()
	cfg, err := pgconn.ParseConfig("host=127.0.0.1 user=reader sslmode=disable require_auth=scram-sha-256 password=" + password)
	if err != nil {
		t.Fatal(err)
	}

	own, other := net.Pipe()
	defer own.Close()
	client := recordingConn{own, &bytes.Buffer{}}
	cfg.DialFunc = func(context.Context, string, string) (net.Conn, error) { return client, nil }
	go func() {
		if conn, err := p.Accept(other); err == nil {
			_, _ = io.WriteString(conn, message("R", "\x00\x00\x00\x00")+message("Z", "I"))
		}
	}()

	_, err = pgconn.ConnectConfig(t.Context(), cfg)
	return client.sent.String(), err
}

func TestPersistentPasswordUsesSCRAMAndResistsReplay(t *testing.T) {
	t.Parallel()
	p, err := pgport.Keep(persistentPassword)
	if err != nil {
		t.Fatal(err)
	}

	sent, err := logIn(t, p, persistentPassword)
	if err != nil || strings.Contains(sent, persistentPassword) {
		t.Fatalf("login: error %v, client sent %q; want success without the password on the wire", err, sent)
	}

	_, err = logIn(t, p, persistentPassword+"2")
	if refused, _ := errors.AsType[*pgconn.PgError](err); refused == nil || refused.Code != "28P01" {
		t.Errorf("login with a wrong password: got error %v, want SQLSTATE 28P01", err)
	}

	for name, says := range map[string]string{"the same bytes again": sent, "the password as it is": startup + message("p", persistentPassword+"\x00")} {
		if passed, c, _ := accept(p, says); passed != "" || !strings.Contains(c.received.String(), "C28P01") {
			t.Errorf("%s: forwarded %q, client received %q; want nothing forwarded and SQLSTATE 28P01",
				name, passed, c.received.String())
		}
	}

	for _, weak := range []string{"", "short", persistentPassword + "\n" + persistentPassword, persistentPassword + "ä"} {
		if _, err := pgport.Keep(weak); err == nil {
			t.Errorf("Keep(%q) succeeded, want the weak or malformed password rejected", weak)
		}
	}
}

func FuzzSCRAM(f *testing.F) {
	f.Add("SCRAM-SHA-256\x00\x00\x00\x00\x0an,,n=,r=ab", "c=biws,r=ab,p="+strings.Repeat("A", 43)+"=")
	f.Add("SCRAM-SHA-256\x00\xff\xff\xff\xff", "")
	p, err := pgport.Keep(persistentPassword)
	if err != nil {
		f.Fatal(err)
	}

	f.Fuzz(func(t *testing.T, first, final string) {
		if _, _, conn := accept(p, startup+message("p", first)+message("p", final)); conn != nil {
			t.Error("fuzzed SCRAM messages were accepted, want the login refused")
		}
	})
}
