package mysql

import (
	"context"
	"errors"
	"strconv"
	"sync"

	"github.com/iapmesh/iapmesh/internal/wire/mysqlwire"
)

// The database knows nothing of a statement while the gateway receives and records it, so a KILL QUERY would
// be lost. The gateway therefore drops the statement, and answers as the database would. An interrupted
// statement leaves its transaction open in MySQL, so the database need not be told.

var errInterrupted = errors.New("the user has cancelled the statement")

// progress says how far the user's current command has got. A KILL reads it from another goroutine.
type progress struct {
	parent context.Context

	mu        sync.Mutex
	last      *call
	hasSent   bool // last
	holds     bool // a statement is being received or recorded
	dropped   bool // a KILL has reached it
	recordCtx context.Context
	stopWait  context.CancelCauseFunc // ends recordCtx, and so the wait for the user's budget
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

// unanswered returns the call that waits for its answer; nil if there is none.
func (p *progress) unanswered() *call {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.last == nil || p.last.isDone() {
		return nil
	}
	return p.last
}

// isRunning reports whether the database may be working. Nothing can be sent once its connection is closed.
func (p *progress) isRunning() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.hasSent && !p.last.isDone()
}

// isBusy reports whether the user waits for an answer.
func (p *progress) isBusy() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.holds || p.hasSent && !p.last.isDone()
}

// beginReceiving notes the start of a large statement.
func (p *progress) beginReceiving() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.holds = true
}

// hold notes a command that has been received, and returns the context for its record.
func (p *progress) hold(c *call, statement bool) context.Context {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last, p.hasSent, p.holds = c, false, statement
	return p.recordCtx
}

// release reports whether the database may get the command, or a KILL has dropped it.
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

// clear forgets the last command after its answer.
func (p *progress) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last, p.hasSent = nil, false
}

// interrupt drops the statement that is held. If a large one is on its way to the database, it waits until
// all of it is written.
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

// drop answers a statement that a KILL has reached before the database got it.
func (r *requests) drop(ctx context.Context, c *call) error {
	if r.packets[0] == comExecute {
		p, sendsTypes := r.parseExecute()
		p.typesLost = p.typesLost || sendsTypes

		// The database would add the long data of this execution to the next one.
		_, err := r.ask(ctx, append([]byte{comReset}, r.packets[1:min(len(r.packets), 5)]...))
		if err != nil && !errors.As(err, new(*mysqlwire.Error)) {
			return err
		}
	}
	return r.fail(c, mysqlwire.Interrupted.With("Query execution was interrupted"))
}

// lacksTypes reports whether an execution relies on parameter types that were sent with a dropped one. The
// database would read its values with older types.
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

// fail answers a recorded command with an error, in the place of the database.
func (r *requests) fail(c *call, e *mysqlwire.Error) error {
	c.Code, c.errno, c.Message = e.State, strconv.Itoa(int(e.Number)), e.Message
	c.finish(r.recorder)
	c.markDone()

	_, err := r.Client.Write(mysqlwire.Packet(c.next, e.Payload()))
	return err
}
