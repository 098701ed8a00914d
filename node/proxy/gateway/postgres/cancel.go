package postgres

import (
	"context"
	"encoding/binary"
	"net"
	"strconv"
	"sync"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
)

// The database ignores a cancel request while it is waiting for a statement. The gateway therefore routes the
// request to the connection that owns the key, and replaces that connection's held messages with messages
// that fail. The database then rolls back as if it had canceled the statement itself.

// eventCancelRequest records only that a user requested a cancellation. The target connection records the
// outcome.
const eventCancelRequest = "cancel_request"

// MaxCancelKey is the maximum size of a cancel key, which consists of a process ID and a secret.
const MaxCancelKey = 4 + 256

// processOf returns event details with the process ID from a cancel key. The rest of the key is secret.
func processOf(key []byte) map[string]string {
	if len(key) < 4 {
		return nil
	}
	return map[string]string{"process": strconv.Itoa(int(binary.BigEndian.Uint32(key)))}
}

// Gateway serves PostgreSQL connections on one node and tracks the open ones for cancel requests.
type Gateway struct {
	// AskOthers forwards a cancel request to Cancel on the other nodes that might own the target connection,
	// and reports whether one of them did. If nil, there are no other nodes.
	AskOthers func(ctx context.Context, route string, key []byte) bool

	open    sync.Map // maps cancelKey to *connection
	poolers sync.Map // set of upstream URLs that isPooler has identified as poolers
}

type cancelKey struct{ route, key string }

func (g *Gateway) find(route string, key []byte) *connection {
	found, _ := g.open.Load(cancelKey{route, string(key)})
	c, _ := found.(*connection)
	return c
}

// Cancel handles a cancel request that another node has received and recorded. It reports whether this node
// owns the target connection and forwarded the request to the database.
func (g *Gateway) Cancel(route string, key []byte) bool {
	c := g.find(route, key)
	if c == nil {
		return false
	}
	defer c.cancelHeld()()
	return c.cancel(nil) == nil
}

// serveCancel handles a connection whose first message is a CancelRequest.
func (c *connection) serveCancel(ctx context.Context, key []byte) error {
	target := c.gateway.find(c.Route.Name, key)
	// Cancel before recording the request, because the statement may be waiting for the same fsync.
	if target != nil {
		defer target.cancelHeld()()
	}
	if err := c.recorder.Urgent(eventCancelRequest, processOf(key)); err != nil {
		return err
	}

	switch ask := c.gateway.AskOthers; {
	case target != nil && target.Server.RemoteAddr().String() == c.Server.RemoteAddr().String():
		return target.cancel(c.Server)
	// The target is connected to another address of the upstream's host name, so dial that address.
	case target != nil:
		return target.cancel(nil)
	case ask != nil && ask(ctx, c.Route.Name, key):
		return nil
	}

	// No proxy owns the key, but this server may still recognize it.
	ctx, stop := context.WithTimeout(ctx, endWithin)
	defer stop()
	return c.sendCancel(ctx, c.Server, key)
}

// cancelHeld fails all statements that have not left this node yet, and pauses sending until resume is
// called. Without the pause, the user could read the error and send the next statement before the database
// has received the cancel request.
func (c *connection) cancelHeld() (resume func()) {
	resume = c.queue.pause()
	c.requests.inbox.cancel()
	return resume
}

// cancelRunning sends one cancel request for this connection. If conn is nil, it dials the same address.
func (c *connection) cancelRunning(conn net.Conn) error {
	ctx, stop := context.WithTimeout(context.WithoutCancel(c.Permit.Context()), endWithin)
	defer stop()

	if conn == nil {
		var err error
		conn, err = c.Dial(ctx)
		if err != nil {
			return err
		}
		defer conn.Close()
	}
	return c.sendCancel(ctx, conn, c.key)
}

// sendCancel sends a CancelRequest over conn, which must be a new connection. It returns when the database
// closes conn, which means that the request has been processed.
func (c *connection) sendCancel(ctx context.Context, conn net.Conn, key []byte) error {
	conn, err := startTLS(ctx, conn, c.TLS)
	if err == nil {
		_, err = conn.Write(pgwire.First(pgwire.CancelRequest, key))
	}
	if err == nil {
		_, _ = conn.Read(make([]byte, 1)) // no response is sent, so wait for the close
	}
	return err
}

const (
	cancelledText = "canceling statement due to user request" // PostgreSQL's own wording
	failingSQL    = "iapmesh has cancelled a statement for its user\x00"
	// failingName names the failing statement, because an unnamed Parse would drop the user's unnamed
	// statement.
	failingName = "cancelled by iapmesh"
)

// replaceHeld replaces the held messages with messages that fail without executing anything.
func (r *requests) replaceHeld() {
	var messages []byte
	for _, req := range r.queue.removeUnsent() {
		message := r.held.Next(req.size)
		switch {
		case r.dropping, req.kind == 'c', req.kind == 'f', req.kind == 'X':
		case req.kind == 'Q':
			req.cancelled = true
			message = pgwire.Append(nil, 'Q', []byte(failingSQL))
		case req.kind == 'F':
			req.cancelled = true
			message = pgwire.Append(nil, 'F', make([]byte, 10)) // no function has the OID 0
		case isOpen(req.kind) || req.continues:
			parse := pgwire.Append(nil, 'P', []byte(failingName+"\x00"+failingSQL+"\x00\x00"))
			s := req.statement
			if s == nil {
				s = &statement{done: true}
			}
			r.queue.add(request{kind: 'P', name: failingName, statement: s, size: len(parse), cancelled: true})
			messages = append(messages, parse...)
			r.dropping = true
		}
		if r.drops(req.kind) {
			message = nil // the queue records it as skipped
		}
		req.size = len(message)
		r.queue.add(req)
		messages = append(messages, message...)
	}

	r.held.Reset()
	r.held.Write(messages)
	r.bound, r.replaced = nil, true
}

// drops reports whether the database would skip the next message because a cancel request has failed an
// earlier message.
func (r *requests) drops(kind byte) bool {
	if kind == 'S' {
		r.dropping = false
	}
	return r.dropping && kind != 'X'
}
