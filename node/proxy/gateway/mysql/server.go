package mysql

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha1" //nolint:gosec // the protocol has it
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

// credential is the name and password of a database account.
type credential struct{ name, password string }

// server is a connection to the database.
type server struct {
	conn         net.Conn      // the TLS connection, once TLS has started
	ahead        *bufio.Reader // the read buffer underneath TLS
	x            mysqlwire.Exchange
	greeting     *mysqlwire.Greeting
	capabilities mysqlwire.Capabilities // the capabilities sent in the login
	declined     bool                   // see decline
	warned       bool                   // the last result of query had warnings
	hasEnded     atomic.Bool            // the server has closed the connection
}

// errMethod indicates that the account requires an authentication method that the mesh does not support.
var errMethod = fmt.Errorf("the mesh logs in only with %s or %s", mysqlwire.CachingSHA2,
	mysqlwire.NativePassword)

// readAhead is a connection that is read through a buffer.
type readAhead struct {
	net.Conn
	from *bufio.Reader
}

func (r readAhead) Read(p []byte) (int, error) { return r.from.Read(p) }

// greet reads the server's greeting. If the server has refused the connection, the error is a
// *mysqlwire.Error. On success, the connection's read deadline is ctx's deadline.
func greet(ctx context.Context, conn net.Conn) (*server, error) {
	s := &server{ahead: bufio.NewReaderSize(conn, 2*bufferSize)}
	s.conn = readAhead{conn, s.ahead}
	s.x.ReadWriter = s.conn

	const timeToDecline = 200 * time.Millisecond
	greetBy := time.Now().Add(greetWithin)
	deadline, limited := ctx.Deadline()
	if limited && deadline.Add(-timeToDecline).Before(greetBy) {
		greetBy = deadline.Add(-timeToDecline)
	}
	_ = conn.SetReadDeadline(greetBy) // if the connection is closed, the read fails

	payload, err := s.x.Receive()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		s.declineEarly()
	}
	if err != nil {
		return s, err
	}

	_ = conn.SetReadDeadline(deadline)
	s.greeting, err = mysqlwire.ParseGreeting(payload)
	return s, err
}

// withEOF reports whether an EOF follows each list of columns.
func (s *server) withEOF() bool { return s.capabilities&mysqlwire.DeprecateEOF == 0 }

func plainLogin(g *mysqlwire.Greeting) mysqlwire.Login {
	const wanted = mysqlwire.Protocol41 | mysqlwire.SecureLogin | mysqlwire.WithAttributes
	const utf8mb4 = 45
	return mysqlwire.Login{Capabilities: g.Capabilities & wanted, MaxPacket: mysqlwire.MaxLogin,
		Collation: utf8mb4}
}

// logIn logs in and returns the server's OK packet. If the server refuses, the error is a *mysqlwire.Error.
func (s *server) logIn(
	ctx context.Context, config *tls.Config, l mysqlwire.Login, as credential,
) ([]byte, error) {
	l.Capabilities |= mysqlwire.PluginAuth
	if config != nil {
		l.Capabilities |= mysqlwire.TLS
		if err := s.startTLS(ctx, config, l); err != nil {
			return nil, err
		}
	}

	l.Method = s.greeting.Method
	if !mysqlwire.Knows(l.Method) {
		l.Method = mysqlwire.NativePassword
	}
	l.User, l.Proof = as.name, mysqlwire.Prove(l.Method, as.password, s.greeting.Nonce)
	s.capabilities = l.Capabilities
	if err := s.x.Send(l.Payload()); err != nil {
		return nil, err
	}
	return s.authenticate(as.password, config != nil)
}

// startTLS upgrades the connection to TLS. It returns nil only if the server is verified.
func (s *server) startTLS(ctx context.Context, config *tls.Config, l mysqlwire.Login) error {
	if s.greeting.Capabilities&mysqlwire.TLS == 0 {
		s.decline()
		return gateway.ErrNoTLS
	}
	if err := s.x.Send(l.Head()); err != nil {
		return err
	}

	v := &verifier{config: config}
	secured := v.client(s.conn)
	if err := secured.HandshakeContext(ctx); err != nil {
		return err
	}
	s.conn, s.x.ReadWriter = secured, secured

	if v.err != nil { // the login must start with the same fields as the TLS request
		s.declineWith(mysqlwire.Login{Capabilities: l.Capabilities, MaxPacket: l.MaxPacket,
			Collation: l.Collation})
	}
	return v.err
}

// authenticate responds to the server's challenges until the server accepts or refuses the password.
func (s *server) authenticate(password string, encrypted bool) ([]byte, error) {
	const mostQuestions, askForKey = 8, 2
	nonce, awaitsKey := s.greeting.Nonce, false
	for range mostQuestions {
		question, err := s.x.Receive()
		if err != nil {
			return nil, err
		}

		var answer []byte
		switch text := string(question); {
		case text == "":
			return nil, mysqlwire.ErrMalformed
		case question[0] == mysqlwire.OK:
			return question, nil
		case question[0] == mysqlwire.Failure:
			return nil, mysqlwire.ParseError(question)
		case question[0] == mysqlwire.EOF:
			var method string
			if method, nonce = mysqlwire.ParseSwitch(question); !mysqlwire.Knows(method) || nonce == nil {
				return nil, fmt.Errorf("it asks for %.60q, but %w", method, errMethod)
			}
			answer = mysqlwire.Prove(method, password, nonce)
		case awaitsKey && question[0] == mysqlwire.MoreData:
			if answer, err = encrypt(password, nonce, question[1:]); err != nil {
				return nil, err
			}
		case text == string([]byte{mysqlwire.MoreData, mysqlwire.ProofAccepted}):
			continue
		case text != string([]byte{mysqlwire.MoreData, mysqlwire.SendPassword}):
			return nil, fmt.Errorf("it asks for another factor, but %w", errMethod)
		case encrypted: // the server has no cached hash, and needs the password
			answer = append([]byte(password), 0)
		default:
			answer, awaitsKey = []byte{askForKey}, true
		}

		if err := s.x.Send(answer); err != nil {
			return nil, err
		}
	}
	return nil, mysqlwire.ErrMalformed
}

// encrypt encrypts the password with the server's RSA key, for upstreams without TLS. This protects only
// against passive eavesdroppers.
func encrypt(password string, nonce, publicKey []byte) ([]byte, error) {
	blocks := pemtext.Blocks(publicKey)
	if len(blocks) == 0 {
		return nil, mysqlwire.ErrMalformed
	}
	parsed, err := x509.ParsePKIXPublicKey(blocks[0].Bytes)
	key, isRSA := parsed.(*rsa.PublicKey)
	if err != nil || !isRSA {
		return nil, fmt.Errorf("%w: its key is not one of RSA", mysqlwire.ErrMalformed)
	}
	masked := append([]byte(password), 0)
	for i := range masked {
		masked[i] ^= nonce[i%len(nonce)]
	}
	return rsa.EncryptOAEP(sha1.New(), rand.Reader, key, masked, nil) //nolint:gosec // the protocol has it
}

// declinedUser is the account of a login that is meant to fail. It is sent without a password.
const declinedUser = "iapmesh-declined"

// decline responds to the greeting with a login that will fail. Unlike just closing the connection, this does
// not count toward max_connect_errors.
func (s *server) decline() { s.declineWith(plainLogin(s.greeting)) }

// declineEarly is like decline, for a server that hangs before its greeting. The server reads the login when
// it recovers. MySQL counts the handshake as aborted unless the login names a method that it supports.
func (s *server) declineEarly() {
	s.declined = true
	l := mysqlwire.Login{Capabilities: mysqlwire.Protocol41 | mysqlwire.SecureLogin | mysqlwire.PluginAuth,
		User: declinedUser, Method: mysqlwire.CachingSHA2}
	afterSwitch := mysqlwire.Packet(3, nil) // sent in case the server switches to another method

	_ = s.conn.SetWriteDeadline(time.Now().Add(time.Second))
	// The connection is closed in any case.
	_, _ = s.conn.Write(append(mysqlwire.Packet(1, l.Payload()), afterSwitch...))
}

func (s *server) declineWith(l mysqlwire.Login) {
	s.declined = true
	l.User, l.Method = declinedUser, s.greeting.Method
	l.Capabilities |= mysqlwire.PluginAuth
	_ = s.conn.SetDeadline(time.Now().Add(time.Second)) // short, because the user is waiting for the error
	if s.x.Send(l.Payload()) != nil {
		return
	}
	// For an unknown account, MySQL may switch to any of its authentication methods. An empty password is a
	// well-formed response to all of them.
	if question, _ := s.x.Receive(); len(question) > 0 && question[0] == mysqlwire.EOF && s.x.Send(nil) == nil {
		_, _ = s.x.Receive() // the server's refusal
	}
}

// quit sends COM_QUIT and closes the connection, so that the server does not log an aborted connection.
func (s *server) quit() {
	_, _ = s.conn.Write(mysqlwire.Packet(0, []byte{comQuit}))
	s.conn.Close()
}

// flushing returns a reader for the server's responses. Before the reader blocks, it flushes buffered output
// to the user.
func (s *server) flushing(out *bufio.Writer) io.Reader { return flushing{s, out} }

type flushing struct {
	*server
	out *bufio.Writer
}

func (f flushing) Read(p []byte) (int, error) {
	if f.ahead.Buffered() == 0 {
		if err := f.out.Flush(); err != nil {
			return 0, err
		}
	}
	n, err := f.conn.Read(p)
	err = gateway.MarkDisconnect(err)
	if err != nil && gateway.IsDisconnect(err) {
		f.hasEnded.Store(true)
	}
	return n, err
}
