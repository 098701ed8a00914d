// Package ssh is the gateway for ssh:// routes (docs/ssh.md). To the user's client it is an SSH server that
// requires no credential, because the tunnel has already authenticated the user. To the real server it is a
// client with a certificate for the account that the gate allows.
//
// It maintains these invariants:
//   - The gateway logs in to the server only after the account is authorized.
//   - A command, subsystem, forwarding request, file request or recorded input reaches the server only after
//     its record is on disk.
//   - Recorded output reaches the user only after its record is on disk.
//   - Terminal input is never recorded.
//   - Channel and request types that this package does not know are refused in both directions.
//
// Keys are managed by node/state/sshca, and the server enforces what an account may do.
package ssh

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

const (
	handshakeWait = 30 * time.Second       // for the client to name the account
	loginWait     = 10 * time.Second       // for the server to accept the certificate
	noticeWait    = 500 * time.Millisecond // for the client to receive the reason for a disconnect

	maxChannels = 64 // concurrent channels per connection

	keepAlive = "keepalive@openssh.com" // a no-op request that every server replies to

	noSuchChannel = "iapmesh opens no such channel"
)

// Keys provides the node's SSH keys. Errors returned by its functions are shown to users.
type Keys struct {
	Host func() (ssh.Signer, error) // the host key that the user's client verifies
	CA   func() (ssh.Signer, error) // the user CA that the server trusts
}

// connection pairs a user's SSH connection with the corresponding connection to the server.
type connection struct {
	*gateway.Stream
	keys     Keys
	recorder *recording.Recorder
	// upstream and downstream are the connections to the server and to the user's client. Both are nil before
	// the login.
	upstream   *client
	downstream ssh.Conn

	offersAgent, listens atomic.Bool // the user requested -A or -R, respectively, and it was allowed
	declined             sync.Map    // set of refusals that decline has already reported

	fromUser, fromServer *backlog // the same connections as Client and Server

	ctx     context.Context
	fail    context.CancelCauseFunc // closes the connection, such as when recording fails
	running sync.WaitGroup
}

// Serve serves one SSH connection. It is a gateway.Func with an additional keys parameter.
func Serve(stream *gateway.Stream, keys Keys) error {
	s := new(*stream)
	c := &connection{Stream: s, keys: keys, recorder: recording.New(s.Permit)}
	c.ctx, c.fail = context.WithCancelCause(s.Permit.Context())
	defer c.fail(nil)

	c.fromUser, c.fromServer = c.newBacklog(s.Client), c.newBacklog(s.Server)
	s.Client, s.Server = c.fromUser, c.fromServer
	defer c.fromUser.release()
	defer c.fromServer.release()
	defer context.AfterFunc(c.ctx, func() {
		s.Server.Close()
		time.AfterFunc(noticeWait, func() { s.Client.Close() })
	})()

	err := c.serve()
	s.Server.Close()
	s.Client.Close()
	if c.upstream != nil {
		rejectAll(c.upstream.opened)
	}
	c.running.Wait()
	c.recorder.Close()

	if ended := c.ended(); !errors.Is(ended, context.Canceled) {
		return cmp.Or(ended, err)
	}
	return err
}

// ended returns the reason why no more data may be forwarded, or nil while the connection is active.
func (c *connection) ended() error { return cmp.Or(c.Permit.Err(), context.Cause(c.ctx)) }

// line formats a message for the user in the same style as Stream.Refusal.
func (c *connection) line(format string, args ...any) string {
	return "iapmesh: " + fmt.Sprintf(format, args...) + " (request " + c.RequestID + ")"
}

func (c *connection) serve() error {
	c.Idle.Begin()
	user, err := c.accept()
	c.Idle.End()
	if user == nil {
		return err
	}
	c.downstream = user
	c.running.Go(func() { c.fromUser.settle(user) })
	c.running.Go(func() { c.fromServer.settle(c.upstream) })
	c.running.Go(func() { c.serveRequests(user.requests) })
	return c.serveChannels(user, user.opened)
}

// serveRequests handles the client's global requests. It serves the requests for remote forwarding (ssh -R).
// For any other request, it sends a keep-alive to the server, waits for the reply, and then refuses the
// request. This is because clients use many different names for keep-alives, and treat any reply as proof
// that the server is alive.
func (c *connection) serveRequests(requests <-chan *ssh.Request) {
	for r := range requests {
		c.fromUser.trackBusy(func() {
			if r.Type == listenRequest || r.Type == cancelRequest || r.Type == socketRequest {
				c.Idle.Touch()
				_ = r.Reply(c.listen(r))
				return
			}
			_, _, _ = c.upstream.SendRequest(keepAlive, r.WantReply, nil) // serveChannels detects a closed connection
			_ = r.Reply(false, nil)
		})
	}
}

// algorithms returns a configuration that excludes SHA-1. If no ciphers are given, all secure ciphers are
// allowed.
func algorithms(ciphers ...string) ssh.Config {
	safe := ssh.SupportedAlgorithms()
	return ssh.Config{KeyExchanges: safe.KeyExchanges, MACs: safe.MACs, Ciphers: ciphers}
}

// serveChannels serves channels until the server connection has ended and all its output has been forwarded.
func (c *connection) serveChannels(user ssh.Conn, opened <-chan ssh.NewChannel) (err error) {
	lost, closed := make(chan error, 1), make(chan struct{})
	c.running.Go(func() { lost <- c.upstream.Wait() })
	open, count, offered := 0, 0, c.upstream.opened

	serve := func(asked ssh.NewChannel, byServer bool) {
		if open == maxChannels {
			_ = asked.Reject(ssh.ResourceShortage,
				c.line("A connection can have at most %d open channels. Open another connection.", maxChannels))
			return
		}
		open, count = open+1, count+1
		ch := &channel{connection: c, number: count, byServer: byServer,
			isSession: !byServer && asked.ChannelType() == "session"}
		c.running.Go(func() { ch.serveCounted(asked, closed) })
	}

	for open > 0 || lost != nil {
		select {
		case asked, ok := <-opened:
			if ok {
				serve(asked, false)
			} else {
				opened, err = nil, cmp.Or(err, unexpectedClose("read from the user's program", user.Wait()))
				c.Server.Close()
			}
		case asked, ok := <-offered:
			if ok {
				serve(asked, true)
			} else {
				offered = nil
			}
		case <-closed:
			open--
		case why := <-lost:
			lost, err = nil, cmp.Or(err, unexpectedClose("read from the server", why))
		}
	}

	if opened != nil {
		c.running.Go(func() { rejectAll(opened) })
	}
	return err
}

func rejectAll(opened <-chan ssh.NewChannel) {
	for asked := range opened {
		_ = asked.Reject(ssh.Prohibited, noSuchChannel)
	}
}

// unexpectedClose returns nil if err indicates a normal disconnect. Otherwise it wraps err with op.
func unexpectedClose(op string, err error) error {
	// The library does not export the type of SSH_MSG_DISCONNECT. Reason 11 is "by application".
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrClosedPipe) || errors.Is(err, net.ErrClosed) ||
		strings.HasPrefix(err.Error(), "ssh: disconnect, reason 11:") {
		return nil
	}
	return fmt.Errorf("%s: %w", op, err)
}
