package mysql

import (
	"bytes"
	"context"
	"errors"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

// A client cancels a statement by opening a second connection and sending KILL QUERY with the ID of the
// first. The second connection may reach another proxy and another server. So if the ID belongs to one of the
// same user's connections, the gateway delivers the KILL itself. Any other ID, such as one from SHOW
// PROCESSLIST, refers to a connection on the sender's own server.

// cancellation is a user's KILL that is being processed.
type cancellation struct {
	request killRequest
	target  *match // if nil, the KILL is forwarded unchanged to the sender's server
	dropped bool   // the statement was dropped before the target's proxy sent it
	failure *mysqlwire.Error
}

// beginKill finds the target of a KILL, and drops the target's statement if a proxy has not sent it yet. It
// runs before the KILL is recorded, because that record may have to wait behind the records of the same
// statement.
func (r *requests) beginKill(ctx context.Context, command killCommand) *cancellation {
	self := r.session
	k := &cancellation{request: killRequest{killCommand: command, Subject: self.subject,
		Account: self.account.name, Program: self.program, From: self.requestID}}

	matches, complete := r.gateway.find(ctx, self.route, k.request)
	switch {
	case command.ID == self.identity.ID && (len(matches) == 0 || matches[0].Rank <= rankOpen):
		return k // the connection kills itself
	case len(matches) > 1:
		k.failure = killError(errors.New("you have connections with this id on several servers"))
		return k
	case len(matches) == 0:
		listed := strings.Contains(strings.ToLower(r.previousSQL), "processlist")
		if !complete && !listed && r.gateway.knowsOtherServer(self) {
			k.failure = killError(errors.New("the route has several servers, and not all proxies could be " +
				"searched for the connection; if it is on this server, run SHOW PROCESSLIST first"))
		}
		return k
	}

	k.target, k.request.Step = &matches[0], stepInterrupt
	reply := r.gateway.performAt(ctx, self.route, *k.target, k.request)
	k.dropped, k.request.Large, k.failure = reply.Dropped, reply.Large, reply.Error
	return k
}

// deliverKill runs after a KILL is recorded. It reports whether the command must be forwarded to the sender's
// own server. If not, the KILL has either been delivered or failed with k.failure.
func (r *requests) deliverKill(ctx context.Context, k *cancellation) (forward bool) {
	switch {
	case k.failure != nil, k.dropped && k.request.QueryOnly:
		return false
	case k.target == nil:
		return true
	}

	target := k.target.Identity
	if target.Server == r.session.identity.Server {
		// The target cannot be identified, for example behind an SQL proxy, which assigns its own connection IDs
		// and translates them in a KILL.
		if target.Port == "" {
			if r.gateway.knowsOtherServer(r.session) {
				k.failure = killError(errUnidentified)
			}
			return k.failure == nil
		}

		query := func(sql string) ([]string, error) { return r.ask(ctx, queryCommand(sql)) }
		if target.confirm(ctx, query, k.request.Large) == nil {
			return true
		}
	}

	k.request.Step = stepKill
	k.failure = r.gateway.performAt(ctx, r.session.route, *k.target, k.request).Error
	return false
}

// ask runs one of the gateway's own commands between two of the user's commands. The user does not see the
// response.
func (r *requests) ask(ctx context.Context, command []byte) ([]string, error) {
	c := &call{internal: &internalAnswer{}, done: make(chan struct{})}
	select {
	case r.calls <- c:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	if err := r.write(mysqlwire.Packet(0, command)); err != nil {
		return nil, err
	}

	select {
	case <-c.done:
		return c.internal.row, c.internal.err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// parseKill recognizes COM_PROCESS_KILL, and queries that consist of a single KILL with a literal ID:
//
//	KILL [HARD | SOFT] [CONNECTION | QUERY] 12
//
// It allows comments, quotes and parentheses, which drivers add. It does not allocate for other commands.
func parseKill(command []byte) (k killCommand, ok bool) {
	if command[0] == comProcessKill {
		f := mysqlwire.Fields{Rest: command[1:]}
		k.ID = uint32(f.Number(4))
		return k, !f.Short
	}
	if command[0] != comQuery || len(command) > smallCommand {
		return k, false
	}

	word, rest := nextWord(command[1:])
	accept := func(keyword string) bool {
		if !bytes.EqualFold(word, []byte(keyword)) {
			return false
		}
		word, rest = nextWord(rest)
		return true
	}
	if !accept("kill") {
		return k, false
	}
	k.Soft = !accept("hard") && accept("soft")
	k.QueryOnly = !accept("connection") && accept("query")

	id, err := strconv.ParseUint(string(word), 10, 32)
	k.ID = uint32(id)
	more, _ := nextWord(rest)
	return k, err == nil && len(more) == 0
}

// nextWord returns the next run of letters and digits, or else one byte. It skips white space, comments,
// quotes, parentheses and semicolons, but not the text in a versioned comment such as /*!50000 QUERY */.
func nextWord(sql []byte) (word, rest []byte) {
	const digits = "0123456789"
	for {
		sql = bytes.TrimLeft(sql, " \t\r\n\f\v\x00'\"();")
		switch {
		case bytes.HasPrefix(sql, []byte("/*!")):
			sql = bytes.TrimLeft(sql[len("/*!"):], digits)
		case bytes.HasPrefix(sql, []byte("*/")):
			sql = sql[len("*/"):]
		case bytes.HasPrefix(sql, []byte("/*")):
			_, sql, _ = bytes.Cut(sql[len("/*"):], []byte("*/"))
		case bytes.HasPrefix(sql, []byte("#")),
			bytes.HasPrefix(sql, []byte("--")) && (len(sql) == 2 || sql[2] <= ' '):
			_, sql, _ = bytes.Cut(sql, []byte("\n"))
		default:
			size := 0
			for size < len(sql) && isAlphanumeric(sql[size]) {
				size++
			}
			size = min(max(size, 1), len(sql))
			return sql[:size], sql[size:]
		}
	}
}

func isAlphanumeric(b byte) bool {
	return '0' <= b && b <= '9' || 'a' <= b && b <= 'z' || 'A' <= b && b <= 'Z'
}
