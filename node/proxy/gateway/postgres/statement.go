package postgres

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
)

// text is the information kept about a prepared statement.
type text struct {
	number string // number of the statement that supplied the SQL; empty if unknown
	sql    string // truncated SQL
	secret bool   // an error message could echo a password
	masked bool   // the literals in sql are masked
	empty  bool   // the statement is an empty keep-alive
}

// statement is a unit of execution that has its own number in the audit log.
type statement struct {
	text
	name    string // prepared statement name
	private bool   // an error message could echo a password or a parameter
	repeats int    // additional executions in a batch

	// Guarded by queue.mu.
	began          time.Time
	commands       string // command tags from CommandComplete
	rows           int64
	succeeded      int    // number of successful executions
	code, message  string // error code and message
	answered, done bool
}

// complete updates s from a CommandComplete, EmptyQueryResponse, PortalSuspended or FunctionCallResponse.
func (q *queue) complete(s *statement, kind byte, body []byte, rows int64) {
	s.answered = true
	if kind == 'C' {
		tag := (&fields{rest: body}).text()
		if n, err := strconv.ParseInt(tag[strings.LastIndexByte(tag, ' ')+1:], 10, 64); err == nil {
			rows = n
		}
		if s.succeeded == 0 && len(s.commands) <= sqllog.MaxDetail {
			s.commands = strings.TrimPrefix(s.commands+"; "+tag, "; ")
		}
		if tag == "PREPARE" { // an SQL PREPARE has defined a name, and we do not know which
			q.forgetAll()
		}
	}
	s.rows += rows
}

// fail updates s from an ErrorResponse.
func (s *statement) fail(body []byte) {
	s.answered = true
	f := &fields{rest: body}
	for field := f.number(1); field != 0; field = f.number(1) {
		switch value := f.text(); field {
		case 'C':
			s.code = sqllog.Clip(value, maxName)
		case 'M':
			s.message = sqllog.Clip(value, sqllog.MaxDetail)
		}
	}
}

func (q *queue) abandon(s *statement, why string) {
	if s != nil {
		s.code = cmp.Or(s.code, why)
		q.finish(s)
	}
}

// finish records the result of a statement, unless it is already recorded.
func (q *queue) finish(s *statement) {
	if s == nil || s.done {
		return
	}
	s.done = true
	var elapsed time.Duration
	if !s.began.IsZero() {
		elapsed = time.Since(s.began)
	}
	detail := map[string]string{"command": sqllog.Clip(s.commands, sqllog.MaxDetail)}
	if s.repeats > 0 {
		detail["succeeded"] = strconv.Itoa(s.succeeded)
	}
	sqllog.Result{Number: s.number, SQL: s.sql, Took: elapsed, Rows: s.rows, Code: s.code, Message: s.message,
		Private: s.private, Masked: s.masked}.Record(q.recorder, detail)
}
