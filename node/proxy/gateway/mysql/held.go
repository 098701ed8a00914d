package mysql

import (
	"context"
	"errors"
	"strconv"
	"sync"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

// The database does not know about a statement while the gateway is still receiving and recording it, so a
// KILL QUERY would be lost. The gateway therefore drops the statement, and responds as the database would. In
// MySQL, an interrupted statement leaves its transaction open, so the database need not be notified.

var errInterrupted = errors.New("the user has cancelled the statement")

// progress tracks the state of the user's current command. A KILL reads it from another goroutine.
type progress struct {
	parent context.Context

	mu        sync.Mutex
	last      *call
	hasSent   bool // the last call has been sent to the database
	holds     bool // a statement is being received or recorded
	dropped   bool // a KILL has dropped the held statement
	recordCtx context.Context
	stopWait  context.CancelCauseFunc // cancels recordCtx, and thus any wait for the user's budget
}

func newProgress(ctx context.Context) *progress {
	p := &progress{parent: ctx}
	p.recordCtx, p.stopWait = context.WithCancelCause(ctx)
	return p
}

// isStatement reports whether a KILL QUERY can stop a command that begins with this byte.
func isStatement(first byte) bool {
	return first == comQuery || first == comPrepare || first == comExecute
}

// unanswered returns the call that is waiting for its response, or nil.
func (p *progress) unanswered() *call {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.last == nil || p.last.isDone() {
		return nil
	}
	return p.last
}

// isRunning reports whether the database may be executing a command. Once the database connection is closed,
// no further command can be sent.
func (p *progress) isRunning() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.hasSent && !p.last.isDone()
}

// isBusy reports whether the user is waiting for a response.
func (p *progress) isBusy() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.holds || p.hasSent && !p.last.isDone()
}

// beginReceiving marks the start of a large statement.
func (p *progress) beginReceiving() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.holds = true
}

// hold registers a command that has been received, and returns the context for recording it.
func (p *progress) hold(c *call, statement bool) context.Context {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last, p.hasSent, p.holds = c, false, statement
	return p.recordCtx
}

// release reports whether the held command may be sent to the database. It returns false if a KILL has
// dropped the command.
func (p *progress) release() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hasSent, p.holds = !p.dropped, false
	if p.dropped {
		p.dropped = false
		p.recordCtx, p.stopWait = context.WithCancelCause(p.parent)
	}
	return p.hasSent
}

// clear forgets the last command once its response is complete.
func (p *progress) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last, p.hasSent = nil, false
}

// interrupt drops the held statement, if any. If a large statement is being sent to the database, it waits
// until the write is complete.
func (p *progress) interrupt(ctx context.Context) killReply {
	p.mu.Lock()
	last, running := p.last, p.hasSent && !p.last.isDone()
	drops := p.holds && !running
	if drops {
		p.dropped = true
		p.stopWait(errInterrupted)
	}
	p.mu.Unlock()
	if !running || last.written == nil {
		return killReply{Dropped: drops}
	}

	select {
	case <-last.written:
		return killReply{Large: true}
	case <-ctx.Done():
		return killReply{Error: killError(errors.New("the server is still receiving the statement; try again"))}
	}
}

// drop responds to a statement that was killed before it was sent to the database.
func (r *requests) drop(ctx context.Context, c *call) error {
	if r.packets[0] == comExecute {
		p, sendsTypes := r.parseExecute()
		p.typesLost = p.typesLost || sendsTypes

		// Reset the statement, or the database would add this execution's long data to the next execution.
		_, err := r.ask(ctx, append([]byte{comReset}, r.packets[1:min(len(r.packets), 5)]...))
		if err != nil && !errors.As(err, new(*mysqlwire.Error)) {
			return err
		}
	}
	return r.fail(c, mysqlwire.Interrupted.With("Query execution was interrupted"))
}

// lacksTypes reports whether an execution relies on parameter types that were sent with a dropped execution.
// The database would then decode its values with outdated types.
func (r *requests) lacksTypes() bool {
	p, sendsTypes := r.parseExecute()
	p.typesLost = p.typesLost && !sendsTypes
	return p.typesLost
}

// parseExecute returns the statement of a COM_STMT_EXECUTE, and whether the command has parameter types.
func (r *requests) parseExecute() (p *prepared, sendsTypes bool) {
	const flagsAndCount = 1 + 4
	f := mysqlwire.Fields{Rest: r.packets[1:]}
	p = r.find(&f)
	f.Bytes(flagsAndCount + uint64(p.parameters+7)/8)
	return p, p.parameters > 0 && f.Number(1) != 0
}

// fail responds to a recorded command with an error, without involving the database.
func (r *requests) fail(c *call, e *mysqlwire.Error) error {
	c.Code, c.errno, c.Message = e.State, strconv.Itoa(int(e.Number)), e.Message
	c.finish(r.recorder)
	c.markDone()

	_, err := r.Client.Write(mysqlwire.Packet(c.next, e.Payload()))
	return err
}
