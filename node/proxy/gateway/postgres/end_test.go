package postgres_test

import (
	"errors"
	"strings"
	"testing"
	"time"
)

// poolerKey is a cancel key that contains no process ID, as a connection pooler issues it.
// e2e/pgbouncerend_linux_test.go tests with a real PgBouncer.
const poolerKey = "\x5c\x91\x03\xe7seal"

func TestEndReportsWhetherStatementStopped(t *testing.T) {
	t.Parallel()
	batch := parse("", "a") + bind("", "") + execute("")
	long := msg('D', strings.Repeat("x", 100_000))
	for name, c := range map[string]struct {
		request, before, after string // before and after are the server's responses before and after the cancel request
		notCancelled           string
		leftRunning            bool
	}{
		"simple protocol":   {request: query("a"), after: isCancelled},
		"extended protocol": {request: batch + syncs, after: parsed + bound + isCancelled},
		"in a long row":     {request: query("a"), before: long[:50_000], after: long[50_000:] + isCancelled},
		"already failed":    {request: query("a"), before: syntaxError},
		"without Sync":      {request: batch},
		"unfinished COPY":   {request: query("a"), before: copyIn},
		"rolled back":       {request: query("a"), after: complete("DELETE 1") + msg('Z', "T")},
		"committed":         {request: query("a"), after: complete("DELETE 1") + ready, notCancelled: "ended before"},
		"no answer":         {request: query("a"), notCancelled: "did not confirm", leftRunning: true},
	} {
		run(t, name, func(h *harness) {
			leftRunning := false
			h.stream.LeftRunning = func() { leftRunning = true }
			h.logsIn().user.sends(c.request)
			if c.before != "" {
				h.db.sends(c.before)
			}

			h.end(errors.New("revoked"))
			h.interrupt()
			h.wantReceived(h.cancelConn, firstMessage(cancelCode, key))
			h.user.received()
			h.cancelConn.conn.Close()
			elapse(300 * time.Millisecond)
			h.db.sends(c.after)
			<-h.served

			h.wantReceived(h.user)
			var got string
			for _, e := range h.recorded() {
				if e.Detail["event"] == "not_cancelled" {
					got += e.Detail["message"]
				}
			}
			if (got == "") != (c.notCancelled == "") || !strings.Contains(got, c.notCancelled) || leftRunning != c.leftRunning {
				h.t.Errorf("not_cancelled message = %q, left running = %t; want %q, %t",
					got, leftRunning, c.notCancelled, c.leftRunning)
			}
		})
	}
}

func TestConnectionWithPipelinedQueriesIsResetBeforeCancel(t *testing.T) {
	t.Parallel()
	run(t, "two queries", func(h *harness) {
		server := &resettable{Conn: h.stream.Server}
		h.stream.Server = server
		h.logsIn().user.sends(query("a"), query("b"))
		h.wantReceived(h.db, query("a"), query("b"))

		h.end(errors.New("revoked"))
		h.wantReceived(h.cancelConn, firstMessage(cancelCode, key))
		if !server.wasReset.Load() {
			h.t.Error("the database connection was not reset, so the database could run the next pipelined statement")
		}
	})
}

func TestPoolerGetsOneSyncPointAtATime(t *testing.T) {
	t.Parallel()
	batch := parse("", "b") + bind("", "") + execute("") + bind("", "") + execute("") + syncs
	run(t, "a pipeline continues after each answer", func(h *harness) {
		h.logsInWithKey(poolerKey).user.sends(query("a"), batch, query("c"))
		h.wantReceived(h.db, query("a"))
		h.db.sends(complete("SELECT 0"), ready)
		h.wantReceived(h.db, batch)
		h.db.sends(syntaxError, ready)
		h.wantReceived(h.db, query("c"))
	})

	run(t, "COPY is not held back", func(h *harness) {
		copies := parse("", "a") + bind("", "") + execute("") + syncs + msg('d', "1") + copyDone + syncs
		h.logsInWithKey(poolerKey).user.sends(copies, query("b"))
		h.wantReceived(h.db, copies)
		h.db.sends(parsed, bound, copyIn, complete("COPY 1"), ready)
		h.wantReceived(h.db, query("b"))
	})

	run(t, "a later key may look like a process ID", func(h *harness) {
		other := newHarness(h.t)
		other.gateway = h.gateway
		other.logsInWithKey(poolerKey)

		h.logsIn().user.sends(query("a"), query("b"))
		h.wantReceived(h.db, query("a"))
	})

	run(t, "Terminate does not overtake the cancel request", func(h *harness) {
		h.logsInWithKey(poolerKey).user.sends(query("a"), msg('X', ""))
		h.wantReceived(h.cancelConn, firstMessage(cancelCode, poolerKey))
		h.wantReceived(h.db, query("a"))
	})

	for name, end := range map[string]func(*harness){
		"access ends":      func(h *harness) { h.end(errors.New("revoked")) },
		"the user leaves":  func(h *harness) { h.user.conn.Close() },
		"the user is lost": func(h *harness) { h.interrupt() },
	} {
		run(t, name, func(h *harness) {
			h.logsInWithKey(poolerKey).user.sends(query("a"), query("b"))
			end(h)
			h.wantReceived(h.cancelConn, firstMessage(cancelCode, poolerKey))
			h.cancelConn.conn.Close()
			h.db.sends(isCancelled, ready)

			h.wantReceived(h.db, query("a"))
			h.wantRecorded("statement 1, sql=a", "statement 2, sql=b", "result 2, error=skipped, rows=0, sql=b",
				"result 1, error=interrupted, rows=0, sql=a", "end")
		})
	}
}
