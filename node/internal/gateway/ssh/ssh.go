// Package ssh is the gateway of routes with ssh:// (docs/ssh.md). To the user's program it is an SSH server
// that needs no credential, because the tunnel has proved who calls. To the real server it is a client
// with a certificate for the account that the gate allows.
//
// Invariants. The server gets a login only after the account is allowed, and a command, a subsystem, a
// forwarding, a request for a file or recorded input only after its record is on disk. The user gets recorded
// output only after its record is on disk. The input of a terminal is never recorded. Channels and requests
// that are not named here are refused, from both sides.
//
// It leaves the keys to node/internal/sshca, and what an account may do to the server.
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

	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

const (
	handshakeWait = 30 * time.Second       // for the user's program to name the account
	loginWait     = 10 * time.Second       // for the server to accept the certificate
	sayWait       = 500 * time.Millisecond // for the user's program to take the line that says why it all ends

	maxChannels = 64 // of one connection, at one time

	keepAlive = "keepalive@openssh.com" // a request that does nothing, and that every server answers

	noSuchChannel = "iapmesh opens no such channel"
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
	// The connections to the server and to the user's program; nil before the login.
	upstream   *client
	downstream ssh.Conn

	offersAgent, listens atomic.Bool // the user has asked for -A, for -R, and may have it
	declined             sync.Map    // by refusal: see decline

	fromUser, fromServer *backlog // they are Client and Server

	ctx     context.Context
	fail    context.CancelCauseFunc // ends the connection, because something is not recorded
	running sync.WaitGroup
}

// Serve is a gateway.Func, but for the keys.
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
		time.AfterFunc(sayWait, func() { s.Client.Close() })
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

// ended says why nothing may pass any more; nil while it may.
func (c *connection) ended() error { return cmp.Or(c.Permit.Err(), context.Cause(c.ctx)) }

// line is a sentence for the user, in the form of Stream.Refusal.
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

// serveRequests serves those of the whole connection. It refuses all but -R, when the server has answered a
// keep-alive. Clients give their keep-alives many names, and take any reply as a sign of the server's life.
func (c *connection) serveRequests(requests <-chan *ssh.Request) {
	for r := range requests {
		c.fromUser.while(func() {
			if r.Type == listenRequest || r.Type == cancelRequest || r.Type == socketRequest {
				c.Idle.Touch()
				_ = r.Reply(c.listen(r))
				return
			}
			_, _, _ = c.upstream.SendRequest(keepAlive, r.WantReply, nil) // serveChannels notices the end
			_ = r.Reply(false, nil)
		})
	}
}

// algorithms has none with SHA-1. Without ciphers, it has all that are safe.
func algorithms(ciphers ...string) ssh.Config {
	safe := ssh.SupportedAlgorithms()
	return ssh.Config{KeyExchanges: safe.KeyExchanges, MACs: safe.MACs, Ciphers: ciphers}
}

// serveChannels returns when the server's connection has ended, and all its output has been passed on.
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
				opened, err = nil, cmp.Or(err, broken("read from the user's program", user.Wait()))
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
		_ = asked.Reject(ssh.Prohibited, noSuchChannel)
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
