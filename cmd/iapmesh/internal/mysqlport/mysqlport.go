// Package mysqlport protects the local MySQL port of "iapmesh connect" from other users of the machine. In
// the MySQL protocol the server speaks first, and clients depend on its greeting. The tunnel therefore opens
// immediately, and the port checks its password after the server's greeting.
//
// No client data is sent to the mesh until the client has authenticated, and the client's password proof is
// never forwarded. The node handles the rest of the protocol.
package mysqlport

import (
	"bytes"
	"crypto/subtle"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

const loginWait = time.Minute

// Port implements tunnel.Guard. The password must not be empty.
type Port struct{ Password string }

// Credentials implements tunnel.Guard.
func (p *Port) Credentials() string { return "Password: " + p.Password }

// Environment implements tunnel.Guard.
func (p *Port) Environment() tunnel.Environment {
	return tunnel.Environment{Set: []string{"MYSQL_PWD=" + p.Password}}
}

// At returns the environment variables that point MySQL clients at an address.
func At(host, port string) tunnel.Environment {
	return tunnel.Environment{Set: []string{"MYSQL_HOST=" + host, "MYSQL_TCP_PORT=" + port}}
}

// Admit implements tunnel.Guard. The client's login happens during the first Read on the returned connection.
func (p *Port) Admit(c net.Conn) (tunnel.Guarded, error) {
	return &conn{client: c, password: p.Password, x: mysqlwire.Exchange{ReadWriter: c},
		greeted: make(chan *mysqlwire.Greeting, 1), closed: make(chan struct{})}, nil
}

// stage is a connection's progress through the login.
type stage int

const (
	beforeGreeting stage = iota
	beforeAnswer         // waiting for the node's response to the login
	afterLogin           // the login has succeeded or failed
)

// conn wraps a client's connection for use by a tunnel.
type conn struct {
	client   net.Conn
	password string
	greeted  chan *mysqlwire.Greeting
	closed   chan struct{}
	closing  sync.Once

	from io.Reader // nil before the login; used only by Read

	mu      sync.Mutex // held for the whole login
	x       mysqlwire.Exchange
	stage   stage
	partial []byte // buffers an incomplete packet from the node during the login
}

var errPassword = mysqlwire.AccessDenied.With(
	"wrong password: use the password printed by \"iapmesh connect\" or stored in its --password-file")

// Read returns the client's data, starting with its login packet with the password proof removed.
func (c *conn) Read(b []byte) (int, error) {
	if c.from == nil {
		select {
		case g := <-c.greeted:
			// On failure, a clean EOF lets the node close its server connection gracefully.
			c.from = bytes.NewReader(nil)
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

// check sends the greeting to the client with a fresh nonce, and verifies the client's password proof. The
// caller must hold c.mu.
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

	// Switch methods if needed, because a client that prefers another authentication method sends no proof at
	// first.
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

// Write forwards data from the node to the client. The node's first two packets are part of the login, and
// are renumbered with the sequence numbers that the client expects.
func (c *conn) Write(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stage == afterLogin {
		return c.client.Write(b)
	}

	c.partial = append(c.partial, b...)
	for c.stage != afterLogin && len(c.partial) >= mysqlwire.HeaderSize {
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

		c.stage = afterLogin
		if err := c.x.Send(payload); err != nil {
			return 0, err
		}
	}

	if c.stage != afterLogin || len(c.partial) == 0 {
		return len(b), nil
	}
	_, err := c.client.Write(c.partial)
	c.partial = nil
	return len(b), err
}

// CloseWrite signals to the client that the node has finished sending.
func (c *conn) CloseWrite() error {
	c.closing.Do(func() { close(c.closed) })
	if half, ok := c.client.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}

// Close aborts all reads and writes, but leaves the connection open for Finish.
func (c *conn) Close() error {
	c.closing.Do(func() { close(c.closed) })
	return c.client.SetDeadline(time.Unix(1, 0))
}

// Reset implements tunnel.Resetter. After a TCP reset, the client cannot send its next statement, so it knows
// that it can safely reconnect and retry (error 2006). After a graceful close, it would send the statement
// and get no response (error 2013).
func (c *conn) Reset() {
	if tcp, ok := c.client.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0) // fails only if the connection is closed
	}
}

// Finish implements tunnel.Guarded.
func (c *conn) Finish(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		// If the connection is closed, the write fails anyway.
		_ = c.client.SetWriteDeadline(time.Now().Add(loginWait))
		c.refuse(mysqlwire.Unknown.With(err.Error()))
	}
	c.client.Close()
}

// refuse fails the login with an error, unless the login has already finished. The caller must hold c.mu.
func (c *conn) refuse(why *mysqlwire.Error) {
	if c.stage == afterLogin {
		return
	}
	reply := why.With("iapmesh: " + why.Message)
	if c.x.Next == 0 { // an error sent in place of the greeting has no SQL state
		reply.State = ""
	}
	c.stage = afterLogin
	_ = c.x.Send(reply.Payload()) // the client may have disconnected
}
