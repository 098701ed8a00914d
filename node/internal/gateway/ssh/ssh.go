// Package ssh is the gateway of routes with ssh:// (docs/ssh.md). To the user's program it is an SSH server
// that asks for no credential, because the tunnel has proved who calls. To the real server it is a client
// with a certificate for the account that the gate allows.
//
// Invariants. The server gets a login only after the account is allowed, and a command, a subsystem or a
// forwarding only after its record is on disk. The user gets recorded output only after its record is on
// disk. Channels and requests that are not named here are refused, from both sides.
//
// It leaves the keys to node/internal/sshca, and what an account may do to the server.
package ssh

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

const (
	handshakeWait = 30 * time.Second       // for the user's program to name the account
	loginWait     = 10 * time.Second       // for the server to accept the certificate
	sayWait       = 500 * time.Millisecond // for the user's program to take the line that says why it all ends

	maxChannels = 64 // of one connection, at one time

	// OpenSSH sends endOfWrite only to a version that begins with its name. Without that request,
	// `ssh host yes | head` never ends.
	version = "SSH-2.0-OpenSSH_compatible iapmesh"
)

// Keys are those of the node. Users are shown their errors.
type Keys struct {
	Host func() (ssh.Signer, error) // which the user's program checks
	CA   func() (ssh.Signer, error) // which the server trusts
}

// connection is one of a user, and the one to the server that belongs to it.
type connection struct {
	*gateway.Stream
	keys     Keys
	recorder *recording.Recorder
	upstream ssh.Conn // nil before the login

	ctx     context.Context
	fail    context.CancelCauseFunc // ends the connection, because something is not recorded
	running sync.WaitGroup
}

// Serve is a gateway.Func, but for the keys.
func Serve(s *gateway.Stream, keys Keys) error {
	c := &connection{Stream: s, keys: keys, recorder: recording.New(s.Permit)}
	c.ctx, c.fail = context.WithCancelCause(s.Permit.Context())
	defer c.fail(nil)
	defer context.AfterFunc(c.ctx, func() {
		s.Server.Close()
		time.AfterFunc(sayWait, func() { s.Client.Close() })
	})()
	err := c.serve()
	s.Server.Close()
	s.Client.Close()
	c.running.Wait()
	c.recorder.Close()
	if ended := c.ended(); !errors.Is(ended, context.Canceled) {
		return cmp.Or(ended, err)
	}
	return err
}

// ended says why nothing may pass any more; nil while it may.
func (c *connection) ended() error { return cmp.Or(c.Permit.Err(), context.Cause(c.ctx)) }

// line is a sentence for the user, in the form of Stream.Refusal.
func (c *connection) line(format string, args ...any) string {
	return "iapmesh: " + fmt.Sprintf(format, args...) + " (request " + c.RequestID + ")"
}

func (c *connection) serve() error {
	_ = c.Client.SetDeadline(time.Now().Add(handshakeWait))
	hostKey, err := c.keys.Host()
	if err != nil {
		c.disconnect(c.line("%v", err))
		return err
	}
	var refused error
	cfg := &ssh.ServerConfig{
		// The client chooses. OpenSSH would take ChaCha20 or CTR first, which cost a node several times more.
		Config:        algorithms(ssh.CipherAES128GCM, ssh.CipherAES256GCM),
		ServerVersion: version,
		NoClientAuth:  true,
		// No other method is offered, so the first refusal ends the connection.
		NoClientAuthCallback: func(user ssh.ConnMetadata) (*ssh.Permissions, error) {
			_ = c.Client.SetDeadline(time.Time{})
			var line string
			if line, refused = c.logIn(user.User()); refused == nil {
				return nil, nil
			}
			_ = c.Client.SetDeadline(time.Now().Add(loginWait))
			return nil, &ssh.BannerError{Err: refused, Message: line + "\n"}
		},
	}
	cfg.AddHostKey(hostKey)
	user, opened, requests, err := ssh.NewServerConn(&wholePackets{Conn: c.Client}, cfg)
	if err != nil {
		return cmp.Or(refused, broken("handshake with the user's program", err))
	}
	c.running.Go(func() { ssh.DiscardRequests(requests) }) // such as for -R. A keep-alive takes any reply
	return c.serveChannels(user, opened)
}

// wholePackets joins the two writes that the library makes of a large packet: each would be a message of the
// tunnel, on every node of its way. The first is as long as the library's buffer, and begins with the length
// of the packet, which AES-GCM does not encrypt.
type wholePackets struct {
	net.Conn
	held []byte
}

func (w *wholePackets) Write(b []byte) (int, error) {
	const first = 4096
	if len(w.held) == 0 && (len(b) != first || binary.BigEndian.Uint32(b) <= first-4) {
		return w.Conn.Write(b)
	}
	if w.held = append(w.held, b...); len(w.held) == first {
		return len(b), nil
	}
	_, err := w.Conn.Write(w.held)
	w.held = w.held[:0]
	return len(b), err
}

// algorithms has none with SHA-1. Without ciphers, it has all that are safe.
func algorithms(ciphers ...string) ssh.Config {
	safe := ssh.SupportedAlgorithms()
	return ssh.Config{KeyExchanges: safe.KeyExchanges, MACs: safe.MACs, Ciphers: ciphers}
}

// disconnect says why there will be no key exchange (RFC 4253, sections 6 and 11.1).
func (c *connection) disconnect(line string) {
	const serviceNotAvailable = 7
	payload := ssh.Marshal(struct {
		Reason            uint32 `sshtype:"1"`
		Message, Language string
	}{Reason: serviceNotAvailable, Message: line})
	padding := 16 - (5+len(payload))%8
	packet := binary.BigEndian.AppendUint32([]byte(version+"\r\n"), uint32(1+len(payload)+padding))
	packet = append(append(packet, byte(padding)), payload...)
	_, _ = c.Client.Write(append(packet, make([]byte, padding)...))
}

// serveChannels returns when the server's connection has ended, and all its output has been passed on.
func (c *connection) serveChannels(user ssh.Conn, opened <-chan ssh.NewChannel) (err error) {
	lost, closed := make(chan error, 1), make(chan struct{})
	c.running.Go(func() { lost <- c.upstream.Wait() })
	for open, count := 0, 0; open > 0 || lost != nil; {
		select {
		case asked, ok := <-opened:
			switch {
			case !ok:
				opened, err = nil, cmp.Or(err, broken("read from the user's program", user.Wait()))
				c.Server.Close()
			case open == maxChannels:
				_ = asked.Reject(ssh.ResourceShortage,
					c.line("A connection can have %d channels at once. Open another connection.", maxChannels))
			default:
				open, count = open+1, count+1
				ch := &channel{connection: c, number: count, isSession: asked.ChannelType() == "session"}
				c.running.Go(func() {
					ch.serve(asked)
					closed <- struct{}{}
				})
			}
		case <-closed:
			open--
		case why := <-lost:
			lost, err = nil, cmp.Or(err, broken("read from the server", why))
		}
	}
	if opened != nil {
		c.running.Go(func() { rejectAll(opened) })
	}
	return err
}

func rejectAll(opened <-chan ssh.NewChannel) {
	for asked := range opened {
		_ = asked.Reject(ssh.Prohibited, "iapmesh opens no such channel")
	}
}

// broken is nil if a connection has ended as connections do.
func broken(doing string, err error) error {
	// The library does not export the type of SSH_MSG_DISCONNECT. Reason 11 is "by application".
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrClosedPipe) || errors.Is(err, net.ErrClosed) ||
		strings.HasPrefix(err.Error(), "ssh: disconnect, reason 11:") {
		return nil
	}
	return fmt.Errorf("%s: %w", doing, err)
}
