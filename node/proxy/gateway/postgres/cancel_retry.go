package postgres

import (
	"bytes"
	"context"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
)

// PostgreSQL never acknowledges a cancel request, and a load balancer may route it to a server that does not
// know the key and ignores it. The gateway therefore resends the request until the statement ends, and
// records only what it observes: "cancel" after error 57014, and "not_cancelled" otherwise.

const (
	resendAfter = 500 * time.Millisecond
	// maxCancelSpread is the maximum number of cancel connections to hold open at the same time, which makes a
	// load balancer spread them across its servers.
	maxCancelSpread = 8

	endedUncancelled = "the statement ended before the cancel request took effect"
	stillRunning     = "the statement was still running after several cancel requests; " +
		"they may have reached other servers behind the same address"
)

// cancel handles a user's cancel request for this connection. It sends the first request over conn, which may
// be nil, and resends it in the background.
func (c *connection) cancel(conn net.Conn) error {
	running := c.queue.watchCancel(processOf(c.key)["process"])
	err := c.cancelRunning(conn)
	if running != nil {
		c.queue.unlessClosed(func() { c.resending.Go(func() { c.resendCancel(running) }) })
	}
	return err
}

// resendCancel resends the cancel request until running is done. It warns the user if the statement is still
// running after the last attempt.
func (c *connection) resendCancel(running context.Context) {
	for _, count := range []int{2, maxCancelSpread / 2, maxCancelSpread, maxCancelSpread} {
		if wait.Sleep(running, resendAfter) != nil {
			return
		}
		c.spreadCancel(running, count, c.queue.isWatched)
	}

	if wait.Sleep(running, resendAfter) == nil && c.queue.giveUpCancel() {
		c.answers.notify(pgwire.Warning("iapmesh: " + stillRunning + " (request " + c.RequestID + ")"))
	}
}

// spreadCancel sends cancel requests over count connections. It stops early if ctx is done or needed returns
// false.
func (c *connection) spreadCancel(ctx context.Context, count int, needed func() bool) {
	ctx, stop := context.WithTimeout(ctx, endWithin)
	defer stop()

	var conns []net.Conn
	for len(conns) < count && needed() {
		conn, err := c.Dial(ctx)
		if err != nil {
			break
		}
		defer conn.Close()
		conns = append(conns, conn)
	}

	for _, conn := range conns {
		resume := c.queue.pause() // the request must not hit the user's next statement
		if ctx.Err() == nil && needed() {
			_ = c.sendCancel(ctx, conn, c.key) // another request may get through
		}
		resume()
	}
}

// cancelWatch tracks a statement that the user has canceled, until the statement ends.
type cancelWatch struct {
	process string
	stop    context.CancelFunc
}

// watchCancel returns a context that is canceled when the running statement ends. It returns nil if no
// statement is running, or if an earlier cancel request is already watching it.
func (q *queue) watchCancel(process string) context.Context {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed || q.sent == 0 || q.watch != nil {
		return nil
	}

	ctx, stop := context.WithCancel(context.Background())
	q.watch = &cancelWatch{process, stop}
	return ctx
}

// endWatch records the outcome of the cancel request. An empty failure means success. The caller must hold
// mu.
func (q *queue) endWatch(failure string) {
	event, detail := sqllog.Cancel, map[string]string{"process": q.watch.process}
	if failure != "" {
		event, detail["message"] = sqllog.NotCancelled, failure
	}
	q.recorder.Later(event, detail)

	q.watch.stop()
	q.watch = nil
}

// watchAnswer checks whether a database message decides the outcome of the watched cancel request. The caller
// must hold mu.
func (q *queue) watchAnswer(kind byte, body []byte) {
	// statement_timeout uses the same error code. Only the message differs, and we do not recognize translated
	// messages.
	cancelled := kind == 'E' && bytes.Contains(body, []byte("\x00C"+pgwire.QueryCanceled+"\x00")) &&
		!bytes.Contains(body, []byte("\x00Mcanceling statement due to statement timeout\x00"))

	switch {
	case cancelled:
		q.endWatch("")
	case kind == 'E', kind == 'Z', q.sent == 0:
		q.endWatch(endedUncancelled)
	}
}

// giveUpCancel ends the watch, and reports whether the statement was still running.
func (q *queue) giveUpCancel() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	watched := q.watch != nil
	if watched {
		q.endWatch(stillRunning)
	}
	return watched
}

// isWatched reports whether the statement that the user canceled is still running.
func (q *queue) isWatched() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.watch != nil
}

// unlessClosed calls f with mu held, unless the connection has ended.
func (q *queue) unlessClosed(f func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.closed {
		f()
	}
}
