package postgres_test

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// wantCancelEvents checks the recorded events about cancel requests.
func (h *harness) wantCancelEvents(want ...string) {
	h.t.Helper()
	var got []string
	for _, e := range h.recorded() {
		if strings.Contains(e.Detail["event"], "cancel") {
			got = append(got, e.Detail["event"]+" "+e.Detail["process"])
		}
	}
	if !slices.Equal(got, want) {
		h.t.Errorf("recorded cancel events = %q, want %q", got, want)
	}
}

// otherAddress is a connection to a second IP address of the upstream's host name.
type otherAddress struct{ net.Conn }

func (otherAddress) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)} }

func TestCancelIsSentToStatementsServerAndRetriedUntilEffective(t *testing.T) {
	t.Parallel()
	running := func(h *harness) {
		h.dials.Store(1)
		h.logsIn().user.sends(query("a"))
	}
	wantResent := func(h *harness, want int32) {
		h.t.Helper()
		if got := h.resent.Load(); got != want {
			h.t.Errorf("the cancel request was repeated %d times, want %d", got, want)
		}
	}

	run(t, "goes to the address of the statement", func(h *harness) {
		running(h)
		other := newHarness(h.t)
		other.gateway, other.stream.Server = h.gateway, otherAddress{other.stream.Server}
		other.serve().user.sends(firstMessage(cancelCode, key))
		other.wantReceived(other.db)
		wantResent(h, 1)
		other.wantCancelEvents("cancel_request 7")
	})

	run(t, "is not repeated if it works", func(h *harness) {
		running(h)
		h.cancels(key)
		h.db.sends(isCancelled, ready)
		h.wantCancelEvents("cancel 7")
		wantResent(h, 0)
	})

	run(t, "is repeated until it works", func(h *harness) {
		running(h)
		h.cancels(key)
		elapse(600 * time.Millisecond)
		h.db.sends(isCancelled, ready)
		h.user.sends(query("b"))
		h.wantCancelEvents("cancel 7")
		wantResent(h, 2)
		h.wantReceived(h.user, isCancelled, ready)
	})

	run(t, "comes too late", func(h *harness) {
		running(h)
		h.cancels(key)
		h.db.sends(complete("INSERT 0 1"), ready)
		h.wantCancelEvents("not_cancelled 7")
	})

	run(t, "is not confirmed by a timeout", func(h *harness) {
		running(h)
		h.cancels(key)
		h.db.sends(failure("57014", "canceling statement due to statement timeout"), ready)
		h.wantCancelEvents("not_cancelled 7")
	})

	run(t, "holds the next statement while it is repeated", func(h *harness) {
		repeated, conn := newPeer()
		h.stream.Dial = func(context.Context) (net.Conn, error) { return conn, nil }
		running(h)
		h.cancels(key)
		elapse(600 * time.Millisecond)
		h.wantReceived(repeated, firstMessage(cancelCode, key))

		h.db.received()
		h.db.sends(complete("INSERT 0 1"), ready)
		h.user.sends(query("b"))
		h.wantReceived(h.db)
		repeated.conn.Close()
		h.wantReceived(h.db, query("b"))
	})

	run(t, "tells the user if it never works", func(h *harness) {
		running(h)
		h.cancels(key)
		elapse(time.Minute)
		wantResent(h, 22)
		if got := h.user.received(); !strings.HasPrefix(got, "N") || !strings.Contains(got, "still running") {
			h.t.Errorf("the user received %q, want a notice that the statement is still running", got)
		}

		h.db.sends(complete("INSERT 0 1"), ready)
		h.wantReceived(h.user, complete("INSERT 0 1"), ready)
		h.wantCancelEvents("not_cancelled 7")
	})

	run(t, "puts no notice into a long row", func(h *harness) {
		long := msg('D', strings.Repeat("x", 100_000))
		running(h)
		h.db.sends(long[:50_000])
		h.cancels(key)
		elapse(time.Minute)
		h.db.sends(long[50_000:], ready)
		h.wantReceived(h.user, long, ready)
	})
}

// resetConn is a connection that the server ends with a TCP reset.
type resetConn struct {
	net.Conn
	failsWrites atomic.Bool
}

func (c *resetConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if errors.Is(err, io.EOF) {
		err = syscall.ECONNRESET
	}
	return n, err
}

func (c *resetConn) Write(p []byte) (int, error) {
	if c.failsWrites.Load() {
		return 0, syscall.EPIPE
	}
	return c.Conn.Write(p)
}

func TestServerDisconnectIsRelayedWithoutExtraErrorResponse(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		request, lastWords string
		failsWrites        bool
	}{
		"idle":              {},
		"within the answer": {request: query("a"), lastWords: row},
		"while it is sent":  {query("a"), failure("57P05", "idle-session timeout"), true},
	} {
		run(t, name, func(h *harness) {
			conn := &resetConn{Conn: h.stream.Server}
			h.stream.Server = conn
			h.logsIn()
			conn.failsWrites.Store(c.failsWrites)
			h.user.sends(c.request)
			if c.lastWords != "" {
				h.db.sends(c.lastWords)
			}
			h.db.conn.Close()

			if err := <-h.served; err == nil {
				h.t.Error("Serve returned nil, want an error as the reason for the audit log")
			}
			h.wantReceived(h.user, c.lastWords)
		})
	}
}
