package postgres_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const idleTimeout = 15 * time.Minute

func (h *harness) logsInWithIdleTimeout() {
	h.stream.Idle = gate.NewIdleTimer(h.end)
	h.stream.Idle.SetTimeout(idleTimeout)
	h.logsIn()
}

func (h *harness) timesOutIn(d time.Duration) {
	h.t.Helper()
	elapse(d - time.Second)
	must.Do(h.t, h.Err())

	elapse(time.Second)
	if h.Err() == nil {
		h.t.Fatal("the idle connection is still open")
	}
	h.wantFatalError("57P05", "15 minutes of inactivity")
}

func TestIdleTimeoutIgnoresKeepAlives(t *testing.T) {
	t.Parallel()
	empty := msg('I', "") + ready
	run(t, "of all drivers", func(h *harness) {
		h.logsInWithIdleTimeout()
		h.user.sends(query("BEGIN"))
		h.db.sends(complete("BEGIN"), msg('Z', "T"))
		elapse(idleTimeout - time.Minute)

		for _, exchange := range [][2]string{
			{query(""), empty},
			{query(";"), empty},
			{query("-- ping"), empty},
			{query(" /* a /* nested */ comment */ ;\n"), empty},
			{syncs, ready},
			{msg('H', ""), msg('N', "\x00")},
			{parse("ping", "") + bind("", "ping") + msg('D', "P\x00") + execute("") + syncs,
				parsed + bound + msg('n', "") + empty},
			{bind("", "ping") + execute("") + syncs, bound + empty},
		} {
			h.user.sends(exchange[0])
			h.db.sends(exchange[1])
		}
		h.timesOutIn(time.Minute)
	})
}

func TestIdleTimeoutDoesNotFireWhileStatementRuns(t *testing.T) {
	t.Parallel()
	extended, done := parse("", "SELECT 1")+bind("", "")+execute(""), complete("SELECT 1")
	executed, long := parsed+bound+done, query("SELECT '"+strings.Repeat("a", 4<<10)+"'")

	// In each step, the database sends first and then the user. An hour passes between steps.
	type step struct{ db, user string }
	for name, steps := range map[string][]step{
		"simple":          {{user: query("SELECT 1")}, {db: row}, {db: done + ready}},
		"after a comment": {{user: query("-- ping\n;SELECT 1")}, {db: done + ready}},
		"pipeline":        {{user: extended + syncs + extended + syncs}, {db: executed + ready}, {db: executed + ready}},
		"failed pipeline": {{user: extended + extended + syncs}, {db: failure("42601", "no") + ready}},
		"without Sync":    {{user: extended + msg('H', "")}, {db: executed}},
		"slow commit":     {{user: extended + msg('H', "")}, {executed, syncs}, {db: ready}},
		"slow upload":     {{user: long[:100]}, {user: long[100:]}, {db: done + ready}},
		"Describe":        {{user: msg('D', "Sa\x00") + syncs}, {db: msg('n', "") + ready}},
		"COPY": {{user: query("COPY t FROM STDIN")}, {copyIn, msg('d', "1\n")}, {user: copyDone},
			{db: complete("COPY 1") + ready}},
		"notification": {{db: msg('A', u32(7)+"news\x00\x00")}},
	} {
		run(t, name, func(h *harness) {
			h.logsInWithIdleTimeout()

			pause := time.Minute
			for _, s := range steps {
				elapse(pause)
				pause = time.Hour
				h.db.sends(s.db)
				h.user.sends(s.user)
			}
			h.timesOutIn(idleTimeout)
		})
	}
}
