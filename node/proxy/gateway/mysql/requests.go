package mysql

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqlmask"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

const (
	maxCommand   = 64 << 20 // the same as MySQL's max_allowed_packet
	smallCommand = 8 << 10  // the buffer size that a connection retains between commands
	// maxDropped is how many bytes of an oversized command are read and discarded, so that the client can
	// finish sending and receive the error.
	maxDropped = 1 << 30
)

// call tracks a command from when it is read until its response ends. The responses goroutine owns it from
// when it is sent on the calls channel until done is closed.
type call struct {
	sqllog.Result // not recorded if Number is empty
	answer        shape
	cursor        bool // the command may open a cursor
	next          byte // the sequence number of the first response packet
	began         time.Time
	errno         string
	prepares      *prepared // filled in from the response
	done          chan struct{}

	written  chan struct{}      // for a large command, closed when it has been fully sent
	kill     *killCommand       // set if the command is a KILL
	internal *internalAnswer    // set for the gateway's own commands
	idle     *gateway.IdleTimer // set if the command counts as activity
}

// internalAnswer is the result of readRow.
type internalAnswer struct {
	row []string
	err error
}

func (c *call) markDone() {
	c.idle.End()
	close(c.done)
}

func (c *call) isDone() bool {
	select {
	case <-c.done:
		return true
	default:
		return false
	}
}

// finish records the result.
func (c *call) finish(to *recording.Recorder) {
	if c.Number == "" {
		return
	}
	if !c.began.IsZero() {
		c.Took = time.Since(c.began)
	}
	c.Record(to, map[string]string{"errno": c.errno})

	switch {
	case c.kill == nil:
	case c.Private: // the message could quote a password
		c.kill.record(to, c.Code)
	default:
		c.kill.record(to, cmp.Or(c.Message, c.Code))
	}
}

// requests forwards the user's commands to the database, each after the response to the previous one. It
// reads one command ahead, so it notices if the user disconnects while a statement is running.
type requests struct {
	*connection
	*progress
	in    *bufio.Reader
	calls chan<- *call

	packets  []byte // the command, without its headers
	reserved int    // quota bytes reserved for packets
	next     byte   // the sequence number of the packet after the command
	number   int    // the number of the last statement
	prepared map[uint32]*prepared
	latest   *prepared
	masking  sqlmask.Session

	previousSQL string // the start of the last statement other than a KILL
}

// run forwards commands until an error occurs. It returns nil when the user sends COM_QUIT.
func (r *requests) run(ctx context.Context) error {
	for {
		err := r.read()
		if errors.As(err, new(told)) { // the error must follow the response to the previous command
			return errors.Join(err, r.awaitAnswer(ctx))
		}

		if err == nil {
			err = r.awaitAnswer(ctx)
		}
		if err == nil {
			err = r.pass(ctx)
		}

		if err != nil || r.packets[0] == comQuit {
			return err
		}
		if cap(r.packets) > smallCommand {
			r.Quota.Add(-r.reserved)
			r.packets, r.reserved = nil, 0
		}
	}
}

// read reads the next command. A packet of the maximum size is continued in the next packet.
func (r *requests) read() error {
	r.packets = r.packets[:0]
	var failure error
	var header [mysqlwire.HeaderSize]byte

	for n, total := byte(0), 0; total <= maxDropped; n++ {
		if _, err := io.ReadFull(r.in, header[:]); err != nil {
			return err
		}

		size, sequence := mysqlwire.Header(header[:])
		r.next = sequence + 1
		if total += size; sequence != n || total == 0 {
			return r.own(mysqlwire.OutOfOrder.With("a packet is empty or out of order"))
		}

		if n == 0 && size > smallCommand {
			r.Idle.Begin() // a large command may arrive slowly
			defer r.Idle.End()

			first, err := r.in.Peek(1)
			if err == nil && isStatement(first[0]) {
				r.beginReceiving()
			}
		}

		if failure == nil {
			failure = r.makeRoom(total)
		}

		var err error
		if failure == nil {
			r.packets = r.packets[:total]
			_, err = io.ReadFull(r.in, r.packets[total-size:])
		} else {
			_, err = r.in.Discard(size)
		}
		if err != nil {
			return err
		}

		if size < mysqlwire.MaxPayload {
			break
		}
	}
	return failure
}

func (r *requests) makeRoom(size int) error {
	if size > maxCommand {
		return r.own(mysqlwire.TooLarge.With(fmt.Sprintf("a command can have at most %d MiB", maxCommand>>20)))
	}
	// Reserve double, because growing copies the buffer.
	if more := 2*size - r.reserved; size > smallCommand && more > 0 {
		if err := r.Quota.Reserve(more); err != nil {
			return told{err, mysqlwire.TooLarge.With(r.Refusal(err))}
		}
		r.reserved += more
	}
	r.packets = slices.Grow(r.packets, size-len(r.packets))
	return nil
}

// awaitAnswer waits until the user has received the response to the last command.
func (r *requests) awaitAnswer(ctx context.Context) error {
	r.mu.Lock()
	last := r.last
	r.mu.Unlock()
	if last == nil {
		return nil
	}
	select {
	case <-last.done:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	r.clear()
	if last.prepares != nil && last.Code == "" {
		return r.remember(last.prepares)
	}
	return nil
}

// pass records a command and then forwards it. It is the only path by which the user's commands reach the
// database.
func (r *requests) pass(ctx context.Context) error {
	kind, ok := commands[r.packets[0]]
	if !ok {
		return r.refuse(refusalOf(r.packets[0]))
	}

	c := &call{answer: kind.answer, next: r.next, done: make(chan struct{})}
	if r.packets[0] != comPing {
		c.idle = r.Idle
		c.idle.Begin()
	}
	if len(r.packets) > smallCommand {
		c.written = make(chan struct{})
		defer close(c.written)
	}
	command, isKill := parseKill(r.packets)
	recordCtx, latest := r.hold(c, isStatement(r.packets[0]) && !isKill), r.latest
	var kill *cancellation
	if isKill {
		kill, c.kill = r.beginKill(ctx, command), new(command)
	}

	if kind.record != nil {
		err := kind.record(r, recordCtx, c, r.packets[1:])
		if err != nil && !errors.Is(err, errInterrupted) { // if interrupted, release below returns false
			return err
		}
	}
	if err := r.Permit.Err(); err != nil {
		return err
	}

	c.began = time.Now()
	if !isKill && c.SQL != "" {
		r.previousSQL = c.SQL
	}
	if isKill && !r.deliverKill(ctx, kill) {
		if kill.failure != nil {
			return r.fail(c, r.own(kill.failure).packet)
		}
		// The KILL has already been delivered. Send a ping in its place, so that the user gets an OK packet with
		// the session status, which drivers rely on.
		r.packets = append(r.packets[:0], comPing)
	}
	if !r.release() {
		r.latest = latest
		return r.drop(ctx, c)
	}
	if r.packets[0] == comExecute && r.lacksTypes() {
		return r.fail(c, r.own(mysqlwire.Unknown.With("the parameter types were sent with a cancelled "+
			"execution: bind the parameters again")).packet)
	}

	if c.answer == noAnswer {
		c.markDone()
		return r.send()
	}
	select {
	case r.calls <- c:
		return r.send()
	default: // the server has not responded to one of the gateway's own commands
		return net.ErrClosed
	}
}

// send writes the command to the database, split into the same packets in which it arrived.
func (r *requests) send() error {
	if len(r.packets) <= smallCommand {
		return r.write(mysqlwire.Packet(0, r.packets))
	}
	for rest, n := r.packets, byte(0); ; n++ {
		size := min(len(rest), mysqlwire.MaxPayload)
		if err := r.write(mysqlwire.AppendHeader(nil, size, n)); err != nil {
			return err
		}
		if err := r.write(rest[:size]); err != nil || size < mysqlwire.MaxPayload {
			return err
		}
		rest = rest[size:]
	}
}

func (r *requests) write(data []byte) error {
	_, err := r.server.conn.Write(data)
	return gateway.MarkDisconnect(err)
}

// refuse responds to a command with an error. The connection stays open, as it would with a real server.
func (r *requests) refuse(why string) error {
	if err := r.recorder.Event(eventRefused, map[string]string{"reason": why}); err != nil {
		return err
	}
	_, err := r.Client.Write(mysqlwire.Packet(r.next, r.own(mysqlwire.NotSupported.With(why)).packet.Payload()))
	return err
}
