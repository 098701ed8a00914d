package postgres

import (
	"bytes"
	"errors"
	"io"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
)

// maxHeld is how many bytes of messages share one fsync when more input is already waiting. It also limits
// how much of a message with parameters is buffered, and is large enough for the format codes plus
// sqllog.MaxParameters.
const maxHeld = 256 << 10

// smallHeld is the message buffer capacity that a connection keeps after an import ends.
const smallHeld = 8 << 10

// idle is called before each read from the inbox. It flushes the held messages unless more can be batched
// with them.
func (r *requests) idle() error {
	switch {
	case r.held.Len() >= maxHeld:
	case !r.inbox.isEmpty():
		return nil
	case !r.due && r.held.Len() < bufferSize: // the rest of the statement can share the fsync
		return nil
	}
	return r.flush()
}

// await flushes the held messages and waits for responses until condition is true.
func (r *requests) await(condition func() bool) error {
	if err := r.flush(); err != nil {
		return err
	}
	return r.queue.await(condition)
}

// isCancelled reports whether a cancel request arrived after the held messages.
func (r *requests) isCancelled() bool {
	_, cancelled := r.inbox.cancelled(r.heldSince)
	return cancelled
}

// flush records the buffered events and then sends the held messages. It is the only path by which a
// statement reaches the database.
func (r *requests) flush() error {
	if err := r.record(); err != nil {
		return err
	}

	// A small batch suggests that an import has ended.
	importEnded := r.held.Len() <= smallHeld && r.inbox.isEmpty()
	for r.queue.hasUnsent() {
		if err := r.awaitTurn(); err != nil {
			return err
		}
		if err := r.queue.await(r.queue.isResumed); err != nil {
			return err
		}
		if !r.replaced && r.isCancelled() {
			r.replaceHeld()
		}
		if err := r.sendPart(); err != nil {
			return err
		}
	}

	if r.held.Cap() > 4*maxHeld || r.held.Cap() > smallHeld && (importEnded || r.meter.isTight()) {
		r.held = bytes.Buffer{}
	}
	if err := r.count(); err != nil {
		return err
	}
	return r.out.Flush()
}

// record writes the buffered events to the audit log. It returns nil once they are on disk, or if their
// messages were canceled.
func (r *requests) record() error {
	events, fresh := r.events, r.fresh
	r.events, r.fresh, r.due = nil, nil, false
	r.counted, r.eventBytes = 0, 0
	r.parsed, r.parse, r.batch = nil, nil, batch{}
	if len(events) == 0 {
		return nil
	}
	if ctx, cancelled := r.inbox.cancelled(r.heldSince); !cancelled {
		err := r.recorder.Events(ctx, events...)
		if !errors.Is(err, errCancelled) || !r.isCancelled() {
			return err
		}
	}
	for _, s := range fresh {
		// Record no result for a canceled statement. Results do not wait for the user's audit budget, so a user
		// could otherwise use them to bypass it.
		s.done = true
	}
	return nil
}

// sendPart sends some of the held messages. The rest can still be stopped by a cancel request.
func (r *requests) sendPart() error {
	size, last, err := r.queue.send(bufferSize)
	if err != nil {
		return err
	}
	part := r.held.Next(size)
	if last.size <= bufferSize || isOpen(last.kind) {
		_, err := r.out.Write(part)
		return err
	}
	if _, err := r.out.Write(part[:size-1]); err != nil {
		return err
	}
	return r.sendLastByte(last.kind, part[size-1])
}

// sendRest sends a message whose first part is held, and streams the remainder as it arrives.
func (r *requests) sendRest(kind byte, rest int64) error {
	if err := r.flush(); err != nil {
		return err
	}
	if r.replaced {
		return r.in.copyTo(io.Discard, rest)
	}
	if err := r.in.copyTo(r.out, rest-1); err != nil {
		return err
	}
	last, err := r.in.ReadByte()
	if err != nil {
		return err
	}
	r.due = true
	return r.sendLastByte(kind, last)
}

// sendLastByte sends the last byte of a long message. The database ignores cancel requests until it has that
// byte.
func (r *requests) sendLastByte(kind, last byte) error {
	if err := r.out.Flush(); err != nil {
		return err
	}
	if err := r.queue.await(r.queue.isResumed); err != nil {
		return err
	}
	switch {
	case !r.isCancelled():
	case kind == 'Q':
		r.queue.cancelLastSent()
		last = ' ' // the database rejects an unterminated string
	case kind == 'F': // a function call cannot be made to fail by changing its last byte
		return &refusal{pgwire.QueryCanceled, cancelledText}
	}
	return r.out.WriteByte(last)
}
