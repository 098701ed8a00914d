package mysql

import (
	"context"
	"errors"
	"fmt"

	"github.com/iapmesh/iapmesh/internal/wire/mysqlwire"
	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/gateway/probe"
	"github.com/iapmesh/iapmesh/node/internal/gateway/sqllog"
)

// Probe is a probe.Func. It names no database, and sends no statement.
func Probe(ctx context.Context, t *probe.Trial) error {
	secret := t.Route.MySQL.Accounts[t.Account]
	password, err := t.Secret(secret)
	if err != nil {
		return err
	}
	if len(t.Refused) > 0 { // a server shows nothing of its password
		return probe.ErrUnchanged
	}
	conn, err := t.Dial(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	s, err := logInAlone(ctx, conn, t.TLS, credential{t.Account, password}, t.RequestID+" login check")
	if err == nil {
		s.quit()
		return nil
	}
	refused, _ := errors.AsType[*mysqlwire.Error](err)
	text := sqllog.Clip(err.Error(), sqllog.MaxDetail)
	f := &probe.Failure{Risk: riskOf(refused), Remedy: "read the log of the database"}
	switch {
	case f.Risk != probe.Harmless:
		f.Cause = fmt.Sprintf("it refuses the password of the account %s, from the secret %s: %s", t.Account,
			secret, text)
		f.Remedy = "check that the account exists for the proxy's address, and store its password: " +
			t.SetSecret(secret)
		if t.TLS == nil {
			f.Remedy = "remove plaintext if the account has REQUIRE SSL. Otherwise " + f.Remedy
		}
	case refused != nil:
		f.Cause, f.AllAccounts = fmt.Sprintf("it refuses the account %s: %s", t.Account, text), s == nil
	case errors.Is(err, errMethod):
		f.Cause, f.Remedy = "the account "+t.Account+": "+text, "give the account one of these methods"
	case gateway.IsTLSFault(err):
		f.Cause, f.Remedy, f.AllAccounts = "TLS fails: "+text, gateway.TLSRemedy, true
	case ctx.Err() != nil:
		f.Cause, f.AllAccounts = "the login breaks off: it does not answer in time", true
	default:
		f.Cause, f.AllAccounts = "the login breaks off: "+text, true
		f.Remedy = "check that MySQL or MariaDB listens at this address, and read its log"
	}
	return f
}
