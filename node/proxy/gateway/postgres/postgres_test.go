package postgres_test

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

func TestLoginInjectsDatabasePasswordAndReportsFailures(t *testing.T) {
	t.Parallel()
	run(t, "the database gets the password, and the user does not", func(h *harness) {
		h.serve().user.sends(firstMessage(tlsCode, ""))
		h.wantReceived(h.user, "N")
		h.user.sends(startup(0, "user", "owner", "user", "reader", "application_name", "psql", "options", "-c role=x"))
		sent := h.db.received()
		for _, want := range []string{"user\x00reader\x00", "ana@example.com psql\x00", "options\x00-c role=x\x00"} {
			if !strings.Contains(sent, want) || strings.Contains(sent, "owner") {
				h.t.Errorf("the database received %q, want it to contain %q and not the role owner", sent, want)
			}
		}

		h.wantRecorded(`connect, settings=application_name=psql options="-c role=x" user=reader`)
		h.db.sends(msg('R', u32(3)))
		h.wantReceived(h.db, msg('p', "value of its-secret\x00"))

		greeting := loggedIn + msg('S', "a\x00b\x00") + msg('K', key) + ready + msg('A', "early")
		h.db.sends(greeting)
		h.wantReceived(h.user, greeting)
		h.wantRecorded(`connect, settings=application_name=psql options="-c role=x" user=reader`, "logged_in, process=7")
	})

	run(t, "policy refuses the role", func(h *harness) {
		h.serve().user.sends(startup(0, "user", "owner"))
		h.wantFatalError("28000", "denied by policy")
		h.wantReceived(h.db)
	})

	run(t, "the database refuses", func(h *harness) {
		h.serve().user.sends(startup(0, "user", "reader"))
		h.db.sends(msg('E', "SFATAL\x00C3D000\x00Mno such database\x00\x00"))
		h.wantFatalError("3D000", "no such database")
	})

	run(t, "the database has no TLS", func(h *harness) {
		h.stream.TLS = &tls.Config{ServerName: "db"}
		h.serve().user.sends(startup(0, "user", "reader"))
		h.db.sends("N")
		h.wantFatalError("08006", "does not offer TLS")
		h.wantReceived(h.db, firstMessage(tlsCode, ""))
	})

	run(t, "a user who says nothing", func(h *harness) {
		<-h.serve().served
	})

	run(t, "a user cancels", func(h *harness) {
		h.serve().user.sends(firstMessage(cancelCode, key))
		h.wantReceived(h.db, firstMessage(cancelCode, key))
		h.wantRecorded("cancel_request, process=7")
	})
}

func TestPGEnvironmentVariablesAreIgnored(t *testing.T) {
	for name, value := range map[string]string{"PGOPTIONS": "-c x=y", "PGDATABASE": "other", "PGSSLMODE": "verify-full",
		"PGSSLROOTCERT": "/absent", "PGTARGETSESSIONATTRS": "standby", "PGMINPROTOCOLVERSION": "3.2",
		"PGCHANNELBINDING": "require", "PGREQUIREAUTH": "md5", "PGHOST": "a.invalid,b.invalid", "PGTZ": "UTC"} {
		t.Setenv(name, value)
	}

	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t).serve()
		h.user.sends(startup(0, "user", "reader"))
		if got := h.db.received(); len(got) != len(startup(0, "user", "reader", "application_name", "ana@example.com")) {
			t.Errorf("the database received %q, want only user and application_name in the startup message", got)
		}
		h.db.sends(loggedIn, ready)
		h.wantReceived(h.user, loggedIn, ready)
	})
}

func TestProtocolIsNegotiatedDownToSupportedVersionAndOptions(t *testing.T) {
	t.Parallel()
	negotiate := func(minor int) string { return msg('v', u32(3<<16|minor)+u32(0)) }
	for name, c := range map[string]struct {
		user, asked  int
		option       []string
		answer, told string
	}{
		"3.2":               {user: 2, asked: 2},
		"an older database": {user: 2, asked: 2, answer: negotiate(0), told: negotiate(0)},
		"a newer user":      {user: 9999, asked: 2, told: negotiate(2)},
		"an option":         {option: []string{"_pq_.x", "1"}, told: msg('v', u32(3<<16)+u32(1)+"_pq_.x\x00")},
	} {
		run(t, name, func(h *harness) {
			h.serve().user.sends(startup(c.user, append(c.option, "user", "reader")...))
			if got := h.db.received(); got[4:8] != u32(3<<16|c.asked) || strings.Contains(got, "_pq_") {
				h.t.Errorf("the database received %q, want minor version %v and no _pq_ option", got, c.asked)
			}
			h.db.sends(c.answer, loggedIn, msg('K', key), ready)
			h.wantReceived(h.user, c.told, loggedIn, msg('K', key), ready)
		})
	}
}

func TestMessageIsForwardedOnlyAfterItIsRecorded(t *testing.T) {
	t.Parallel()
	for name, message := range map[string]string{
		"Query": query("DELETE FROM t"), "Parse": parse("", "SELECT 1") + syncs, "Bind": bind("", "a") + syncs,
		"Execute": execute("cursor"), "FunctionCall": msg('F', u32(954)+"\x00\x00\x00\x00\x00\x00"),
	} {
		for _, err := range []error{nil, gate.ErrNotRecorded} {
			run(t, name, func(h *harness) {
				h.logsIn().disk = make(chan error)
				defer close(h.disk)

				h.user.sends(message)
				h.wantReceived(h.db)
				if h.disk <- err; err == nil {
					h.wantReceived(h.db, message)
					return
				}

				h.wantReceived(h.db)
				if got := h.user.received(); !strings.Contains(got, "could not be recorded") {
					h.t.Errorf("the user received %q, want an error that the statement could not be recorded", got)
				}
			})
		}
	}
}

func TestEachStatementCausesOneAuditSync(t *testing.T) {
	t.Parallel()
	run(t, "however it arrives", func(h *harness) {
		h.logsIn()
		for range 10 {
			for _, part := range []string{parse("", "SELECT $1"), bind("", "", "1"), execute(""), syncs} {
				h.user.sends(part)
			}
			h.db.sends(parsed, bound, complete("SELECT 0"), ready)
			h.user.sends(query("SELECT 1"))
			h.db.sends(complete("SELECT 0"), ready)
		}
		if h.syncs != 20 {
			h.t.Errorf("Record was called %d times for 20 statements, want 20", h.syncs)
		}
	})
}

func TestPipelinedStatementDurationExcludesWaitingTime(t *testing.T) {
	t.Parallel()
	run(t, "begins when the statement before has ended", func(h *harness) {
		h.logsIn().user.sends(query("a"), query("b"))
		for _, took := range []time.Duration{300 * time.Millisecond, 20 * time.Millisecond} {
			elapse(took)
			h.db.sends(complete("DO"), ready)
		}
		if e := h.recorded(); e[2].Detail["duration_ms"] != "300.000" || e[3].Detail["duration_ms"] != "20.000" {
			h.t.Errorf("events = %v, want results with durations of 300 ms and 20 ms", e)
		}
	})
}

// resettable simulates a TCP connection, which Close resets after SetLinger(0).
type resettable struct {
	net.Conn
	resets, wasReset atomic.Bool
}

func (r *resettable) SetLinger(seconds int) error {
	r.resets.Store(seconds == 0)
	return nil
}

func (r *resettable) Close() error {
	r.wasReset.Store(r.resets.Load())
	return r.Conn.Close()
}

func TestEndingConnectionCancelsRunningStatement(t *testing.T) {
	t.Parallel()
	running := func(h *harness) {
		h.stream.Server = &resettable{Conn: h.stream.Server}
		h.logsIn().user.sends(query("SELECT pg_sleep(1000)"))
		h.db.sends(row, row[:3])
		h.wantReceived(h.user, row)
	}

	cancelled := func(h *harness) {
		h.wantReceived(h.cancelConn, firstMessage(cancelCode, key))
		if h.stream.Server.(*resettable).wasReset.Load() {
			h.t.Error("the connection was reset before the cancel request, so a pooler would already have forgotten the key")
		}
		h.cancelConn.conn.Close()
		h.db.sends(row[3:], isCancelled, ready)
		h.wantRecorded("statement 1, sql=SELECT pg_sleep(1000)",
			"result 1, error=interrupted, rows=0, sql=SELECT pg_sleep(1000)", "end")
		if n := h.resent.Load(); n != 8 {
			h.t.Errorf("the cancel request was repeated %d times, want 8 to reach the other servers behind a load balancer", n)
		}
	}

	run(t, "access ends", func(h *harness) {
		running(h)
		h.end(errors.New("revoked"))
		cancelled(h)
		h.wantFatalError("57P01", "refused: revoked")
	})

	run(t, "the user is lost", func(h *harness) {
		running(h)
		h.user.conn.Close()
		cancelled(h)
	})

	run(t, "the cancel request cannot be sent", func(h *harness) {
		leftRunning := false
		h.stream.LeftRunning = func() { leftRunning = true }
		h.stream.Dial = func(context.Context) (net.Conn, error) { return nil, errors.New("no route") }
		running(h)

		h.end(errors.New("revoked"))
		<-h.served
		if !leftRunning {
			h.t.Error("the statement is not reported as left running")
		}
	})

	run(t, "nothing runs", func(h *harness) {
		h.logsIn().user.sends(msg('X', ""))
		h.wantReceived(h.db, msg('X', ""))
		h.wantReceived(h.cancelConn)
		if err := <-h.served; err != nil {
			h.t.Errorf("Serve after Terminate: got error %v, want nil", err)
		}
	})
}

func TestBadMessagesEndTheConnection(t *testing.T) {
	t.Parallel()
	type badMessage struct{ message, code, text string }
	for name, c := range map[string]badMessage{
		"too long":    {u32(10_001), "08P01", "invalid length"},
		"HTTP":        {"GET / HTTP/1.1\r\n", "08P01", "invalid length"},
		"version 2":   {firstMessage(2<<16, ""), "0A000", "protocol 2.0 is not supported"},
		"no end":      {firstMessage(3<<16, "user\x00reader"), "08P01", "malformed"},
		"replication": {startup(0, "user", "reader", "replication", "database"), "0A000", "replication"},
	} {
		run(t, "startup: "+name, func(h *harness) {
			h.serve().user.sends(c.message)
			h.wantFatalError(c.code, c.text)
			h.wantReceived(h.db)
		})
	}

	for name, c := range map[string]badMessage{
		"too long":         {"Q" + u32(4<<20), "54000", "the limit is 4 MiB"},
		"too short":        {"Q" + u32(3), "08P01", "type 'Q' is malformed"},
		"negative":         {"d\xff\xff\xff\xff", "08P01", "type 'd' is malformed"},
		"unknown":          {msg('p', "x\x00"), "08P01", "type 'p' is malformed or unknown"},
		"text after a NUL": {query("SELECT 1\x00; DROP TABLE t"), "08P01", "malformed"},
		"a short value":    {msg('B', "\x00\x00\x00\x00\x00\x01"+u32(9)+"x\x00\x00"), "08P01", "malformed"},
	} {
		run(t, name, func(h *harness) {
			h.logsIn().user.sends(c.message)
			h.wantFatalError(c.code, c.text)
			h.wantReceived(h.db)
		})
	}
}

// FuzzMessages sends arbitrary bytes from both sides. The database must receive only the user's bytes, and
// each Query among them must have an audit record.
func FuzzMessages(f *testing.F) {
	f.Add(startup(2, "user", "reader"), query("SELECT 1"), row+complete("SELECT 1")+ready)
	f.Add(firstMessage(tlsCode, "")+startup(0, "user", "reader"), parse("a", "ALTER ROLE a PASSWORD 'b'")+syncs+bind("", "a", "1")+
		execute("")+syncs+msg('d', "1")+copyDone+syncs, parsed+ready+bound+copyIn+failure("22P02", "bad")+ready)
	f.Add(firstMessage(cancelCode, key), msg('F', u32(1)+"\x00\x01\x00\x01\x00\x01\xff\xff\xff\xff\x00\x00"), msg('V', ""))

	f.Fuzz(func(t *testing.T, begin, user, db string) {
		synctest.Test(t, func(t *testing.T) { newHarness(t).serve().user.sends(begin) })
		synctest.Test(t, func(t *testing.T) {
			h := newHarness(t)
			h.content = true
			h.logsIn().user.sends(user)
			h.db.sends(db)

			passed, queries := h.db.received(), 0
			if !strings.HasPrefix(user, passed) {
				t.Fatalf("the database received %q, want a prefix of the user's bytes", passed)
			}

			for len(passed) >= 5 {
				queries += strings.Count(passed[:1], "Q")
				size := int(passed[1])<<24 | int(passed[2])<<16 | int(passed[3])<<8 | int(passed[4])
				passed = passed[min(1+size, len(passed)):]
			}
			for _, e := range h.recorded() {
				queries -= strings.Count(e.Detail["event"], "statement")
			}
			if queries > 0 {
				t.Errorf("%d forwarded queries have no audit record", queries)
			}
		})
	})
}
