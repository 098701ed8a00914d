// Package postgres is the gateway for postgres:// routes. It logs in to the database on the user's behalf,
// relays messages unchanged, and records statements (docs/postgresql.md).
//
// It maintains these invariants:
//   - The database password never reaches the user.
//   - A message that can run code reaches the database only after its record is on disk. Results are recorded
//     asynchronously.
//   - Rows, long parameters and COPY data are streamed rather than held in memory.
//   - If a connection ends while a statement is running, the statement is canceled.
//   - A statement that the gateway still holds when the user cancels does not run.
//
// The gateway does not parse SQL, and leaves role privileges to the database
// (docs/decisions/0063-a-statement-is-recorded-before-it-runs.md).
package postgres

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

const (
	loginWithin = time.Minute     // login timeout, measured from when the tunnel opens
	endWithin   = 5 * time.Second // timeout for the final message and for a cancel request
)

// connection is a user's connection to a database through the gateway.
type connection struct {
	*gateway.Stream
	gateway  *Gateway
	recorder *recording.Recorder
	queue    *queue
	requests requests
	answers  answers
	server   net.Conn // Server, wrapped in TLS if the route uses it
	key      []byte   // the database's cancel key for this connection

	resending sync.WaitGroup // tracks the resendCancel goroutines
}

// Serve serves one user connection. It is a gateway.Func.
func (g *Gateway) Serve(s *gateway.Stream) error {
	c := &connection{Stream: s, gateway: g, recorder: recording.New(s.Permit)}
	defer c.recorder.Close()
	defer func() { g.open.CompareAndDelete(cancelKey{s.Route.Name, string(c.key)}, c) }()
	c.queue = newQueue(c.recorder, s.Quota, s.Idle)
	in := newInbox(s.Permit.Context(), s.Quota)
	c.requests = requests{inbox: in, recorder: c.recorder, queue: c.queue, content: s.Permit.RecordsContent(),
		meter: meter{quota: s.Quota}}
	c.requests.in = newReader(in, c.requests.idle)
	var filling sync.WaitGroup
	filling.Go(func() { c.queue.endInput(in.fill(s.Client)) })
	defer filling.Wait()
	defer c.stopReading()

	s.Idle.Begin()
	err := c.open()
	s.Idle.End()
	if err != nil || c.server == nil {
		return c.reportEnd(err)
	}
	return c.relay()
}

func (c *connection) stopReading() {
	c.requests.inbox.close()
	_ = c.Client.SetReadDeadline(time.Now())
}

// relay relays messages in both directions until either side closes or the user's access ends.
func (c *connection) relay() error {
	// Close with a TCP reset, which makes the database fail at its next write. After a graceful close, it would
	// continue with the statements queued behind the canceled one.
	setLinger(c.Server, 0)
	c.requests.out = bufio.NewWriterSize(serverWriter{c.server}, bufferSize)
	c.answers.relaying = true

	var passing sync.WaitGroup
	ended := make(chan error, 2)
	ctx, stop := context.WithCancel(c.Permit.Context())
	c.OnInterrupt(stop)
	passing.Go(func() {
		err := c.requests.run()
		if gateway.IsDisconnect(err) { // let answers read to EOF first, since the server may have sent a reason
			_ = wait.Sleep(ctx, endWithin)
		}
		ended <- err
	})
	passing.Go(func() { ended <- c.answers.run() })
	var err error
	select {
	case err = <-ended:
	case <-ctx.Done():
	}

	stop()
	pending := c.queue.stopSending()
	_ = c.Server.SetWriteDeadline(time.Now())
	c.answers.stop()

	// A slow reader on the user's side must not delay the cancel request.
	var ending sync.WaitGroup
	disconnected, relayed := gateway.IsDisconnect(err), make(chan struct{})
	ending.Go(func() { c.closeServer(pending, disconnected, relayed) })

	c.stopReading()
	_ = c.Client.SetWriteDeadline(time.Now().Add(endWithin))
	passing.Wait()
	whole := c.answers.flushComplete()
	close(relayed)
	if whole {
		err = c.reportEnd(err)
	}

	ending.Wait()
	c.resending.Wait()
	if gateway.IsEnd(err) {
		return nil
	}
	return err
}

// serverWriter writes to the database, and marks write errors for gateway.IsDisconnect.
type serverWriter struct{ conn net.Conn }

func (w serverWriter) Write(p []byte) (int, error) {
	n, err := w.conn.Write(p)
	return n, gateway.MarkDisconnect(err)
}

func setLinger(c net.Conn, seconds int) {
	if tcp, ok := c.(interface{ SetLinger(int) error }); ok {
		_ = tcp.SetLinger(seconds) // it fails only if the connection is closed
	}
}

// reportEnd tells the user why the connection is ending, and returns the reason for the audit log.
func (c *connection) reportEnd(err error) error {
	var message []byte
	var own *refusal
	var known clientError
	switch ended := c.Permit.Err(); {
	case gateway.IsIdleTimeout(ended):
		err, message = ended, pgwire.Fatal(pgwire.IdleSessionTimeout, c.Refusal(ended))
	case ended != nil:
		err, message = ended, pgwire.Fatal(pgwire.AdminShutdown, c.Refusal(ended))
	case errors.As(err, &known):
		message = known.message
	case errors.As(err, &own):
		message = pgwire.Fatal(own.code, fmt.Sprintf("iapmesh: %s (request %s)", own.text, c.RequestID))
	case gateway.IsEnd(err):
		return nil
	case gateway.IsDisconnect(err):
		return err
	default:
		message = pgwire.Fatal(pgwire.ConnectionFailure, c.Refusal(err))
	}

	_ = c.Client.SetWriteDeadline(time.Now().Add(endWithin))
	_, _ = c.Client.Write(message) // the user may have disconnected
	return err
}

// clientError pairs an error with the ErrorResponse to send to the user.
type clientError struct {
	error
	message []byte
}
