package postgres

import (
	"bytes"
	"errors"

	"github.com/iapmesh/iapmesh/internal/pgwire"
)

// maxHeld is how much shares one sync, if more is there already.
const maxHeld = 256 << 10

// idle is called before each read from the inbox.
func (r *requests) idle() error {
	switch {
	case r.held.Len() >= maxHeld:
	case !r.inbox.isEmpty():
		return nil
	case !r.due && r.held.Len() < bufferSize: // the rest of the statement can share the sync
		return nil
	}
	return r.flush()
}

// await waits for answers, until the queue meets a condition.
func (r *requests) await(condition func() bool) error {
	if err := r.flush(); err != nil {
		return err
	}
	return r.queue.await(condition)
}

// isCancelled reports whether a cancel request came after the messages that are held.
func (r *requests) isCancelled() bool {
	_, cancelled := r.inbox.cancelled(r.heldSince)
	return cancelled
}

// flush is the only way for a statement to the database: it records first.
func (r *requests) flush() error {
	if err := r.record(); err != nil {
		return err
	}
	for replaced := false; r.queue.holds(); {
		if err := r.queue.await(r.queue.isResumed); err != nil {
			return err
		}
		if !replaced && r.isCancelled() {
			r.replaceHeld()
			replaced = true
		}
		if err := r.sendPart(); err != nil {
			return err
		}
	}
	if r.held.Cap() > 4*maxHeld {
		r.held = bytes.Buffer{}
	}
	return r.out.Flush()
}

// record returns nil when the events are on disk, or their messages are cancelled.
func (r *requests) record() error {
	events := r.events
	r.events, r.parsed, r.due = nil, nil, false
	ctx, cancelled := r.inbox.cancelled(r.heldSince)
	if cancelled || len(events) == 0 {
		return nil
	}
	err := r.recorder.Events(ctx, events...)
	if errors.Is(err, errCancelled) && r.isCancelled() {
		return nil
	}
	return err
}

// sendPart sends some of the messages that are held. A cancel request can still reach the others.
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
	return r.conclude(last.kind, part[size-1])
}

// conclude sends the last byte of a long message. Until then, the database ignores cancel requests.
func (r *requests) conclude(kind, last byte) error {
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
		last = ' ' // the database refuses a text without an end
	case kind == 'F': // no last byte makes it fail before it runs
		return &refusal{pgwire.QueryCanceled, cancelledText}
	}
	return r.out.WriteByte(last)
}
