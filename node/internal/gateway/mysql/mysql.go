// Package mysql is the gateway for mysql:// routes, to MySQL and MariaDB. It logs in to the database for the
// user, passes commands on unchanged, and records statements (docs/mysql.md).
//
// Invariants. The database's password never reaches the user. The database gets only the commands in a table,
// one at a time, and one that can run code only after its whole text is on disk. Rows are not held in memory.
// If a connection ends while the database works, that is killed. The gateway sends KILL only to a server that
// has proved that it has the connection. An unverified server gets no password.
//
// It leaves to the database what an account may do, and parses no SQL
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

	"github.com/iapmesh/iapmesh/internal/tunnel"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/internal/wire/mysqlwire"
	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

const (
	endWithin  = 5 * time.Second // for the last packet, and for KILL
	bufferSize = 32 << 10
)

// connection is one of a user.
type connection struct {
	*gateway.Stream
	gateway  *Gateway
	recorder *recording.Recorder
	user     mysqlwire.Exchange // Client, until the login is over
	server   *server
	account  credential
	session  *session // after the login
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
		return c.tell(err, c.user.Next)
	}
	return c.relay()
}

// relay passes commands and answers on until one side ends, or access does.
func (c *connection) relay() error {
	ctx, stop := context.WithCancel(c.Permit.Context())
	defer stop()
	answers := &answers{out: bufio.NewWriterSize(c.Client, bufferSize), calls: make(chan *call, 1),
		recorder: c.recorder, withEOF: c.server.withEOF()}
	answers.in = bufio.NewReaderSize(c.server.flushing(answers.out), bufferSize)
	requests := &requests{connection: c, in: bufio.NewReaderSize(c.Client, smallCommand), calls: answers.calls,
		prepared: map[uint32]*prepared{}, progress: newProgress(ctx)}
	defer c.gateway.register(c.session, requests)()

	var passing sync.WaitGroup
	ended := make(chan error, 2)
	passing.Go(func() {
		err := requests.run(ctx)
		if gateway.IsDisconnect(err) { // the server may have said why, so answers reads to the end first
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
	_ = c.Client.SetReadDeadline(time.Now()) // these fail only if it is closed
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
		// Only then does the user get the reset, too: it could discard an error message on its way.
		err = &gateway.Notice{Text: tunnel.ServerReset, Err: err}
	}
	if answers.torn {
		err = cmp.Or(c.Permit.Err(), err)
	} else {
		err = c.tell(err, cmp.Or(answers.next, requests.next, 1))
	}
	killing.Wait()
	if gateway.IsEnd(err) {
		return nil
	}
	return err
}

// told is an error with what the user reads.
type told struct {
	error
	packet *mysqlwire.Error
}

// own makes an error of the gateway itself, whose text is for the user.
func (c *connection) own(e *mysqlwire.Error) told {
	return told{errors.New(e.Message), e.With(fmt.Sprintf("iapmesh: %s (request %s)", e.Message, c.RequestID))}
}

// tell says to the user why the connection ends, and returns the reason for the audit log.
func (c *connection) tell(err error, sequence byte) error {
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
	if c.user.Next == 0 { // in the place of a greeting, an error has no state
		packet.State = ""
	}
	_ = c.Client.SetWriteDeadline(time.Now().Add(endWithin))
	_, _ = c.Client.Write(mysqlwire.Packet(sequence, packet.Payload())) // the user may be gone
	return err
}

// setDeadline gives a connection that of a context, and ends its reads and writes with it.
func setDeadline(ctx context.Context, c net.Conn) (stop func()) {
	deadline, _ := ctx.Deadline()
	_ = c.SetDeadline(deadline) // if it is closed, the next read says so
	undo := context.AfterFunc(ctx, func() { _ = c.SetDeadline(time.Now()) })
	return func() {
		undo()
		_ = c.SetDeadline(time.Time{})
	}
}
