package postgres_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/postgres"
)

const (
	failingSQL = "iapmesh has cancelled a statement for its user"
	flush      = "H\x00\x00\x00\x04"
)

var (
	failingQuery = query(failingSQL)
	failingParse = parse("cancelled by iapmesh", failingSQL)
	syntaxError  = msg('E', "SERROR\x00VERROR\x00C42601\x00Msyntax error\x00\x00")
	isCancelled  = msg('E', "SERROR\x00VERROR\x00C57014\x00Mcanceling statement due to user request\x00\x00")
	call         = msg('F', u32(954)+"\x00\x00\x00\x00\x00\x00")
)

// beginsCancel sends a cancel request on a new connection, and returns that connection before the database
// has closed it.
func (h *harness) beginsCancel(key string) *harness {
	other := newHarness(h.t)
	other.gateway = h.gateway
	other.wait.Store(h.wait.Load())
	other.serve().user.sends(firstMessage(cancelCode, key))
	other.wantReceived(other.db, firstMessage(cancelCode, key))
	return other
}

func (h *harness) cancels(key string) {
	h.beginsCancel(key).db.conn.Close()
	synctest.Wait()
}

// stallsDisk blocks Record until the returned function is called.
func (h *harness) stallsDisk() (resume func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	disk := make(chan error)
	h.disk = disk
	return func() {
		close(disk)
		synctest.Wait()
	}
}

func TestCancelFailsStatementsHeldInGateway(t *testing.T) {
	t.Parallel()
	row := bind("", "s") + execute("")
	next := query("next")
	for name, c := range map[string]struct {
		passed, held, behind, later string // later is sent after the cancel request
		want                        string
	}{
		"a Query":              {held: query("a"), want: failingQuery},
		"a FunctionCall":       {held: call, want: msg('F', strings.Repeat("\x00", 10))},
		"a batch":              {held: row + row + syncs, want: failingParse + syncs},
		"what was read ahead":  {held: query("a"), behind: row + syncs + query("b"), want: failingQuery + failingParse + syncs + failingQuery},
		"a part of a message":  {held: query("a")[:3], later: query("a")[3:], want: failingQuery},
		"the rest of a batch":  {passed: row, later: row + query("skipped") + flush + row + syncs, want: failingParse + syncs},
		"the commit":           {passed: row, later: syncs, want: failingParse + syncs},
		"the end of a COPY":    {held: query("a"), behind: msg('d', "1") + copyDone + syncs, want: failingQuery + msg('d', "1") + copyDone + syncs},
		"nothing":              {},
		"a running statement":  {passed: query("a")},
		"a portal that paused": {passed: row + flush, later: execute("") + syncs, want: execute("") + syncs},
	} {
		run(t, name, func(h *harness) {
			h.logsIn()
			if c.passed != "" {
				h.user.sends(c.passed)
			}
			h.wantReceived(h.db, c.passed)

			resume := h.stallsDisk()
			h.user.sends(c.held)
			h.user.sends(c.behind)

			h.cancels(key)
			h.user.sends(c.later, next)
			resume()
			h.wantReceived(h.db, c.want, next)
		})
	}
}

func TestCancelOfUnforwardedStatementReturnsQueryCanceledError(t *testing.T) {
	t.Parallel()
	held := func(h *harness, messages ...string) (resume func()) {
		resume = h.logsIn().stallsDisk()
		h.user.sends(messages...)
		return resume
	}

	run(t, "has PostgreSQL's error, also in its record", func(h *harness) {
		resume := held(h, parse("", "a"), bind("", ""), execute(""), parse("", "b"), syncs)
		h.cancels(key)
		resume()
		h.db.sends(syntaxError, ready)
		h.wantReceived(h.user, isCancelled, ready)
		h.user.sends(query("c"))
		h.db.sends(syntaxError, ready)
		h.wantReceived(h.user, syntaxError, ready)
		h.wantRecorded("statement 1, sql=a", "prepare 2, sql=b",
			"result 1, error=57014, message=canceling statement due to user request, rows=0, sql=a",
			"result 2, error=skipped, rows=0, sql=b", "statement 3, sql=c",
			"result 3, error=42601, message=syntax error, rows=0, sql=c")
	})

	run(t, "does not wait for the budget, and has no record then", func(h *harness) {
		h.logsIn().wait.Store(int64(time.Minute))
		h.user.sends(query("a"))
		h.wantReceived(h.db)
		h.cancels(key)
		h.wantReceived(h.db, failingQuery)
		h.db.sends(syntaxError, ready)
		h.wantReceived(h.user, isCancelled, ready)
		h.user.sends(query("b"))
		elapse(time.Minute)
		h.wantReceived(h.db, query("b"))
		h.wantRecorded("statement 2, sql=b")
	})

	run(t, "may be one whose user has left while it waits for the budget", func(h *harness) {
		h.logsIn().wait.Store(int64(time.Minute))
		h.user.sends(query("a"))
		h.user.conn.Close()
		elapse(time.Hour)
		h.wantReceived(h.db)
	})

	run(t, "fails only after the database has the cancel request", func(h *harness) {
		resume := held(h, query("a"))
		other := h.beginsCancel(key)
		resume()
		h.wantReceived(h.db)
		other.db.conn.Close()
		h.wantReceived(h.db, failingQuery)
	})

	run(t, "needs its own key", func(h *harness) {
		resume := held(h, query("a"))
		h.cancels(key + "2")
		if h.gateway.Cancel("another route", []byte(key)) {
			h.t.Error("Cancel accepted the key for another route, want false")
		}
		resume()
		h.wantReceived(h.db, query("a"))
	})

	run(t, "is found by another node", func(h *harness) {
		resume := held(h, query("a"))
		other := newHarness(h.t)
		other.gateway = &postgres.Gateway{AskOthers: func(_ context.Context, route string, key []byte) bool {
			return h.gateway.Cancel(route, key)
		}}
		other.serve().user.sends(firstMessage(cancelCode, key))
		h.wantReceived(h.cancelConn, firstMessage(cancelCode, key))
		h.cancelConn.conn.Close()
		resume()
		h.wantReceived(h.db, failingQuery)
		other.wantReceived(other.db)
		other.wantRecorded("cancel_request, process=7", "end")
	})

	run(t, "is forgotten with its connection", func(h *harness) {
		h.logsIn().user.sends(msg('X', ""))
		<-h.served
		h.gateway.Cancel("", []byte(key))
		h.wantReceived(h.cancelConn)
	})
}

// In these cases the database reads slowly. It ignores a cancel request until it has received the whole
// message.
func TestCancelFailsMessageThatIsBeingSent(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 50_000)
	cancelsWhileSending := func(h *harness, messages ...string) {
		h.logsIn().db.mu.Lock()
		h.db.stalled = make(chan struct{})
		h.db.mu.Unlock()
		h.user.sends(messages...)
		h.cancels(key)
		close(h.db.stalled)
	}

	run(t, "a Query", func(h *harness) {
		cancelsWhileSending(h, query(long))
		h.wantReceived(h.db, msg('Q', long+" "))
		h.db.sends(syntaxError, ready)
		h.wantReceived(h.user, isCancelled, ready)
	})

	run(t, "a Bind", func(h *harness) {
		cancelsWhileSending(h, bind("", "", long), execute(""), syncs)
		h.wantReceived(h.db, bind("", "", long), failingParse, syncs)
	})

	run(t, "a FunctionCall", func(h *harness) {
		message := msg('F', u32(955)+"\x00\x00\x00\x01"+u32(len(long))+long+"\x00\x00")
		cancelsWhileSending(h, message)
		h.wantReceived(h.db, message[:len(message)-1])
		h.wantFatalError("57014", "canceling statement")
	})
}
