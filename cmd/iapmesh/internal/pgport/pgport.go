// Package pgport protects the local PostgreSQL port of "iapmesh connect" from other users of the machine. It
// requires a password from each client before sending anything to the mesh.
//
// The password is never forwarded. A cancel request carries no password, so it is forwarded only if it has
// the key that the server issued to an open connection. Message sizes are checked before a message is read.
//
// The node handles the rest of the protocol (https://www.postgresql.org/docs/18/protocol-flow.html).
package pgport

import (
	"bytes"
	"crypto/rand"
	"crypto/subtle"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
)

const loginWait = time.Minute

// Request codes in an Authentication ('R') message.
const (
	authCleartext    = 3
	authSASL         = 10
	authSASLContinue = 11
	authSASLFinal    = 12
)

// Errors that Port.Accept returns after reporting them to the client.
var (
	ErrPassword = errors.New("wrong password: use the password printed by \"iapmesh connect\" or stored in " +
		"its --password-file")
	ErrProtocol = errors.New("the client does not support PostgreSQL protocol version 3")
)

// Port holds the state shared by the connections to one port.
type Port struct {
	Password string
	scram    *verifier // if nil, clients send the password in cleartext
	keys     sync.Map  // set of the open connections' cancel keys (BackendKeyData), as strings
}

// New returns a Port with a random password.
func New() *Port { return &Port{Password: rand.Text()} }

// Accept reads a client's startup message and checks its password. Reading from the returned Conn starts with
// that startup message. On error, Accept closes c.
func (p *Port) Accept(c net.Conn) (*Conn, error) {
	conn := &Conn{conn: c, port: p}
	_ = c.SetDeadline(time.Now().Add(loginWait)) // a closed connection fails below
	if err := conn.logIn(); err != nil {
		if errors.As(err, new(*pgwire.LengthError)) {
			err = ErrProtocol
		}
		switch {
		case errors.Is(err, ErrPassword):
			conn.refuse(pgwire.InvalidPassword, err)
		case errors.Is(err, ErrProtocol):
			conn.refuse(pgwire.ProtocolViolation, err)
		}
		c.Close()
		return nil, err
	}
	_ = c.SetDeadline(time.Time{})
	return conn, nil
}

// Conn wraps a client's connection for use by a tunnel. Call Finish when the tunnel has closed.
type Conn struct {
	io.Reader
	conn net.Conn
	port *Port

	answered bool   // whether the server has sent any data
	greeting []byte // buffers a partial server message until the cancel key arrives
	key      string
	keyless  bool // whether the server will never send a cancel key
}

func (c *Conn) logIn() error {
	for range 3 { // a client may request TLS and GSS encryption before the startup message
		first, code, err := pgwire.ReadFirst(c.conn)
		if err != nil {
			return err
		}
		switch {
		case code == pgwire.TLSRequest || code == pgwire.GSSRequest:
			if _, err := c.conn.Write([]byte{'N'}); err != nil {
				return err
			}
		case code == pgwire.CancelRequest:
			if _, known := c.port.keys.Load(string(first[8:])); !known {
				return errors.New("no open connection has this key") // like a real server, send no response
			}
			c.Reader, c.answered = bytes.NewReader(first), true
			return nil
		case code>>16 == 3:
			c.Reader = io.MultiReader(bytes.NewReader(first), c.conn)
			return c.askForPassword()
		default:
			return ErrProtocol
		}
	}
	return ErrProtocol
}

func (c *Conn) askForPassword() error {
	if c.port.scram != nil {
		return c.askForProof(c.port.scram)
	}
	answer, err := c.challenge(authCleartext, "")
	if err != nil {
		return err
	}
	if subtle.ConstantTimeCompare([]byte(answer), []byte(c.port.Password+"\x00")) != 1 {
		return ErrPassword
	}
	return nil
}

// sendAuth sends an Authentication ('R') message.
func (c *Conn) sendAuth(code uint32, text string) error {
	_, err := c.conn.Write(pgwire.Append(nil, 'R', append(binary.BigEndian.AppendUint32(nil, code), text...)))
	return err
}

// challenge sends an Authentication message and returns the client's response.
func (c *Conn) challenge(code uint32, text string) (string, error) {
	if err := c.sendAuth(code, text); err != nil {
		return "", err
	}
	kind, answer, err := pgwire.ReadLogin(c.conn)
	if err != nil {
		return "", err // psql disconnects here to prompt for the password
	}
	if kind != 'p' {
		return "", ErrPassword
	}
	return string(answer), nil
}

// Write forwards data from the server to the client.
func (c *Conn) Write(b []byte) (int, error) {
	c.answered = true
	if c.key == "" && !c.keyless {
		c.findKey(b)
	}
	return c.conn.Write(b)
}

// findKey looks for BackendKeyData, which comes before the first ReadyForQuery.
func (c *Conn) findKey(b []byte) {
	for c.greeting = append(c.greeting, b...); len(c.greeting) >= pgwire.HeaderSize; {
		kind, size := pgwire.Header(c.greeting)
		switch {
		case kind == 'Z' || size < pgwire.HeaderSize || size > 1+pgwire.MaxLogin:
			c.greeting, c.keyless = nil, true
		case len(c.greeting) < int(size):
			return
		case kind == 'K' && size > pgwire.HeaderSize:
			c.greeting, c.key = nil, string(c.greeting[pgwire.HeaderSize:size])
			c.port.keys.Store(c.key, nil)
		default:
			c.greeting = c.greeting[size:]
		}
	}
}

// CloseWrite signals to the client that the server has finished sending.
func (c *Conn) CloseWrite() error {
	if half, ok := c.conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}

// Close aborts all reads and writes, but leaves the connection open for Finish.
func (c *Conn) Close() error { return c.conn.SetDeadline(time.Unix(1, 0)) }

// Finish closes the connection. If err is not nil and the server has sent nothing, it first reports err to
// the client.
func (c *Conn) Finish(err error) {
	if err != nil && !c.answered {
		c.refuse(pgwire.ConnectionRejected, err)
	}
	c.port.keys.Delete(c.key)
	c.conn.Close()
}

// refuse sends an ErrorResponse with the given SQLSTATE code.
func (c *Conn) refuse(code string, err error) {
	_ = c.conn.SetWriteDeadline(time.Now().Add(loginWait))
	_, _ = c.conn.Write(pgwire.Fatal(code, "iapmesh: "+err.Error())) // the client may have disconnected
}
