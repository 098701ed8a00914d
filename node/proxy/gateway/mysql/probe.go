package mysql

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
)

// Probe is a probe.Func. It logs in without selecting a database, and runs checkQuery.
func (g *Gateway) Probe(ctx context.Context, t *probe.Trial) error {
	secret := t.Route.MySQL.Accounts[t.Account]
	password, err := t.Secret(secret)
	if err != nil {
		return err
	}
	// While probes are paused, do not log in, because a MySQL server does not reveal whether its password has
	// changed.
	if len(t.Refused) > 0 {
		return probe.ErrUnchanged
	}

	conn, err := t.Dial(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	via := connector{t.Upstream, t.TLS, &g.breaker}
	s, err := via.logInSelf(ctx, conn, credential{t.Account, password}, t.RequestID+" login check")
	if err != nil {
		return loginFailure(ctx, t, s, err)
	}
	defer s.quit()

	_, err = s.query(checkQuery)
	refused, _ := errors.AsType[*mysqlwire.Error](err)
	switch {
	case err == nil:
		return nil
	case isExpired(refused):
		return expiredFailure(t)
	}
	return &probe.Failure{Remedy: "check the database log",
		Cause: fmt.Sprintf("the account %s can log in, but %s fails: %s", t.Account, checkQuery,
			sqllog.Clip(err.Error(), sqllog.MaxDetail))}
}

func expiredFailure(t *probe.Trial) *probe.Failure {
	return &probe.Failure{Cause: "the password of the account " + t.Account + " has expired",
		Remedy: "set a new password with ALTER USER, and store it: " +
			t.SetSecret(t.Route.MySQL.Accounts[t.Account])}
}

// loginFailure explains why a probe could not log in.
func loginFailure(ctx context.Context, t *probe.Trial, s *server, err error) *probe.Failure {
	const hostBlocked, hostNotAllowed = 1129, 1130
	secret := t.Route.MySQL.Accounts[t.Account]
	refused, _ := errors.AsType[*mysqlwire.Error](err)
	text := sqllog.Clip(err.Error(), sqllog.MaxDetail)

	f := &probe.Failure{Risk: riskOf(refused), Remedy: "check the database log"}
	switch {
	case isExpired(refused):
		return expiredFailure(t)
	case f.Risk != probe.Harmless:
		f.Cause = fmt.Sprintf("it refuses the password of the account %s, from the secret %s: %s", t.Account,
			secret, text)
		f.Remedy = "check that the account exists for the proxy's address, and store its password: " +
			t.SetSecret(secret)
		if t.TLS == nil {
			f.Remedy = "remove plaintext if the account has REQUIRE SSL. Otherwise " + f.Remedy
		}
	case refused != nil && s.greeting == nil:
		f.Cause, f.AllAccounts = "it refuses connections from the proxy: "+text, true
		switch refused.Number {
		case hostBlocked:
			f.Remedy = "unblock the proxy's address: run mysqladmin flush-hosts on the database server"
		case hostNotAllowed:
			f.Remedy = "create the route's accounts for the proxy's address"
		}
	case refused != nil:
		f.Cause = fmt.Sprintf("it refuses the account %s: %s", t.Account, text)
	case errors.Is(err, errMethod):
		f.Cause, f.Remedy = "the account "+t.Account+": "+text, "configure the account to use one of these methods"
	case gateway.IsTLSFault(err):
		f.Cause, f.Remedy, f.AllAccounts = "TLS fails: "+text, gateway.TLSRemedy, true
	case ctx.Err() != nil, errors.Is(err, os.ErrDeadlineExceeded):
		f.Cause, f.AllAccounts = "the login breaks off: it does not answer in time", true
	default:
		f.Cause, f.AllAccounts = "the login breaks off: "+text, true
		f.Remedy = "check that MySQL or MariaDB is listening at this address, and review its log"
	}

	if refused == nil && (s.greeting != nil || s.declined) {
		f.Risk = probe.AbortsLogin
	}
	return f
}
