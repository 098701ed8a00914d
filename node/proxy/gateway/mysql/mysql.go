// Package mysql is the gateway for mysql:// routes, to MySQL and MariaDB. It logs in to the database for the
// user, forwards commands unchanged, and records statements (docs/mysql.md).
//
// Invariants. The database's password never reaches the user. The database receives only allowlisted
// commands, one at a time, and a command that can run code is forwarded only after its full text is on disk.
// Rows are not held in memory. If a connection ends while a statement is running, the statement is killed.
// The gateway sends KILL only to a server that it has verified to have the connection. An unverified server
// never receives a password.
//
// The database decides what an account may do. The gateway does not parse SQL
// (docs/decisions/0063-a-statement-is-recorded-before-it-runs.md).
package mysql

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

const (
	endWithin  = 5 * time.Second // timeout for the last packet, and for KILL
	bufferSize = 32 << 10
)

// connection is a user's connection through the gateway.
type connection struct {
	*gateway.Stream
	gateway  *Gateway
	recorder *recording.Recorder
	user     mysqlwire.Exchange // wraps Client until the login is complete
	server   *server
	account  credential
	session  *session // set after the login
}

// Serve is a gateway.Func.
func (g *Gateway) Serve(s *gateway.Stream) error {
	c := &connection{Stream: s, gateway: g, recorder: recording.New(s.Permit),
		user: mysqlwire.Exchange{ReadWriter: s.Client}}
	defer c.recorder.Close()

	s.Idle.Begin()
	err := c.open()
	s.Idle.End()
	if err != nil {
		return c.sendError(err, c.user.Next)
	}
	return c.relay()
}

// relay forwards commands and responses until either side disconnects or access ends.
func (c *connection) relay() error {
	ctx, stop := context.WithCancel(c.Permit.Context())
	defer stop()
	answers := &responses{out: bufio.NewWriterSize(c.Client, bufferSize), calls: make(chan *call, 1),
		recorder: c.recorder, withEOF: c.server.withEOF()}
	answers.in = bufio.NewReaderSize(c.server.flushing(answers.out), bufferSize)
	requests := &requests{connection: c, in: bufio.NewReaderSize(c.Client, smallCommand), calls: answers.calls,
		prepared: map[uint32]*prepared{}, progress: newProgress(ctx)}
	defer c.gateway.register(c.session, requests)()

	var passing sync.WaitGroup
	ended := make(chan error, 2)
	passing.Go(func() {
		err := requests.run(ctx)
		if gateway.IsDisconnect(err) { // let the server's error message, if any, be relayed first
			_ = wait.Sleep(ctx, endWithin)
		}
		ended <- err
	})
	passing.Go(func() { ended <- answers.run() })
	var err error
	select {
	case err = <-ended:
	case <-ctx.Done():
	}

	stop()
	c.Server.Close()
	_ = c.Client.SetReadDeadline(time.Now()) // these fail only if the connection is closed
	_ = c.Client.SetWriteDeadline(time.Now().Add(endWithin))
	var killing sync.WaitGroup
	if requests.isRunning() && !c.server.hasEnded.Load() {
		killing.Go(c.killRunning)
	}

	passing.Wait()
	if open := requests.unanswered(); open != nil {
		open.Code = "interrupted"
		open.finish(c.recorder)
	} else if answers.wasIdle && errors.Is(err, syscall.ECONNRESET) {
		// Pass the reset on to the user only for an idle connection, because a reset could discard an error
		// message in transit.
		err = &gateway.Notice{Text: tunnel.ServerReset, Err: err}
	}
	if answers.torn {
		err = cmp.Or(c.Permit.Err(), err)
	} else {
		err = c.sendError(err, cmp.Or(answers.next, requests.next, 1))
	}
	killing.Wait()
	if gateway.IsEnd(err) {
		return nil
	}
	return err
}

// told is an error together with the packet that reports it to the user.
type told struct {
	error
	packet *mysqlwire.Error
}

// own returns an error that originates in the gateway, with a message for the user.
func (c *connection) own(e *mysqlwire.Error) told {
	return told{errors.New(e.Message), e.With(fmt.Sprintf("iapmesh: %s (request %s)", e.Message, c.RequestID))}
}

// sendError tells the user why the connection is ending, and returns the reason for the audit log.
func (c *connection) sendError(err error, sequence byte) error {
	var packet *mysqlwire.Error
	var known told
	switch ended := c.Permit.Err(); {
	case gateway.IsIdleTimeout(ended):
		err, packet = ended, mysqlwire.IdleTimeout.With(c.Refusal(ended))
	case ended != nil:
		err, packet = ended, mysqlwire.Shutdown.With(c.Refusal(ended))
	case errors.As(err, &known):
		packet = known.packet
	case gateway.IsEnd(err):
		return nil
	case gateway.IsDisconnect(err):
		return err
	default:
		packet = mysqlwire.Shutdown.With(c.Refusal(err))
	}

	if c.user.Next == 0 { // an error sent instead of a greeting has no SQL state
		packet.State = ""
	}
	_ = c.Client.SetWriteDeadline(time.Now().Add(endWithin))
	_, _ = c.Client.Write(mysqlwire.Packet(sequence, packet.Payload())) // the user may have disconnected
	return err
}

// setDeadline applies ctx's deadline to a connection, and interrupts its reads and writes when ctx is done.
func setDeadline(ctx context.Context, c net.Conn) (stop func()) {
	deadline, _ := ctx.Deadline()
	_ = c.SetDeadline(deadline) // if the connection is closed, the next read fails
	undo := context.AfterFunc(ctx, func() { _ = c.SetDeadline(time.Now()) })
	return func() {
		undo()
		_ = c.SetDeadline(time.Time{})
	}
}
