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

	"github.com/iapmesh/iapmesh/internal/wire/mysqlwire"
	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/internal/gateway/sqlmask"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

const (
	maxCommand   = 64 << 20 // as max_allowed_packet of MySQL
	smallCommand = 8 << 10  // what a connection keeps of its buffer
	// maxDropped is how much of a larger command is read, so that its sender gets to the error.
	maxDropped = 1 << 30
)

// call is a command, from when it is read to the end of its answer. It belongs to answers between its way
// through the channel and the closing of done.
type call struct {
	sqllog.Result // without a Number, it is not recorded
	answer        shape
	cursor        bool // it may open one
	next          byte // the number of the first packet of its answer
	began         time.Time
	errno         string
	prepares      *prepared // filled by its answer
	done          chan struct{}

	written  chan struct{}      // for a large command: closed when all of it is sent
	kill     *killCommand       // if it is one
	internal *internalAnswer    // if it is a command of the gateway
	idle     *gateway.IdleTimer // if it is activity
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

// requests passes the user's commands to the database, each after the answer to the last one. It reads one
// ahead, and so notices a user who leaves while the database works.
type requests struct {
	*connection
	*progress
	in    *bufio.Reader
	calls chan<- *call

	packets  []byte // the command, without its headers
	reserved int    // of the quota, for packets
	next     byte   // the number of the packet after the command
	number   int    // of the last statement
	prepared map[uint32]*prepared
	latest   *prepared
	masking  sqlmask.Session

	previousSQL string // the beginning of the last statement other than a KILL
}

// run returns nil when the user has said that they leave.
func (r *requests) run(ctx context.Context) error {
	for {
		err := r.read()
		if errors.As(err, new(told)) { // it must follow the answer to the last command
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

// read reads the next command. One with a packet of the largest size goes on in the next.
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
			r.Idle.Begin() // it may arrive slowly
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
	if more := 2*size - r.reserved; size > smallCommand && more > 0 { // to grow, it is copied
		if err := r.Quota.Reserve(more); err != nil {
			return told{err, mysqlwire.TooLarge.With(r.Refusal(err))}
		}
		r.reserved += more
	}
	r.packets = slices.Grow(r.packets, size-len(r.packets))
	return nil
}

// awaitAnswer returns when the user has got the answer to the last command.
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

// pass is the only way for a command to the database: it records first.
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
		if err != nil && !errors.Is(err, errInterrupted) { // then release fails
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
		r.packets = append(r.packets[:0], comPing) // its OK has the session's status, which drivers rely on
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
	default: // the server has not answered a command of the gateway
		return net.ErrClosed
	}
}

// send writes the command in the packets that it came in.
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

// refuse answers a command with an error. The connection goes on, as it would at a server.
func (r *requests) refuse(why string) error {
	if err := r.recorder.Event(eventRefused, map[string]string{"reason": why}); err != nil {
		return err
	}
	_, err := r.Client.Write(mysqlwire.Packet(r.next, r.own(mysqlwire.NotSupported.With(why)).packet.Payload()))
	return err
}
