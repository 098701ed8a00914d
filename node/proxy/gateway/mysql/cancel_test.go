package mysql_test

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysql"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

const ping = "\x01\x00\x00\x00\x0e"

// twoServers returns two servers that both have a connection with the ID 4711. The connection that loggedIn
// creates is on server a.
func twoServers() (a, b *fakeServer) {
	return &fakeServer{name: "a", port: clientPort}, &fakeServer{name: "b", port: clientPort}
}

// withRunningQuery returns a connection to server a with a statement in progress. Further logins by the
// gateway reach the given servers in turn.
func withRunningQuery(t *testing.T, servers ...*fakeServer) *proxiedConn {
	l := loggedIn(t, classic, func(l *proxiedConn) { l.stream.Dial = balancer(servers...) })
	l.user.sends(query("SELECT SLEEP(100)"))
	l.server.received()
	return l
}

// anotherConn opens another connection of the same user, through the same proxy, to the named server.
func (l *proxiedConn) anotherConn(server string, options ...func(*proxiedConn)) *proxiedConn {
	return loggedIn(l.t, classic, append([]func(*proxiedConn){func(other *proxiedConn) {
		other.gateway, other.serverName, other.id = l.gateway, server, 5000
		other.stream.RequestID = l.stream.RequestID + "-" + server
	}}, options...)...)
}

// sendKill sends a KILL that the gateway must deliver itself. It returns the MySQL error number, or 0 for
// success.
func (l *proxiedConn) sendKill(command string) uint16 {
	l.t.Helper()
	l.user.sends(command)
	elapse(10 * time.Second)
	switch got := l.server.received(); got {
	case ping:
		l.server.sends(packets(1, ok))
	case "":
	default:
		l.t.Fatalf("the sender's own server received %q, want at most a ping", got)
	}

	answer := l.user.received()
	if answer == packets(1, ok) {
		return 0
	}
	return mysqlwire.ParseError([]byte(answer[mysqlwire.HeaderSize:])).Number
}

func (l *proxiedConn) wantKillOutcome(want ...string) {
	l.t.Helper()
	if got := l.recorded("cancel not_cancelled", "event", "process"); !slices.Equal(got, want) {
		l.t.Errorf("recorded KILL outcome = %q, want %q", got, want)
	}
}

func wantKills(t *testing.T, f *fakeServer, want ...string) {
	t.Helper()
	if got := f.seen("KILL"); !slices.Equal(got, want) {
		t.Errorf("server %s received the KILL statements %q, want %q", f.name, got, want)
	}
}

func TestKillIsRoutedToServerOfTargetConnection(t *testing.T) {
	t.Parallel()
	for command, want := range map[string]string{
		query("KILL QUERY 4711"):                       "KILL QUERY 4711",
		query("kill 4711;"):                            "KILL 4711",
		query("KILL CONNECTION '4711'"):                "KILL 4711",
		query("/* app */ KILL /*!50000 QUERY */ 4711"): "KILL QUERY 4711",
		query("KILL SOFT QUERY\n4711 -- stop"):         "KILL SOFT QUERY 4711",
		packets(0, "\x0c\x67\x12\x00\x00"):             "KILL 4711",
	} {
		synctest.Test(t, func(t *testing.T) {
			a, b := twoServers()
			sender := withRunningQuery(t, b, b, a).anotherConn("b")
			if number := sender.sendKill(command); number != 0 {
				t.Errorf("%q failed with MySQL error %d, want success", command, number)
			}
			wantKills(t, a, want)
			wantKills(t, b)
			sender.wantKillOutcome("cancel|4711")
		})
	}
}

func TestKillUsesTheSendersConnectionToTheSameServer(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		a, _ := twoServers()
		sender := withRunningQuery(t, a).anotherConn("a")
		sender.user.sends(query("KILL QUERY 4711"))
		if got := sender.server.received(); !strings.Contains(got, "WHERE id = 4711") || strings.Contains(got, "KILL") {
			t.Fatalf("the server first received %q, want the identity query for connection 4711", got)
		}

		sender.server.sends(identityRow(true, "5000", "a", clientPort))
		if got := sender.server.received(); got != query("KILL QUERY 4711") {
			t.Fatalf("after the identity query, the server received %q, want KILL QUERY 4711", got)
		}
		sender.server.sends(packets(1, ok))
		if got := sender.user.received(); got != packets(1, ok) || len(a.seen("")) > 0 {
			t.Errorf("the user received %q and the gateway made the logins %q, want OK and no extra login", got, a.seen(""))
		}
		sender.wantKillOutcome("cancel|4711")
	})
}

func TestUndeliveredKillIsAnError(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		reached *fakeServer
		number  uint16
		logins  int
	}{
		"only other servers":              {&fakeServer{name: "b", port: clientPort}, 1105, 24},
		"a clone or a restarted server":   {&fakeServer{name: "a", port: "1"}, 1094, 3},
		"the connection has ended":        {&fakeServer{name: "a"}, 1094, 3},
		"the server has no room for more": {&fakeServer{refusal: failure(1040, "Too many")}, 1105, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			sender := withRunningQuery(t, tc.reached).anotherConn("b")
			number, logins := sender.sendKill(query("KILL QUERY 4711")), len(tc.reached.seen("login"))
			if number != tc.number || logins != tc.logins {
				t.Errorf("%s: got MySQL error %d after %d logins, want error %d after %d logins",
					name, number, logins, tc.number, tc.logins)
			}
			wantKills(t, tc.reached)
			sender.wantKillOutcome("not_cancelled|4711")
		})
	}
}

func TestKillDisambiguatesSameConnectionIDOnTwoServers(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		twin   func(*proxiedConn)
		idle   bool
		number uint16
	}{
		"of a colleague":      {twin: func(l *proxiedConn) { l.stream.Subject = "dev/bob" }},
		"of another program":  {twin: func(l *proxiedConn) { l.pid = "2" }},
		"idle":                {twin: func(*proxiedConn) {}, idle: true},
		"no way to tell them": {twin: func(*proxiedConn) {}, number: 1105},
	} {
		synctest.Test(t, func(t *testing.T) {
			a, b := twoServers()
			target := withRunningQuery(t, a)
			twin := target.anotherConn("b", tc.twin, func(l *proxiedConn) { l.id, l.stream.Dial = 4711, b.dial })
			if !tc.idle {
				twin.user.sends(query("UPDATE"))
			}

			number := target.anotherConn("c").sendKill(query("KILL QUERY 4711"))
			if number != tc.number || (len(a.seen("KILL")) == 1) != (number == 0) {
				t.Errorf("%s: got MySQL error %d, want %d; server a received %q, want one KILL only on success",
					name, number, tc.number, a.seen("KILL"))
			}
			wantKills(t, b)
		})
	}
}

func TestKillOfClosedConnectionIsNotSentToOtherServers(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		target := withRunningQuery(t, &fakeServer{name: "a"})
		target.user.conn.Close()
		<-target.served
		if number := target.anotherConn("b").sendKill(query("KILL 4711")); number != 1094 {
			t.Errorf("KILL of a closed connection: got MySQL error %d, want 1094", number)
		}
	})
}

func TestKillOfAnUnknownIDGoesToTheSendersServer(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic)
		l.wantForwarded(query("KILL 12"), ok)
		l.wantForwarded(packets(0, "\x0c\x0d\x00\x00\x00"), failure(1094, "Unknown thread id"))
		l.wantKillOutcome("cancel|12", "not_cancelled|13")
	})
}

func TestKillReachesConnectionOnAnotherProxy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a, b := twoServers()
		target := withRunningQuery(t, b, a)
		second := &mysql.Gateway{
			AskOthers: func(ctx context.Context, route, _ string, request []byte) (map[string][]byte, bool) {
				reply, err := target.gateway.ServePeer(ctx, route, request)
				return map[string][]byte{"first": reply}, err == nil
			}}

		sender := target.anotherConn("b", func(l *proxiedConn) { l.gateway = second })
		if number := sender.sendKill(query("KILL QUERY 4711")); number != 0 {
			t.Errorf("KILL through another proxy failed with MySQL error %d, want success", number)
		}
		wantKills(t, a, "KILL QUERY 4711")
		wantKills(t, b)
	})
}

func TestKillOfUnknownIDFailsIfAmbiguousWhileProxyIsUnreachable(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic, func(l *proxiedConn) {
			l.gateway.AskOthers = func(context.Context, string, string, []byte) (map[string][]byte, bool) {
				return nil, false
			}
		})
		l.wantForwarded(query("KILL QUERY 12"), ok)

		l.anotherConn("b")
		if number := l.sendKill(query("KILL QUERY 12")); number != 1105 {
			t.Errorf("KILL with connections to two servers: got MySQL error %d, want 1105", number)
		}

		l.wantForwarded(query("show processlist"), ok)
		l.wantForwarded(query("KILL 12"), ok)
		l.wantForwarded(query("KILL 13"), ok)
	})
}

func TestKillDiscardsStatementNotYetForwarded(t *testing.T) {
	t.Parallel()
	large := query("UPDATE t SET v = '" + strings.Repeat("a", 1<<20) + "'")
	interrupted := packets(1, string(mysqlwire.Interrupted.With("Query execution was interrupted").Payload()))
	for name, tc := range map[string]struct{ before, after string }{
		"while it arrives":          {large[:100_000], large[100_000:]},
		"while it waits for budget": {large, ""},
		"a small one":               {query("DELETE FROM t"), ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := loggedIn(t, classic)
			l.budgetWait.Store(int64(time.Hour))
			l.user.sends(tc.before)
			sender := l.anotherConn("a")
			if number := sender.sendKill(query("KILL QUERY 4711")); number != 0 {
				t.Errorf("%s: KILL failed with MySQL error %d, want success", name, number)
			}

			l.user.sends(tc.after)
			if got, sent := l.user.received(), l.server.received(); got != interrupted || sent != "" {
				t.Errorf("%s: the user received %q and the database %.60q, want an interruption error and nothing sent",
					name, got, sent)
			}

			l.budgetWait.Store(0)
			l.wantForwarded(query("SELECT 1"), ok)
			if got := l.recorded("result", "errno"); !slices.Equal(got, []string{"1317", ""}) {
				t.Errorf("%s: recorded error numbers = %q, want 1317 and then none", name, got)
			}
			sender.wantKillOutcome("cancel|4711")
		})
	}
}

func TestDroppedExecuteResetsPreparedStatement(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const withTypes, withoutTypes = executes + "\x00\x01\x01\x00\x07", executes + "\x00\x00\x07"
		l := loggedIn(t, classic)
		l.wantForwarded(packets(0, "\x16SELECT ?"), preparedAs(1)...)

		l.budgetWait.Store(int64(time.Hour))
		l.user.sends(packets(0, withTypes))
		l.anotherConn("a").sendKill(query("KILL QUERY 4711"))
		l.budgetWait.Store(0)
		if got := l.server.received(); got != packets(0, "\x1a"+firstID) {
			t.Fatalf("the database received %q, want a reset of the long data", got)
		}
		l.server.sends(packets(1, ok))

		l.user.sends(packets(0, withoutTypes))
		got := l.user.received()
		if !strings.Contains(got, "interrupted") || !strings.Contains(got, "bind the parameters again") {
			t.Errorf("the user received %q, want the interruption and a request to bind the parameters again", got)
		}
		l.wantForwarded(packets(0, withTypes), ok)
		l.wantForwarded(packets(0, withoutTypes), ok)
	})
}

func TestRevocationKillsStatementOnlyOnRightServer(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		a, b := twoServers()
		l := withRunningQuery(t, b, a)
		l.end(errors.New("revoked"))
		<-l.served
		wantKills(t, a, "KILL 4711")
		wantKills(t, b)
		l.wantKillOutcome("cancel|4711")
	})
}

func TestRevocationDoesNotKillUnidentifiedConnection(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		a, _ := twoServers()
		l := newProxiedConn(t, func(l *proxiedConn) { l.stream.Dial = a.dial })
		l.authenticates(classic)
		l.server.sends(identityRow(true, "77", "a", clientPort)) // an SQL proxy sent a greeting whose ID is not the server's
		l.user.sends(query("SELECT SLEEP(100)"))
		l.end(errors.New("revoked"))
		<-l.served
		wantKills(t, a)
		l.wantKillOutcome("not_cancelled|4711")
	})
}

func TestRevocationKillsStatementAfterPasswordRotation(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		database, secret, soon string // soon is the secret's value one second after the revocation
		denied                 int
		outcome                string
	}{
		"both have changed":     {database: "new", secret: "new", outcome: "cancel"},
		"only the secret":       {database: password, secret: "new", denied: 1, outcome: "cancel"},
		"the secret follows":    {database: "new", secret: password, soon: "new", denied: 1, outcome: "cancel"},
		"the secret stays back": {database: "new", secret: password, denied: 1, outcome: "not_cancelled"},
	} {
		synctest.Test(t, func(t *testing.T) {
			a := &fakeServer{name: "a", port: clientPort, password: tc.database}
			var secret atomic.Pointer[string]
			secret.Store(new(password))
			l := loggedIn(t, classic, func(l *proxiedConn) {
				l.stream.Dial, l.stream.Secret = a.dial, func(string) (string, error) { return *secret.Load(), nil }
			})
			l.user.sends(query("UPDATE"))

			secret.Store(&tc.secret)
			l.end(errors.New("revoked"))
			elapse(time.Second)
			secret.Store(new(cmp.Or(tc.soon, tc.secret)))
			<-l.served
			if got := a.seen("denied"); len(got) != tc.denied {
				t.Errorf("%s: failed logins = %q, want %d", name, got, tc.denied)
			}
			l.wantKillOutcome(tc.outcome + "|4711")
			if l.leftRunning.Load() != (tc.outcome == "not_cancelled") {
				t.Errorf("%s: reported as left running = %t, want true only if the KILL was not delivered",
					name, l.leftRunning.Load())
			}
		})
	}
}

func TestParseKillIgnoresOtherStatements(t *testing.T) { // not parallel: it counts allocations
	for _, sql := range []string{"", "SELECT 'KILL 1'", "KILL", "KILL QUERY ID 1", "KILL USER a", "KILL 1 + 1",
		"KILL 1; SELECT 1", "KILL -1", "KILL 4294967296", "KILL1", "/* KILL 1", "# KILL 1", "KILL 1 --1"} {
		if k, isKill := mysql.ParseKill([]byte("\x03" + sql)); isKill {
			t.Errorf("ParseKill(%q) = %s, want it not recognized as a KILL", sql, k.SQL())
		}
	}

	command := []byte("\x03/* app */ SELECT 1")
	if n := testing.AllocsPerRun(100, func() { mysql.ParseKill(command) }); n != 0 {
		t.Errorf("ParseKill of an ordinary statement makes %v allocations, want 0", n)
	}
}

func FuzzParseKill(f *testing.F) {
	f.Add("KILL /*!50000 QUERY */ 12")
	f.Add("-- a\nkill soft ('7');")
	f.Fuzz(func(t *testing.T, sql string) {
		first, isKill := mysql.ParseKill([]byte("\x03" + sql))
		if again, _ := mysql.ParseKill([]byte("\x03" + first.SQL())); isKill && again != first {
			t.Errorf("%q is normalized to %q and then to %q, want a stable result", sql, first.SQL(), again.SQL())
		}
	})
}

func FuzzReadRow(f *testing.F) {
	f.Add(identityRow(true, "1", "a", ""), true)
	f.Add(identityRow(false, "1", "a", "2"), false)
	f.Fuzz(func(t *testing.T, answer string, withEOF bool) {
		row, _, err := mysql.ReadRow(strings.NewReader(answer), withEOF)
		if len(row) > 8 || err != nil && row != nil {
			t.Errorf("ReadRow = %q, %v; want at most 8 columns, and no row with an error", row, err)
		}
	})
}

func TestFailedKillDoesNotQuoteAPassword(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic)
		l.wantForwarded(query("KILL 12) /* IDENTIFIED BY 'secret' */"), failure(1064, "near ') /* IDENTIFIED BY 'secret'"))

		got := l.recorded("not_cancelled", "message")
		if !slices.Equal(got, []string{"42000"}) {
			t.Errorf("recorded message = %q, want only the SQL state 42000", got)
		}
	})
}

func TestKillDoesNotSendAnotherUpstreamsPassword(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		old := &fakeServer{name: "a", port: clientPort, password: "of the new server"}
		l := withRunningQuery(t, old)
		elapse(time.Second)
		l.anotherConn("b", func(moved *proxiedConn) {
			moved.stream.Upstream.URL = "mysql://new:3306"
			moved.stream.Secret = func(string) (string, error) { return old.password, nil }
		})

		l.end(errors.New("revoked"))
		<-l.served
		if got := old.seen("login"); len(got) > 0 {
			t.Errorf("logins at the old server = %q, want none with the new server's password", got)
		}
	})
}

func TestKillDiscardsMaskedStatementNotYetForwarded(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic)
		l.budgetWait.Store(int64(time.Hour))
		l.user.sends(query("SET PASSWORD = 'secret'; DROP TABLE t"))
		l.anotherConn("a").sendKill(query("KILL QUERY 4711"))
		l.budgetWait.Store(0)

		got := l.recorded("statement full_text result", "errno", "masked", "sql")
		want := []string{"1317|true|SET PASSWORD = '********'; DROP TABLE t"}
		if sent := l.server.received(); sent != "" || !slices.Equal(got, want) {
			t.Errorf("the database received %q and the audit log has %q, want nothing sent and %q", sent, got, want)
		}
	})
}
