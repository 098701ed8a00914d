package postgres_test

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

func TestLongStatementsCountAgainstUsersMemoryLimit(t *testing.T) {
	t.Parallel()
	run(t, "3 MiB are left", func(h *harness) {
		others, _ := h.stream.Quota.Another() // cannot fail, because there is only one other connection
		others.Add(253 << 20)
		h.logsIn()

		long := query(strings.Repeat("x", 600<<10))
		for range 3 { // each statement's memory is released once the database has received it
			h.user.sends(long)
			h.wantReceived(h.db, long)
			h.db.sends(complete("SELECT 0"), ready)
		}

		others.Add(2 << 20)
		h.user.sends(query("select 1"))
		h.wantReceived(h.db, query("select 1"))
		h.db.sends(complete("SELECT 1"), ready)

		h.user.sends(long)
		h.wantReceived(h.db)
		h.wantFatalError("08006", "too much of your data")
	})
}

// holdsLessThan reports whether the connection under test holds fewer than the given number of bytes of the
// user's quota. others must not hold any.
func holdsLessThan(others *gate.Quota, bytes int) bool {
	others.Add(128<<20 - bytes)
	defer others.Add(bytes - 128<<20)
	return !others.MustWait(1 << 20)
}

func TestPendingStatementsCountAgainstUsersMemoryLimit(t *testing.T) {
	t.Parallel()
	sql := strings.Repeat("x", 1000)
	run(t, "statements without an answer", func(h *harness) {
		others, _ := h.stream.Quota.Another() // cannot fail, because there is only one other connection
		h.logsIn().user.sends(strings.Repeat(query(sql), 2000))
		if holdsLessThan(others, 2<<20) {
			h.t.Error("unanswered statements hold less than 2 MiB of the quota, want them counted")
		}
		h.db.sends(strings.Repeat(complete("SELECT 0")+ready, 2000))
		h.user.sends(query("commit"))
		if !holdsLessThan(others, 32<<10) {
			h.t.Error("the statements still hold quota after their responses, want it released")
		}
	})

	run(t, "statements that wait for the budget", func(h *harness) {
		others, _ := h.stream.Quota.Another()
		h.logsIn().wait.Store(int64(time.Hour))
		h.user.sends(strings.Repeat(query(sql), 2000))
		if holdsLessThan(others, 200<<10) {
			h.t.Error("statements that wait for the budget hold less than 200 KiB of the quota, want them counted")
		}
	})

	run(t, "at the limit, it is slowed", func(h *harness) {
		others, _ := h.stream.Quota.Another()
		others.Add(128 << 20)
		h.logsIn().wait.Store(int64(time.Hour))
		h.user.sends(strings.Repeat(query(sql), 2000))
		others.Add(-128 << 20)
		if !holdsLessThan(others, 160<<10) || h.user.received() != "" {
			h.t.Error("at the limit, the gateway kept reading or sent an error, want it to pause reading")
		}
	})

	run(t, "prepared statements", func(h *harness) {
		others, _ := h.stream.Quota.Another()
		h.logsIn()
		prepare := func(i int) {
			h.user.sends(parse(strconv.Itoa(i), sql), syncs)
			h.db.sends(parsed, ready)
		}

		for i := range 200 {
			prepare(i)
		}
		if holdsLessThan(others, 200<<10) {
			h.t.Error("prepared statements hold less than 200 KiB of the quota, want them counted")
		}

		others.Add(128 << 20)
		prepare(200)
		others.Add(-128 << 20)
		if !holdsLessThan(others, 32<<10) {
			h.t.Error("prepared statements still hold quota after the limit was reached, want them dropped")
		}
	})
}
