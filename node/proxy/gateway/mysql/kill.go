package mysql

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

const (
	maxKillLogins = 24 // attempts to reach a specific server behind a load balancer
	// killSetbacks is the number of failures after which the search stops early. Failures include errors, and
	// servers that appear to match but lack the connection, since clones of a server can have the same
	// variables.
	killSetbacks = 3
)

// killCommand is a KILL of one connection, or of its statement.
type killCommand struct {
	ID        uint32
	QueryOnly bool
	Soft      bool // MariaDB's KILL SOFT
}

func (k killCommand) sql() string {
	sql := "KILL "
	if k.Soft {
		sql += "SOFT "
	}
	if k.QueryOnly {
		sql += "QUERY "
	}
	return sql + k.process()
}

func (k killCommand) process() string { return strconv.FormatUint(uint64(k.ID), 10) }

// record records the outcome of the KILL. failure is empty if the KILL was delivered.
func (k killCommand) record(to *recording.Recorder, failure string) {
	if failure == "" {
		to.Later(sqllog.Cancel, map[string]string{"process": k.process()})
		return
	}
	to.Later(sqllog.NotCancelled,
		map[string]string{"process": k.process(), "message": sqllog.Clip(failure, sqllog.MaxDetail)})
}

// killRunning kills this connection's running statement. Closing the connection is not enough, because the
// database notices that only when it writes.
func (c *connection) killRunning() {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.Permit.Context()), endWithin)
	defer cancel()

	command, failure := killCommand{ID: c.session.identity.ID}, ""
	if err := c.gateway.kill(ctx, c.session, command, false); err != nil {
		failure = err.Error()
		c.LeftRunning()
	}
	command.record(c.recorder, failure)
}

var errUnidentified = errors.New("the server does not identify connections, so KILL could hit another one")

// kill logs in repeatedly until it reaches the server that has the session, and sends KILL there. See
// identity.confirm for large.
func (g *Gateway) kill(ctx context.Context, s *session, command killCommand, large bool) error {
	if s.identity.Port == "" {
		return errUnidentified
	}

	// Keep connections to other servers open, or a least-connections balancer would choose those servers again.
	var open []*server
	closeAll := func() {
		for _, other := range open {
			other.quit()
		}
		open = nil
	}
	defer closeAll()

	login := killLogin{session: s, newest: g.newestPassword(s)}
	setbacks := 0
	for range maxKillLogins {
		reached, err := login.next(ctx)
		if err == nil {
			open = append(open, reached)
			err = s.identity.confirm(ctx, reached.query, large)
		}
		if err == nil {
			_, err = reached.query(command.sql())
			return err
		}
		if errors.Is(err, errOtherServer) {
			continue
		}

		setbacks++
		if setbacks == killSetbacks || ctx.Err() != nil {
			return err
		}
		closeAll() // the account may have reached its connection limit
	}
	return fmt.Errorf("%d logins in a row have reached other servers behind the same address", maxKillLogins)
}

// killLogin logs in to the account of a session, whose password may have been rotated since.
type killLogin struct {
	*session
	newest  string   // the password that has worked most recently
	refused []string // passwords that were refused; each is tried only once
	refusal error    // the error from the last refusal
}

func (l *killLogin) next(ctx context.Context) (*server, error) {
	for {
		password, err := l.password(ctx)
		if err != nil {
			return nil, err
		}
		conn, err := l.dial(ctx)
		if err != nil {
			return nil, err
		}

		deadline, _ := ctx.Deadline()
		_ = conn.SetDeadline(deadline) // if the connection is closed, the login fails
		s, err := l.logInSelf(ctx, conn, credential{l.account.name, password}, l.requestID)
		if err == nil {
			return s, nil
		}
		conn.Close()

		refused, _ := errors.AsType[*mysqlwire.Error](err)
		if riskOf(refused) != probe.LocksAccount {
			return nil, err
		}
		l.refused, l.refusal = append(l.refused, password), err
	}
}

// password returns a password that the server has not refused. During a rotation, either the secret or the
// database changes first. In the latter case, password waits for the secret to change until ctx is done.
func (l *killLogin) password(ctx context.Context) (string, error) {
	const pollEvery = 250 * time.Millisecond
	for {
		candidates := []string{l.newest, l.account.password}
		current, err := l.secret()
		if err == nil {
			candidates = slices.Insert(candidates, 0, current)
		}
		for _, password := range candidates {
			if !slices.Contains(l.refused, password) {
				return password, nil
			}
		}

		if wait.Sleep(ctx, pollEvery) != nil {
			return "", l.refusal
		}
	}
}

// killError returns the error to show to a user whose KILL was not delivered, or nil if err is nil.
func killError(err error) *mysqlwire.Error {
	if err == nil {
		return nil
	}

	kind := mysqlwire.Unknown
	refused, _ := errors.AsType[*mysqlwire.Error](err)
	if errors.Is(err, errGone) || refused != nil && refused.Number == mysqlwire.UnknownThread.Number {
		kind = mysqlwire.UnknownThread // drivers expect this error for a connection that has just ended
	}
	return kind.With("the KILL was not delivered: " + sqllog.Clip(err.Error(), sqllog.MaxDetail))
}
