package mysql_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

func TestIdleConnectionIsClosedAfterTimeout(t *testing.T) {
	t.Parallel()
	const timeout = 15 * time.Minute
	for name, activity := range map[string]func(*proxiedConn){
		"login only": func(*proxiedConn) {},
		"long statement": func(l *proxiedConn) {
			l.user.sends(query("DO SLEEP(3600)"))
			time.Sleep(time.Hour)
			l.server.sends(packets(1, ok))
		},
		"slow upload that fails": func(l *proxiedConn) {
			long := query(strings.Repeat("a", 16<<10))
			l.user.sends(long[:100])
			time.Sleep(time.Hour)
			l.user.sends(long[100:])
			l.server.sends(packets(1, failure(1064, "syntax")))
		},
		"command without an answer": func(l *proxiedConn) {
			time.Sleep(time.Minute)
			l.user.sends(packets(0, "\x19\x01\x00\x00\x00"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				l := loggedIn(t, classic, func(l *proxiedConn) {
					l.stream.Idle = gate.NewIdleTimer(l.end)
					l.stream.Idle.SetTimeout(timeout)
				})
				activity(l)
				l.user.received()
				l.server.received()

				time.Sleep(timeout - time.Second)
				l.wantForwarded(packets(0, "\x0e"), ok) // COM_PING

				time.Sleep(time.Second)
				synctest.Wait()
				if l.Err() == nil {
					t.Fatal("the idle connection is still open")
				}
				l.wantFinalError(4031, "15 minutes of inactivity")
			})
		})
	}
}
