package postgres

import (
	"encoding/binary"
	"net"
	"slices"
)

// In a pipeline, a cancel request fails only the messages up to the next sync point, and the database then
// runs whatever follows. Resetting the connection before canceling prevents that, but makes a pooler such as
// PgBouncer forget the cancel key. With a pooler, the gateway therefore sends messages only up to the next
// sync point, and holds back the rest of the pipeline so that it can still drop them.

// maxProcessID is Linux's PID_MAX_LIMIT.
const maxProcessID = 1 << 22

// isPooler reports whether an upstream generates its own cancel keys. PostgreSQL's keys begin with a process
// ID, whereas PgBouncer's are random. The result is cached, because a few random keys look like a process ID
// too. Mistaking a database for a pooler only slows down pipelines.
//
// Detection is automatic because a setting could be forgotten, and a query at login would need a pool slot.
func (g *Gateway) isPooler(upstream string, key []byte) bool {
	if len(key) >= 4 && binary.BigEndian.Uint32(key) > maxProcessID {
		g.poolers.Store(upstream, true)
	}
	_, known := g.poolers.Load(upstream)
	return known
}

// isSyncPoint reports whether the response to a message ends with ReadyForQuery. Such a message can commit an
// implicit transaction.
func isSyncPoint(kind byte) bool { return kind == 'Q' || kind == 'F' || kind == 'S' }

// startsWork reports whether a message starts new work. It returns false for messages that only complete
// earlier ones, such as Sync and CopyDone.
func startsWork(kind byte) bool { return kind == 'Q' || kind == 'F' || isOpen(kind) }

// holdsBack reports whether the next request must wait for the response to a sync point. The caller must hold
// mu.
func (q *queue) holdsBack() bool {
	if !q.pooled || q.sent == len(q.waiting) || !startsWork(q.waiting[q.sent].kind) {
		return false
	}
	// Do not wait during a COPY, because no response will come. advance rejects the request instead.
	if q.copying && q.sent == 1 {
		return false
	}

	for _, r := range slices.Backward(q.waiting[:q.sent]) {
		if isSyncPoint(r.kind) || isOpen(r.kind) {
			return isSyncPoint(r.kind)
		}
	}
	return false
}

// awaitTurn waits until the next held message may be sent.
func (r *requests) awaitTurn() error {
	if !r.queue.pooled {
		return nil
	}
	if err := r.out.Flush(); err != nil {
		return err
	}
	return r.queue.awaitTurn()
}

// awaitTurn waits while holdsBack is true. If the connection ends first, the held statements are skipped.
func (q *queue) awaitTurn() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	for !q.closed && q.inputErr == nil && q.holdsBack() {
		q.changed.Wait()
	}
	if !q.closed && !q.holdsBack() {
		return nil
	}

	for _, r := range q.waiting[q.sent:] {
		if r.statement != nil && r.statement.began.IsZero() {
			q.abandon(r.statement, "skipped")
		}
	}
	if q.closed {
		return net.ErrClosed
	}
	return q.inputErr
}

// endInput tells awaitTurn that the user has disconnected.
func (q *queue) endInput(err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.inputErr = err
	q.changed.Broadcast()
}
