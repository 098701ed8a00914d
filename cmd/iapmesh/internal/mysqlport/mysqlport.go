// Package mysqlport keeps other users of a computer away from the port on which "iapmesh connect" waits for
// the clients of MySQL. In this protocol the server speaks first, and clients depend on what it says of
// itself. So the tunnel opens at once, and the port asks for its password after the server's greeting.
//
// Invariants. Nothing of a client goes to the mesh before it has proved the password. The proof is never
// passed on.
//
// It leaves all else to the node.
package mysqlport

import (
	"bytes"
	"crypto/subtle"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/tunnel"
	"github.com/iapmesh/iapmesh/internal/wire/mysqlwire"
)

const loginWait = time.Minute

// Port is a tunnel.Guard. The password must not be empty.
type Port struct{ Password string }

// Credentials implements tunnel.Guard.
func (p *Port) Credentials() string { return "Password: " + p.Password }

// Environment implements tunnel.Guard.
func (p *Port) Environment() tunnel.Environment {
	return tunnel.Environment{Set: []string{"MYSQL_PWD=" + p.Password}}
}

// At leads the clients of MySQL to an address.
func At(host, port string) tunnel.Environment {
	return tunnel.Environment{Set: []string{"MYSQL_HOST=" + host, "MYSQL_TCP_PORT=" + port}}
}

// Admit implements tunnel.Guard. The client logs in while the tunnel reads from the result.
func (p *Port) Admit(c net.Conn) (tunnel.Guarded, error) {
	return &conn{client: c, password: p.Password, x: mysqlwire.Exchange{ReadWriter: c},
		greeted: make(chan *mysqlwire.Greeting, 1), closed: make(chan struct{})}, nil
}

// stage says how far a connection is.
type stage int

const (
	beforeGreeting stage = iota
	beforeAnswer         // of the node to the login
	over                 // the login, however it has ended
)

// conn is a client's connection, for a tunnel.
type conn struct {
	client   net.Conn
	password string
	greeted  chan *mysqlwire.Greeting
	closed   chan struct{}
	closing  sync.Once

	from io.Reader // nil before the login; only for Read

	mu      sync.Mutex // held for the whole login
	x       mysqlwire.Exchange
	stage   stage
	partial []byte // of the node's packet, until stage is over
}

var errPassword = mysqlwire.AccessDenied.With(
	"wrong password: use the password printed by \"iapmesh connect\" or stored in its --password-file")

// Read begins with the client's login, without its proof.
func (c *conn) Read(b []byte) (int, error) {
	if c.from == nil {
		select {
		case g := <-c.greeted:
			c.from = bytes.NewReader(nil) // after a failure, an orderly end lets the node say goodbye to the server
			if login, err := c.logIn(g); err == nil {
				c.from = io.MultiReader(bytes.NewReader(mysqlwire.Packet(1, login.Payload())), c.client)
			}
		case <-c.closed:
			return 0, io.EOF
		}
	}
	return c.from.Read(b)
}

func (c *conn) logIn(g *mysqlwire.Greeting) (*mysqlwire.Login, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	late := time.AfterFunc(loginWait, func() { _ = c.Close() })
	defer late.Stop()
	login, err := c.check(g)
	if own, ok := errors.AsType[*mysqlwire.Error](err); ok {
		c.refuse(own)
	}
	return login, err
}

// check greets the client with a nonce of its own, and verifies its proof; mu is held.
func (c *conn) check(g *mysqlwire.Greeting) (*mysqlwire.Login, error) {
	g.Nonce = mysqlwire.NewNonce()
	if err := c.x.Send(g.Payload()); err != nil {
		return nil, err
	}
	payload, err := c.x.Receive()
	if err != nil {
		return nil, err
	}
	login, err := mysqlwire.ParseLogin(payload, g.Capabilities)
	if err != nil {
		return nil, err
	}
	// A client that prefers another method sends no proof at first.
	if login.Capabilities&mysqlwire.PluginAuth != 0 && (!mysqlwire.Knows(login.Method) ||
		login.Method != g.Method && len(login.Proof) == 0) {
		if !mysqlwire.Knows(login.Method) {
			login.Method = g.Method
		}
		if err := c.x.Send(mysqlwire.Switch(login.Method, g.Nonce)); err != nil {
			return nil, err
		}
		if login.Proof, err = c.x.Receive(); err != nil {
			return nil, err
		}
	}
	want := mysqlwire.Prove(login.Method, c.password, g.Nonce)
	if len(want) == 0 || subtle.ConstantTimeCompare(login.Proof, want) != 1 {
		return nil, errPassword
	}
	login.Proof = nil
	if login.Method == mysqlwire.CachingSHA2 {
		err = c.x.Send([]byte{mysqlwire.MoreData, mysqlwire.ProofAccepted})
	}
	return login, err
}

// Write passes on what the node sends. Its first two packets belong to the login, and get the numbers that
// the client expects.
func (c *conn) Write(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stage == over {
		return c.client.Write(b)
	}
	c.partial = append(c.partial, b...)
	for c.stage != over && len(c.partial) >= mysqlwire.HeaderSize {
		size, _ := mysqlwire.Header(c.partial)
		if size > mysqlwire.MaxLogin {
			return 0, mysqlwire.ErrMalformed
		}
		if len(c.partial) < mysqlwire.HeaderSize+size {
			return len(b), nil
		}
		payload := c.partial[mysqlwire.HeaderSize:][:size]
		c.partial = c.partial[mysqlwire.HeaderSize+size:]
		if g, err := mysqlwire.ParseGreeting(payload); c.stage == beforeGreeting && err == nil {
			c.stage = beforeAnswer
			c.greeted <- g
			continue
		}
		c.stage = over
		if err := c.x.Send(payload); err != nil {
			return 0, err
		}
	}
	if c.stage != over || len(c.partial) == 0 {
		return len(b), nil
	}
	_, err := c.client.Write(c.partial)
	c.partial = nil
	return len(b), err
}

// CloseWrite says that the node has sent everything.
func (c *conn) CloseWrite() error {
	c.closing.Do(func() { close(c.closed) })
	if half, ok := c.client.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}

// Close ends all reads and writes. The connection stays open for Finish.
func (c *conn) Close() error {
	c.closing.Do(func() { close(c.closed) })
	return c.client.SetDeadline(time.Unix(1, 0))
}

// Reset implements tunnel.Resetter. After a reset, the client cannot send its next statement, so it knows
// that it may reconnect and repeat it (error 2006). After an orderly close, it sends the statement and gets
// no answer (error 2013).
func (c *conn) Reset() {
	if tcp, ok := c.client.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0) // it fails only if the connection is closed
	}
}

// Finish implements tunnel.Guarded.
func (c *conn) Finish(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		_ = c.client.SetWriteDeadline(time.Now().Add(loginWait)) // if it is closed, the write fails
		c.refuse(mysqlwire.Unknown.With(err.Error()))
	}
	c.client.Close()
}

// refuse ends the login, unless it is over; mu is held.
func (c *conn) refuse(why *mysqlwire.Error) {
	if c.stage == over {
		return
	}
	told := why.With("iapmesh: " + why.Message)
	if c.x.Next == 0 { // in the place of a greeting, an error has no state
		told.State = ""
	}
	c.stage = over
	_ = c.x.Send(told.Payload()) // the client may have left
}
