package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
)

// checkQuery is the probe's test query. It needs no privileges and has no side effects.
const checkQuery = "SELECT 1"

// PgBouncer reports all its errors as protocol violations, so only the messages distinguish them.
var (
	poolerPassword = lazy.MustCompile(`(?i)auth(entication)? failed|wrong password|^no such user`)
	poolerOutage   = lazy.MustCompile(`\((max_\w+|server down)\)$|cannot connect|shutting down|starting up`)
)

// Probe is a probe.Func. It logs in and runs checkQuery if the role may use the database.
//
// The server may restrict a role to some databases, so Probe tries several until the server accepts one.
func Probe(ctx context.Context, t *probe.Trial) error {
	password, err := t.Secret(t.Route.Postgres.Accounts[t.Account])
	if err != nil {
		return err
	}

	var tried []string
	var rejected *pgconn.PgError
	for _, database := range databasesToProbe(t) {
		if database == "" || !t.Route.Postgres.Opens(database) || slices.Contains(tried, database) {
			continue
		}
		tried = append(tried, database)
		p := &prober{Trial: t, password: password, database: database}
		err := p.run(ctx)
		refused, ok := errors.AsType[*pgconn.PgError](err)
		if !ok {
			return err
		}
		// Prefer the error for the database that has worked before, because the other names are only guesses.
		if !slices.Contains(tried, t.Worked) || database == t.Worked {
			rejected = refused
		}
	}
	cause := fmt.Sprintf("it admits the role %s to none of the databases %s: %s", t.Account,
		sqllog.Clip(strings.Join(tried, ", "), sqllog.MaxDetail), sqllog.Clip(rejected.Message, sqllog.MaxDetail))

	if len(t.Route.Postgres.Databases) > 0 {
		return &probe.Failure{Cause: cause, Remedy: "check the names in postgres.databases, and that the role " +
			"has CONNECT and is allowed by pg_hba.conf or the pooler's configuration"}
	}

	rules, userRefused := "pg_hba.conf", t.Failed != ""
	// With a pooler, a user's failed login proves nothing, because a pooler also rejects mistyped database
	// names.
	if rejected.Code != pgwire.NotAuthorized {
		rules, userRefused = "the pooler's configuration", false
	}
	if t.Worked != "" || userRefused {
		return &probe.Failure{Cause: cause, Remedy: "allow the role to connect from the proxies in " + rules}
	}
	return &probe.Unproved{Cause: cause,
		Remedy: "check " + rules + ". If it allows the role on a different database, connect to that database " +
			"once as a user"}
}

// databasesToProbe returns the names that Probe considers, in order. If the route lists no databases, the
// names are guesses, and the name from a user's failed login comes last.
func databasesToProbe(t *probe.Trial) []string {
	if listed := t.Route.Postgres.Databases; len(listed) > 0 {
		return append([]string{t.Worked}, listed...)
	}
	return []string{t.Worked, "postgres", t.Account, t.Failed}
}

// The SQLSTATEs for a database that a role cannot use.
const unknownDatabase, noPrivilege = "3D000", "42501"

// prober probes the login to a single database.
type prober struct {
	*probe.Trial
	password, database string
}

// run probes the login to p.database. It returns a *pgconn.PgError if the server rejects that database, and
// another database should be tried.
func (p *prober) run(ctx context.Context) error {
	if len(p.Refused) == 0 {
		return p.logIn(ctx, &authentication{})
	}
	// A changed password has a new salt. A pooler may generate a salt for each connection, so send the password
	// only after seeing the same new salt twice.
	first := &authentication{allows: func(string) bool { return false }}
	err := p.logIn(ctx, first)
	if first.salt == "" || slices.Contains(p.Refused, first.salt) {
		return err
	}
	return p.logIn(ctx, &authentication{allows: func(salt string) bool { return salt == first.salt }})
}

func (p *prober) logIn(ctx context.Context, a *authentication) error {
	conn, err := p.Dial(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	server, err := startTLS(ctx, conn, p.TLS)
	if err != nil {
		return p.classifyLogin(ctx, err, a)
	}

	g := &greeting{version: pgwire.Protocol30, auth: a}
	settings := map[string]string{"user": p.Account, "database": p.database,
		"application_name": "iapmesh login check " + p.RequestID}
	err = g.logIn(ctx, server, settings, p.password, func(r io.Reader) reader {
		return newReader(r, func() error { return nil })
	})
	if err != nil {
		return p.classifyLogin(ctx, err, a)
	}

	err = runCheckQuery(server, g.in)
	_, _ = server.Write(pgwire.Append(nil, 'X', nil)) // Terminate; the result does not depend on it
	return p.classifyQuery(err)
}

// runCheckQuery returns a *pgconn.PgError if the server refuses the statement.
func runCheckQuery(server io.Writer, answers reader) error {
	if _, err := server.Write(pgwire.Append(nil, 'Q', []byte(checkQuery+"\x00"))); err != nil {
		return err
	}

	for {
		kind, size, err := answers.next()
		if err != nil {
			return err
		}
		message, err := answers.readMessage(size)
		if err != nil {
			return err
		}

		switch kind {
		case 'Z':
			return nil
		case 'E':
			var s statement
			s.fail(message[pgwire.HeaderSize:])
			return &pgconn.PgError{Severity: "ERROR", Code: s.code, Message: s.message}
		}
	}
}

// classifyQuery converts the result of checkQuery to a probe result.
func (p *prober) classifyQuery(err error) error {
	if err == nil {
		return nil
	}
	cause := fmt.Sprintf("the role %s can log in, but %s fails in the database %s: %s", p.Account, checkQuery,
		sqllog.Clip(p.database, maxName), sqllog.Clip(err.Error(), sqllog.MaxDetail))

	// A pooler accepts the login itself, and discovers only at the first query that the role cannot use this
	// database.
	refused, _ := errors.AsType[*pgconn.PgError](err)
	if refused != nil && p.database != p.Worked &&
		slices.Contains([]string{unknownDatabase, noPrivilege, pgwire.ProtocolViolation}, refused.Code) {
		if len(p.Route.Postgres.Databases) > 0 {
			return refused
		}
		return &probe.Unproved{Cause: cause, Remedy: "connect once as a user, so that the check knows which " +
			"database to use"}
	}
	return &probe.Failure{Cause: cause, Remedy: "check the database log"}
}

// classifyLogin converts a login error to a probe result.
func (p *prober) classifyLogin(ctx context.Context, err error, a *authentication) error {
	refused, _ := errors.AsType[*pgconn.PgError](err)
	f := &probe.Failure{Risk: a.risk(refused), AllAccounts: true, Remedy: "check the database log"}
	switch {
	case errors.Is(err, probe.ErrUnchanged):
		return probe.ErrUnchanged
	case gateway.IsTLSFault(err):
		f.Cause = "TLS fails: " + sqllog.Clip(err.Error(), sqllog.MaxDetail)
		f.Remedy = gateway.TLSRemedy
	case refused == nil && ctx.Err() != nil:
		f.Cause = "the login breaks off: it does not answer in time"
	case refused == nil:
		f.Cause = "the login breaks off: " + sqllog.Clip(err.Error(), sqllog.MaxDetail)
		f.Remedy = "check that PostgreSQL is listening at this address, and review its log"
	case f.Risk != probe.Harmless:
		secret := p.Route.Postgres.Accounts[p.Account]
		f.Cause = fmt.Sprintf("it refuses the password of the role %s, from the secret %s: %s", p.Account, secret,
			sqllog.Clip(refused.Message, sqllog.MaxDetail))
		// PostgreSQL gives the same error for a wrong password, an expired one and an unknown role.
		f.Remedy = "check that the role exists and that its password has not expired (VALID UNTIL), and store " +
			"its password: " + p.SetSecret(secret)
		f.Challenge, f.AllAccounts = a.salt, false
	case len(p.Route.Postgres.Databases) > 0 && (refused.Code == unknownDatabase || refused.Code == noPrivilege):
		return refused // a valid password is not enough, because users can open no other database
	case isAboutDatabase(refused, a) && a.accepted:
		return nil
	case isAboutDatabase(refused, a):
		return refused
	default:
		f.Cause = fmt.Sprintf("it refuses the role %s: %s", p.Account,
			sqllog.Clip(refused.Message, sqllog.MaxDetail))
		f.AllAccounts = false
	}
	return f
}

// isAboutDatabase reports whether a login that was refused for a reason other than the password might succeed
// with a different database or different settings.
func isAboutDatabase(refused *pgconn.PgError, a *authentication) bool {
	switch refused.Code {
	case pgwire.NotAuthorized: // a pg_hba.conf rejection before authentication, or NOLOGIN after it
		return !a.accepted && !strings.Contains(refused.Message, "certificate")
	case pgwire.TooManyConnections:
		return refused.Routine == "CheckMyDatabase"
	case pgwire.ProtocolViolation:
		return !poolerOutage.MatchString(refused.Message)
	}
	return refused.Code != pgwire.CannotConnectNow
}

// authentication tracks the server's authentication messages (type R) during a login.
type authentication struct {
	allows func(salt string) bool // reports whether the password may be sent; nil always allows it

	salt     string // set only for SCRAM
	sent     bool   // the password, or a proof of it, was sent to the server
	verified bool   // SCRAM has succeeded; a pooler may still refuse the login
	accepted bool
}

// read processes an authentication message. It returns an error if the client must not respond to it.
func (a *authentication) read(body []byte) error {
	f := &fields{rest: body}
	switch f.number(4) {
	case pgproto3.AuthTypeOk:
		a.accepted = true
		return nil
	case pgproto3.AuthTypeSASLFinal:
		a.verified = bytes.HasPrefix(f.rest, []byte("v=")) // v=SIGNATURE, or e=ERROR
		return nil
	case pgproto3.AuthTypeSASLContinue: // r=NONCE,s=SALT,i=ITERATIONS (RFC 5802, section 7)
		_, salt, _ := strings.Cut(string(f.rest), ",s=")
		a.salt = sqllog.Clip(salt, sqllog.MaxDetail)
	case pgproto3.AuthTypeCleartextPassword, pgproto3.AuthTypeMD5Password:
	default:
		return nil
	}

	if a.allows != nil && !a.allows(a.salt) {
		return probe.ErrUnchanged
	}
	a.sent = true
	return nil
}

// risk returns the risk of repeating a failed login. refused is nil if the server sent no error.
//
// Unlike PostgreSQL, a pooler reports an unknown database, a full pool or an unreachable server between the
// password and AuthenticationOk. An unrecognized error is treated as a wrong password, to avoid a lockout.
func (a *authentication) risk(refused *pgconn.PgError) probe.Risk {
	wrongPassword := !a.verified
	if refused != nil {
		switch class := refused.Code[:min(len(refused.Code), 2)]; class {
		case "28": // invalid authorization
			wrongPassword = true
		case "08": // connection exception
			wrongPassword = poolerPassword.MatchString(refused.Message)
		case "3D", "42", "53", "57": // unknown database, no privilege, insufficient resources, shutdown
			wrongPassword = false
		}
	}

	if a.sent && !a.accepted && wrongPassword {
		return probe.LocksAccount
	}
	return probe.Harmless
}
