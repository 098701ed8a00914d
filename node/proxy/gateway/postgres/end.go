package postgres

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
)

// When a connection ends, the gateway cancels the running statement before it closes the server connection. A
// pooler knows only the keys of connected clients, and only the original connection can show whether the
// statement has stopped (docs/decisions/0114-verify-cancels-and-finish-handshakes.md).

const (
	// confirmWithin is how long to wait for a canceled statement to stop. It is short because PgBouncer ignores
	// cancel requests for a statement that is waiting for a pool slot. Only closing the connection drops that
	// statement.
	confirmWithin = time.Second
	confirmRounds = 5
)

var errUnconfirmed = errors.New("the server did not confirm that the statement has stopped; it may still " +
	"be running, or may have been waiting for a pooled connection")

// pendingWork describes the requests that the server had not answered when the connection ended.
type pendingWork struct {
	exists    bool
	canCommit bool // the server can commit and respond without further messages
	pipelined bool // canceling the running statement would start the next one
}

// closeServer stops the pending work, closes the server connection, and records the outcome. disconnected
// indicates that the server has already closed the connection. relayed is closed once c.answers is safe to
// use.
func (c *connection) closeServer(pending pendingWork, disconnected bool, relayed <-chan struct{}) {
	var err error
	switch {
	case !pending.exists:
		setLinger(c.Server, -1)
	case pending.pipelined || disconnected:
		c.Server.Close()
		err = c.cancelEverywhere()
		if err == nil && c.queue.pooled && pending.canCommit {
			err = errUnconfirmed
		}
	default:
		err = c.cancelEverywhere()
		if err == nil && pending.canCommit {
			<-relayed
			err = c.confirmStopped()
		}
	}
	c.Server.Close()

	committed := c.queue.close()
	switch {
	case err != nil:
		why := sqllog.Clip(err.Error(), sqllog.MaxDetail)
		c.recorder.Later(sqllog.NotCancelled, map[string]string{"message": why})
		c.LeftRunning()
	case committed && pending.canCommit:
		c.recorder.Later(sqllog.NotCancelled, map[string]string{"message": endedUncancelled})
	}
}

// cancelEverywhere sends enough cancel requests to reach every server behind a load balancer. It does not
// read responses in between, because consuming a statement's rows would help the statement complete.
func (c *connection) cancelEverywhere() error {
	err := c.cancelRunning(nil)
	c.spreadCancel(context.WithoutCancel(c.Permit.Context()), maxCancelSpread, func() bool { return true })
	return err
}

// confirmStopped waits for the statement to end. It resends the cancel request periodically and once more
// before giving up, because the statement may have started only after the previous request.
func (c *connection) confirmStopped() error {
	c.resending.Wait() // resendCancel can change the read deadline

	began := time.Now()
	for range confirmRounds {
		err := c.answers.discard(confirmWithin / confirmRounds)
		if err == nil {
			return nil
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) || c.cancelRunning(nil) != nil || time.Since(began) > endWithin {
			break
		}
	}
	return errUnconfirmed
}
