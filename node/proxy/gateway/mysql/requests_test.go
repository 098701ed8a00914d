package mysql_test

import (
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

const (
	firstID  = "\x01\x00\x00\x00"
	executes = "\x17" + firstID + "\x00\x01\x00\x00\x00"
)

// preparedAs returns the response to a COM_STMT_PREPARE of a statement with the given number of parameters
// and no columns.
func preparedAs(parameters int) []string {
	answer := []string{"\x00" + firstID + "\x00\x00" + string([]byte{byte(parameters), 0}) + "\x00\x00\x00"}
	if parameters > 0 {
		answer = append(append(answer, slices.Repeat([]string{column}, parameters)...), eof)
	}
	return answer
}

// Each of the 256 command bytes must be refused, recorded before it is forwarded, or on a short list of
// commands that need no record.
func TestNoCommandBypassesAuditLog(t *testing.T) {
	t.Parallel()
	const (
		unrecorded = "\x01\x0e\x18\x19\x1a\x1b" // quit, ping, long data, close, reset, set option
		recorded   = "\x02\x03\x04\x07\x09\x0c\x16\x17\x1c\x1f"
	)
	for first := range 256 {
		synctest.Test(t, func(t *testing.T) {
			l, command, disk := loggedIn(t, classic), packets(0, string([]byte{byte(first)})+firstID), make(chan error)
			l.setDisk(func() error { return <-disk })
			l.user.sends(command)
			before := l.server.received()
			close(disk)
			after, answer := l.server.received(), l.user.received()

			switch {
			case strings.IndexByte(unrecorded, byte(first)) >= 0 && before == command:
			case strings.IndexByte(recorded, byte(first)) >= 0 && before == "" && after == command:
			case before+after == "" && strings.Contains(answer, "#42000iapmesh: ") && l.recorded("refused") != nil:
				l.wantForwarded(query("SELECT 1"), ok)
			default:
				t.Errorf("command %d: the database received %q before the audit record and %q after it, want it refused or recorded first",
					first, before, after)
			}
		})
	}
}

func TestStatementIsNotSentIfRecordingFails(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic)
		l.setDisk(func() error { return gate.ErrNotRecorded })
		l.user.sends(query("DROP TABLE orders"))
		l.wantFinalError(1053, "could not be recorded")
		if got := l.server.received(); got != "" || len(l.dialed) > 0 {
			t.Errorf("the database received %q, want nothing and no connection for a KILL", got)
		}
	})
}

func TestGatewayFindsEndOfEveryResponseType(t *testing.T) {
	t.Parallel()
	for _, withEOF := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			capabilities, columns := classic, []string{"\x01", column, eof}
			end := func(status byte) string { return "\xfe\x00\x00" + string([]byte{status, 0}) }
			if !withEOF {
				capabilities, columns = mysqlwire.Understood, columns[:2]
				end = func(status byte) string { return "\xfe\x00\x00" + string([]byte{status, 0}) + "\x00\x00and a text" }
			}

			l := loggedIn(t, capabilities)
			l.wantForwarded(query("UPDATE"), "\x00\xfc\x00\x01\x00\x02\x00\x00\x00")
			l.wantForwarded(query("SELECT"), slices.Concat(columns, []string{"\x00", "\xfb", "\x01\xff", end(2)})...)
			l.wantForwarded(query("CALL"), slices.Concat(columns, []string{"\x01a", end(0x0a), "\x00\x02\x00\x0a\x00\x00\x00", ok})...)
			l.wantForwarded(query("FAILS"), slices.Concat(columns, []string{"\x01a", failure(1317, "interrupted")})...)
			l.wantForwarded(packets(0, "\x16SELECT"), slices.Concat([]string{"\x00" + firstID + "\x01\x00\x00\x00\x00\x00\x00"}, columns[1:])...)
			l.wantForwarded(packets(0, "\x17"+firstID+"\x01\x01\x00\x00\x00"), "\x01", column, end(0x42))
			l.wantForwarded(packets(0, "\x1c"+firstID+firstID), "\x00\x00\x01a", end(0x42))
			l.wantForwarded(packets(0, "\x19"+firstID))
			l.wantForwarded(packets(0, "\x04orders\x00"), column, end(2))
			l.wantForwarded(packets(0, "\x09"), "Uptime: 1")

			want := []string{"1|UPDATE|256|||", "2|SELECT|3|||", "3|CALL|3|||", "4|FAILS|1|42000|1317|interrupted",
				"5|SELECT|0|||", "6|SELECT|0|||", "7|SELECT|1|||", "8||1|||", "9||0|||"}
			if got := l.recorded("result", "statement", "sql", "rows", "error", "errno", "message"); !slices.Equal(got, want) {
				t.Errorf("recorded results = %q, want %q", got, want)
			}
		})
	}
}

func TestMultiPacketStatementIsForwardedAndRecordedWhole(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic)
		sql := strings.Repeat("äb ", mysqlwire.MaxPayload/4) + "\xff\x00 DROP TABLE orders"
		row := "\xfe" + strings.Repeat("\xff", mysqlwire.MaxPayload+1)
		l.wantForwarded(query(sql), "\x01", column, eof, row, row[:mysqlwire.MaxPayload], eof)

		var whole strings.Builder
		for _, piece := range l.recorded("statement more", "quoted", "sql") {
			quoted, text, _ := strings.Cut(piece, "|")
			if len(text) > 8<<10 || quoted == "" && strings.Contains(text, `"`) {
				t.Fatalf("an event has %d bytes, want at most 8 KiB, and the quoted flag if it contains quotes", len(text))
			}
			whole.WriteString(text)
		}

		plain, rest, _ := strings.Cut(whole.String(), `"`)
		quoted, rest, _ := strings.Cut(rest, `"`)
		if text, err := strconv.Unquote(`"` + quoted + `"`); plain+text+rest != sql || err != nil {
			t.Errorf("%d bytes are recorded (error %v), want the statement's %d bytes unchanged",
				len(plain+text+rest), err, len(sql))
		}
		if got := l.recorded("result", "rows"); got[0] != "2" {
			t.Errorf("recorded row counts = %q, want 2", got)
		}
	})
}

func TestInvalidPacketEndsConnectionWithError(t *testing.T) {
	t.Parallel()
	full := strings.Repeat("a", mysqlwire.MaxPayload)
	for _, tc := range []struct {
		sent   string
		number uint16
		says   string
	}{
		{packets(1, "\x03SELECT 1"), 1156, "out of order"},
		{packets(0, ""), 1156, "empty"},
		{query(strings.Repeat(full, 4) + "abcde"), 1153, "at most 64 MiB"},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := loggedIn(t, classic)
			l.user.sends(tc.sent)
			if l.wantFinalError(tc.number, tc.says); l.server.received() != "" {
				t.Errorf("%s: the database received part of the invalid packet, want nothing", tc.says)
			}
		})
	}
}

func TestLongCommandsCountAgainstUsersMemoryLimit(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic)
		l.stream.Quota.Add(253 << 20)
		for range 3 { // each command releases the memory that it reserved
			l.wantForwarded(query(strings.Repeat("a", 1<<20)), ok)
		}
		l.user.sends(query(strings.Repeat("a", 2<<20)))
		l.wantFinalError(1153, "too much of your data")
	})
}

func TestDatabaseCannotRequestLocalFile(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := loggedIn(t, classic)
		l.user.sends(query("SELECT 1"))
		l.server.sends(packets(1, "\xfb/etc/passwd"))
		<-l.served
		if got := l.user.received(); strings.Contains(got, "passwd") || !strings.Contains(got, "asks for a file") {
			t.Errorf("the user received %q, want an error instead of the file request", got)
		}
	})
}

func TestRunningStatementIsKilledWhenConnectionEnds(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		end           func(*proxiedConn)
		running, kill bool
	}{
		"access ends":            {func(l *proxiedConn) { l.end(errors.New("revoked")) }, true, true},
		"the user leaves":        {func(l *proxiedConn) { l.user.conn.Close() }, true, true},
		"the database closes it": {func(l *proxiedConn) { l.server.conn.Close() }, true, false},
		"nothing runs":           {func(l *proxiedConn) { l.end(errors.New("revoked")) }, false, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := loggedIn(t, classic)
			if l.user.sends(query("SELECT SLEEP(100)")); !tc.running {
				l.server.sends(packets(1, ok))
			}

			tc.end(l)
			if synctest.Wait(); (len(l.dialed) > 0) != tc.kill {
				t.Fatalf("%s: the gateway opened %d extra connections, want one for a KILL: %v", name, len(l.dialed), tc.kill)
			}
			if tc.kill {
				other := <-l.dialed
				other.sends(greeting(mysqlwire.NativePassword))
				account := parseLogin(t, other.received()).User
				other.sends(packets(2, ok))
				other.received()
				other.sends(identityRow(true, "9", "a", clientPort))
				if got := other.received(); got != query("KILL 4711") || account != "reader" {
					t.Errorf("%s: the extra connection logged in as %s and sent %q, want reader and KILL 4711", name, account, got)
				}
				other.sends(packets(1, ok))
			}

			<-l.served
			if l.Err() != nil {
				l.wantFinalError(1053, "revoked")
			}
			events := strings.Join(l.recorded("result cancel", "error", "process"), " ")
			if strings.Contains(events, "interrupted") != tc.running || strings.Contains(events, "4711") != tc.kill {
				t.Errorf("%s: recorded events = %q, want interrupted = %v and a cancel of 4711 = %v",
					name, events, tc.running, tc.kill)
			}
		})
	}
}

func TestFailedKillIsRecorded(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := withRunningQuery(t, &fakeServer{refusal: failure(1040, "Too many connections")})
		l.end(errors.New("revoked"))
		<-l.served
		if got := l.recorded("not_cancelled", "message"); len(got) != 1 || !strings.Contains(got[0], "Too many") {
			t.Errorf("not_cancelled messages = %q, want one with the server's error", got)
		}
	})
}

func TestServerIdleTimeoutErrorReachesUser(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l, why := loggedIn(t, classic), packets(0, failure(4031, "inactivity"))
		time.Sleep(8 * time.Hour)
		synctest.Wait()
		l.server.sends(why)
		if <-l.served; l.user.received() != why {
			t.Error("the user did not receive the server's inactivity error")
		}
	})
}

func TestParametersAreRecordedOnlyWithContent(t *testing.T) {
	t.Parallel()
	const values = "\x02" + "\x01" + "\xfd\x00\x06\x00\x01\x00\x08\x80\x0c\x00\x0b\x00\xfc\x00" + "\x06secret" + "\xff" +
		"\xff\xff\xff\xff\xff\xff\xff\xff" + "\x07\xea\x07\x0c\x1c\x09\x05\x01" + "\x08\x01\x01\x00\x00\x00\x02\x03\x04"
	const want = "$7 begins with \"long\"\n" + "$1 = \"secret\"\n$2 = NULL\n$3 = -1\n$4 = 18446744073709551615\n" +
		"$5 = 2026-12-28 09:05:01.000000\n$6 = -26:03:04.000000\n$7 = (sent before)\n"

	for _, content := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			l := loggedIn(t, classic)
			l.content = content
			l.wantForwarded(packets(0, "\x16INSERT"), preparedAs(7)...)
			l.wantForwarded(packets(0, "\x18"+firstID+"\x06\x00long"))
			l.wantForwarded(packets(0, executes+values), failure(1062, "Duplicate entry 'secret'"))

			if got := strings.Join(l.recorded("parameters"), ""); content && got != want || !content && got != "" {
				t.Errorf("with content = %t, recorded parameters = %q; want them only with content", content, got)
			}
			got := l.recorded("statement result", "statement", "prepared_by", "sql", "errno", "message")
			if !slices.Equal(got, []string{"1||INSERT||", "2|1|INSERT||", "2||INSERT|1062|"}) {
				t.Errorf("recorded events = %q, want the prepare, the execution and its error number without the message", got)
			}
		})
	}
}

func TestPasswordsAreMaskedInRecordedStatements(t *testing.T) {
	t.Parallel()
	for _, sql := range []string{ // <> marks the parts that must be masked
		"CREATE USER 'a'@'%' IDENTIFIED BY <'x'>",
		"create or replace user if not exists a@localhost identified by <\"x\"> , `b` identified by <'it''s; ä'>;",
		"ALTER USER USER() IDENTIFIED WITH caching_sha2_password BY <'new'> REPLACE <'old'> COMMENT 'kept'",
		"ALTER USER a IDENTIFIED VIA ed25519 USING PASSWORD(<'x'>) OR unix_socket",
		"CREATE USER a IDENTIFIED WITH 'mysql_native_password' AS <'*AB'>",
		"GRANT ALL ON shop.* TO 'a' IDENTIFIED BY PASSWORD <'*AB'> WITH GRANT OPTION",
		"SET PASSWORD = <'x'>", "SET PASSWORD=<'x\\'>", "SET PASSWORD FOR 'a'@'b' = PASSWORD(<'x'>)",
		"SET PASSWORD = <'new'> REPLACE <'old'> RETAIN CURRENT PASSWORD",
		"GRANT SELECT ON *.* TO a AS 'root'",
		"SELECT 1 AS identified ORDER BY 'x'",
	} {
		synctest.Test(t, func(t *testing.T) {
			var sent, want string
			for i, part := range strings.FieldsFunc(" "+sql+" ", func(r rune) bool { return r == '<' || r == '>' }) {
				if sent += part; i%2 == 1 {
					part = "'********'"
				}
				want += part
			}

			l := loggedIn(t, classic)
			l.wantForwarded(query(sent), failure(1064, "near the text"))

			got := l.recorded("statement", "sql")[0]
			if unquoted, err := strconv.Unquote(got); err == nil {
				got = unquoted
			}
			if message := l.recorded("result", "message")[0]; got != want || (message == "") != (sent != want) {
				t.Errorf("%q is recorded as %q with the error message %q, want %q, and no message if anything was masked",
					sent, got, message, want)
			}
		})
	}
}

// FuzzConnection sends arbitrary bytes from both sides. The database must receive only whole commands,
// every statement must have an audit record, and all goroutines must exit.
func FuzzConnection(f *testing.F) {
	f.Add(query("SELECT 1")+query("SET PASSWORD = 'x'"), packets(1, "\x01", column, eof, "\x01a", eof)+packets(1, ok))
	f.Add(packets(0, "\x16SELECT ?")+packets(0, executes+"\x00\x01\x0c\x00\x04\xea\x07\x0c\x1c"), packets(1, preparedAs(1)...))
	f.Add(packets(0, "\x11root"), packets(0, failure(1, "")))
	f.Fuzz(func(t *testing.T, fromUser, fromServer string) {
		synctest.Test(t, func(t *testing.T) {
			l := loggedIn(t, classic)
			l.user.sends(fromUser)
			l.server.sends(fromServer)
			l.server.conn.Close()

			got, statements := []byte(l.server.received()), 0
			for len(got) > 0 {
				size, sequence := mysqlwire.Header(got)
				if sequence != 0 || size == 0 || !strings.Contains(fromUser, string(got[:mysqlwire.HeaderSize+size])) {
					t.Fatalf("the database received %q, want only whole commands that the user sent", got)
				}
				if first := got[mysqlwire.HeaderSize]; first == 0x03 || first == 0x16 || first == 0x17 {
					statements++
				}
				got = got[mysqlwire.HeaderSize+size:]
			}

			if n := len(l.recorded("statement prepare")); n < statements {
				t.Errorf("%d statements reached the database, but only %d were recorded", statements, n)
			}
		})
	})
}
