package pgport_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/pgport"
)

// fakeClient is a client connection whose input is fixed in advance. It records what the port writes to it.
type fakeClient struct {
	net.Conn
	input    io.Reader
	received bytes.Buffer
	closed   bool
}

func (c *fakeClient) Read(b []byte) (int, error)       { return c.input.Read(b) }
func (c *fakeClient) Write(b []byte) (int, error)      { return c.received.Write(b) }
func (c *fakeClient) SetDeadline(time.Time) error      { return nil }
func (c *fakeClient) SetWriteDeadline(time.Time) error { return nil }
func (c *fakeClient) Close() error                     { c.closed = true; return nil }

func message(kind, body string) string {
	return kind + string(binary.BigEndian.AppendUint32(nil, uint32(4+len(body)))) + body
}

var (
	ssl, gss        = message("", "\x04\xd2\x16\x2f"), message("", "\x04\xd2\x16\x30")
	startup         = message("", "\x00\x03\x00\x02user\x00reader\x00\x00")
	password        = message("p", "secret\x00")
	passwordRequest = message("R", "\x00\x00\x00\x03")
)

func cancel(key string) string { return message("", "\x04\xd2\x16\x2e"+key) }

// accept connects a client that sends the given bytes. It returns the bytes that the port forwards, which
// are empty if the client is refused.
func accept(p *pgport.Port, says string) (passed string, c *fakeClient, conn *pgport.Conn) {
	c = &fakeClient{input: strings.NewReader(says)}
	conn, err := p.Accept(c)
	if err != nil {
		return "", c, nil
	}
	all, _ := io.ReadAll(conn)
	return string(all), c, conn
}

func TestPortForwardsOnlyAfterCorrectPassword(t *testing.T) {
	t.Parallel()
	const wrongPassword, protocolViolation = "C28P01\x00Miapmesh: wrong password", "C08P01\x00"
	for name, tc := range map[string]struct{ says, passed, gets string }{
		"the password":     {startup + password + "more", startup + "more", passwordRequest},
		"after encryption": {gss + ssl + startup + password, startup, "NN" + passwordRequest},
		"another one":      {startup + message("p", "Secret\x00"), "", wrongPassword},
		"its beginning":    {startup + message("p", "sec"), "", wrongPassword},
		"an empty one":     {startup + message("p", ""), "", wrongPassword},
		"a query":          {startup + message("Q", "secret\x00"), "", wrongPassword},
		"none":             {startup, "", passwordRequest},
		"a huge one":       {startup + "p\x7f\xff\xff\xff", "", protocolViolation},
		"a browser":        {"GET / HTTP/1.1\r\n\r\n", "", protocolViolation},
		"too short":        {message("", "\x00"), "", protocolViolation},
		"version 2":        {message("", "\x00\x02\x00\x00") + password, "", protocolViolation},
		"no end":           {ssl + ssl + ssl + startup + password, "", protocolViolation},
	} {
		passed, c, _ := accept(&pgport.Port{Password: "secret"}, tc.says)
		if passed != tc.passed || !strings.Contains(c.received.String(), tc.gets) || c.closed != (passed == "") {
			t.Errorf("%s: forwarded %q, client received %q, closed = %v; want %q forwarded, a reply containing %q, and a close only if nothing is forwarded",
				name, passed, c.received.String(), c.closed, tc.passed, tc.gets)
		}
	}

	if a, b := pgport.New().Password, pgport.New().Password; a == b || len(a) < 20 {
		t.Errorf("generated passwords = %q and %q, want two different ones of at least 20 characters", a, b)
	}
}

func TestCancelRequestRequiresKeyOfOpenConnection(t *testing.T) {
	t.Parallel()
	p, key := &pgport.Port{Password: "secret"}, "1234"+strings.Repeat("k", 32)
	_, c, conn := accept(p, startup+password)
	greeting := message("R", "\x00\x00\x00\x00") + message("S", "K\x00v\x00") + message("K", key) + message("Z", "I")
	for part := range slices.Chunk([]byte(greeting), 3) {
		_, _ = conn.Write(part)
	}

	for says, want := range map[string]string{
		cancel(key) + startup: cancel(key), ssl + cancel(key): cancel(key), cancel(key[:8]): "", cancel(""): "",
	} {
		if passed, _, _ := accept(p, says); passed != want {
			t.Errorf("client sends %q: forwarded %q, want %q", says, passed, want)
		}
	}

	conn.Finish(errors.New("it would follow a part of a message"))
	if passed, _, _ := accept(p, cancel(key)); passed != "" || c.received.String() != passwordRequest+greeting {
		t.Errorf("after Finish: forwarded %q, client received %q; want no cancel request forwarded, and only the password request and greeting received",
			passed, c.received.String())
	}
}

func FuzzPort(f *testing.F) {
	f.Add(ssl+startup+password, []byte(message("K", "12345678")))
	f.Add(cancel("12345678"), []byte("Z"))
	f.Fuzz(func(t *testing.T, says string, answer []byte) {
		_, c, conn := accept(&pgport.Port{Password: "secret"}, says)
		if conn == nil {
			return
		}
		if !strings.Contains(says, password) {
			t.Errorf("input %q was accepted without the password", says)
		}

		for part := range slices.Chunk(answer, 7) {
			_, _ = conn.Write(part)
		}
		if conn.Finish(nil); !bytes.HasSuffix(c.received.Bytes(), answer) {
			t.Errorf("client received %q, want it to end with the server's answer %q", c.received.Bytes(), answer)
		}
	})
}
