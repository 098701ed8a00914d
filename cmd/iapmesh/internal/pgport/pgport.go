// Package pgport keeps other users of a computer away from the port on which "iapmesh connect" waits for
// PostgreSQL's clients. It asks each client for a password, before anything goes to the mesh.
//
// Invariants. The password is never passed on. A request to cancel has none: it passes only
// with the key that the server gave to an open connection. Sizes are checked before anything is read.
//
// It leaves all else to the node (https://www.postgresql.org/docs/18/protocol-flow.html).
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

	"github.com/iapmesh/iapmesh/internal/wire/pgwire"
)

const loginWait = time.Minute

// What a message of the type R asks for.
const (
	authCleartext    = 3
	authSASL         = 10
	authSASLContinue = 11
	authSASLFinal    = 12
)

// Errors of Port.Accept, of which the client has been told.
var (
	ErrPassword = errors.New("wrong password: use the password printed by \"iapmesh connect\" or stored in " +
		"its --password-file")
	ErrProtocol = errors.New("the client does not support PostgreSQL protocol version 3")
)

// Port is what the connections to one port share.
type Port struct {
	Password string
	scram    *verifier // nil: clients send the password as it is
	keys     sync.Map  // of open connections, as strings: what BackendKeyData and CancelRequest have
}

// New makes a Port with a new password.
func New() *Port { return &Port{Password: rand.Text()} }

// Accept reads a client's first message and its password. The Conn begins with that message again. After an
// error, c is closed.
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

// Conn is a client's connection, for a tunnel. Call Finish when that has ended.
type Conn struct {
	io.Reader
	conn net.Conn
	port *Port

	answered bool   // the server has sent something
	greeting []byte // what it has sent of a message, until it has sent its key
	key      string
	keyless  bool // none will come
}

func (c *Conn) logIn() error {
	for range 3 { // a client may ask for both kinds of encryption first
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
				return errors.New("no open connection has this key") // a server does not answer either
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
	answer, err := c.ask(authCleartext, "")
	if err != nil {
		return err
	}
	if subtle.ConstantTimeCompare([]byte(answer), []byte(c.port.Password+"\x00")) != 1 {
		return ErrPassword
	}
	return nil
}

// say sends a message of the type R.
func (c *Conn) say(code uint32, text string) error {
	_, err := c.conn.Write(pgwire.Append(nil, 'R', append(binary.BigEndian.AppendUint32(nil, code), text...)))
	return err
}

// ask is say that returns the client's answer.
func (c *Conn) ask(code uint32, text string) (string, error) {
	if err := c.say(code, text); err != nil {
		return "", err
	}
	kind, answer, err := pgwire.ReadLogin(c.conn)
	if err != nil {
		return "", err // psql leaves here, to ask the user
	}
	if kind != 'p' {
		return "", ErrPassword
	}
	return string(answer), nil
}

// Write passes on what the server sends.
func (c *Conn) Write(b []byte) (int, error) {
	if c.answered = true; c.key == "" && !c.keyless {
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

// CloseWrite says that the server has sent everything.
func (c *Conn) CloseWrite() error {
	if half, ok := c.conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}

// Close ends all reads and writes. The connection stays open for Finish.
func (c *Conn) Close() error { return c.conn.SetDeadline(time.Unix(1, 0)) }

// Finish closes the connection. If the server has sent nothing, the client is told the error, which may be
// nil.
func (c *Conn) Finish(err error) {
	if err != nil && !c.answered {
		c.refuse(pgwire.ConnectionRejected, err)
	}
	c.port.keys.Delete(c.key)
	c.conn.Close()
}

// refuse sends an ErrorResponse with a code of SQLSTATE.
func (c *Conn) refuse(code string, err error) {
	_ = c.conn.SetWriteDeadline(time.Now().Add(loginWait))
	_, _ = c.conn.Write(pgwire.Fatal(code, "iapmesh: "+err.Error())) // the client may have left
}
