package mysql

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	loginWithin = time.Minute // measured from the opening of the tunnel
	greetWithin = 10 * time.Second
	// answerWithin is how long the user's client has to respond to the greeting. It must respond before the
	// server times out (see server.decline).
	answerWithin = 8 * time.Second
	admitWithin  = 9 * time.Second // includes recording the login; the default connect_timeout is 10s
)

// Connection attributes that the server shows in performance_schema.session_connect_attrs.
const (
	attributePrefix  = "iapmesh_"
	attributeUser    = attributePrefix + "user"
	attributeRequest = attributePrefix + "request"
)

// open relays the server's greeting to the user, and logs in with the account that the user requests.
func (c *connection) open() error {
	ctx, cancel := context.WithTimeout(c.Permit.Context(), loginWithin)
	defer cancel()

	var err error
	c.server, err = greet(ctx, c.Server)
	if err != nil {
		return c.loginFailed(err)
	}
	defer setDeadline(ctx, c.Server)()
	login, err := c.admitInTime(ctx)
	if err != nil {
		return err
	}

	c.session = c.newSession(login)
	login.Attributes = append(slices.DeleteFunc(login.Attributes, func(a mysqlwire.Attribute) bool {
		return strings.HasPrefix(a.Name, attributePrefix)
	}), mysqlwire.Attribute{Name: attributeUser, Value: c.User},
		mysqlwire.Attribute{Name: attributeRequest, Value: c.RequestID})
	login.Capabilities |= c.server.greeting.Capabilities & mysqlwire.WithAttributes
	ok, err := c.session.logIn(ctx, c.server, *login, c.account)
	if err == nil {
		c.session.identity, err = c.server.identify()
	}
	if err != nil {
		return c.loginFailed(err)
	}

	c.LoggedIn(c.account.name, "")
	process := strconv.FormatUint(uint64(c.server.greeting.Connection), 10)
	if err := c.recorder.Event(sqllog.LoggedIn, map[string]string{"process": process}); err != nil {
		return err
	}
	defer setDeadline(ctx, c.Client)()
	return c.user.Send(ok)
}

func (c *connection) newSession(login *mysqlwire.Login) *session {
	secret, name := c.Secret, c.Route.MySQL.Accounts[c.account.name]
	s := &session{connector: connector{c.Upstream, c.TLS, &c.gateway.breaker}, route: c.Route.Name,
		requestID: c.RequestID, subject: c.Subject, account: c.account, loggedIn: time.Now(), dial: c.Dial,
		secret: func() (string, error) { return secret(name) }}
	for _, a := range login.Attributes {
		if a.Name == "_pid" {
			s.program = sqllog.Clip(a.Value, 32)
		}
	}
	return s
}

// admitInTime calls admit, and declines the server's greeting if admit fails or waits too long for the audit
// log.
func (c *connection) admitInTime(ctx context.Context) (*mysqlwire.Login, error) {
	declined := make(chan struct{})
	late := time.AfterFunc(admitWithin, func() {
		defer close(declined)
		c.server.decline()
	})

	login, err := c.admit(ctx)
	if !late.Stop() {
		<-declined
		return nil, cmp.Or(err, error(c.own(mysqlwire.Unknown.With(
			"the login has waited too long for the audit log; try again"))))
	}
	if err != nil {
		c.server.decline()
	}
	return login, err
}

// admit reads, authorizes and records the user's login. It ignores the client's password, because the tunnel
// has already authenticated the user.
func (c *connection) admit(ctx context.Context) (*mysqlwire.Login, error) {
	login, err := c.readLogin(ctx)
	if own, ok := errors.AsType[*mysqlwire.Error](err); ok {
		return nil, c.own(own)
	} else if errors.Is(err, mysqlwire.ErrMalformed) {
		return nil, c.own(mysqlwire.BadHandshake.With(err.Error()))
	} else if err != nil {
		return nil, err
	}

	if err := c.Permit.Authorize(policy.Operation{Account: login.User}); err != nil {
		text := c.Refusal(err)
		if _, listed := c.Route.MySQL.Accounts[login.User]; !listed { // mysql defaults to the OS user name
			text += fmt.Sprintf(" The client requested the account %.64q: specify an account with -u.", login.User)
		}
		return nil, told{err, mysqlwire.AccessDenied.With(text)}
	}

	c.account.name = login.User
	if c.account.password, err = c.Secret(c.Route.MySQL.Accounts[login.User]); err != nil {
		return nil, err
	}

	// Record the collation, because it determines the encoding of statements.
	settings := []string{sqllog.Setting("user", login.User), sqllog.Setting("database", login.Database),
		sqllog.Setting("collation", strconv.Itoa(int(login.Collation)))}
	for _, a := range login.Attributes {
		settings = append(settings, sqllog.Setting("client."+a.Name, a.Value))
	}
	events := sqllog.Text(sqllog.Connect, nil, "settings", strings.Join(settings, " "))
	return login, c.recorder.Events(ctx, events...)
}

func (c *connection) readLogin(ctx context.Context) (*mysqlwire.Login, error) {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	defer setDeadline(ctx, c.Client)()

	g := *c.server.greeting
	g.Capabilities, g.Nonce = g.Capabilities&mysqlwire.Understood, mysqlwire.NewNonce()
	if !mysqlwire.Knows(g.Method) {
		g.Method = mysqlwire.NativePassword
	}

	if err := c.user.Send(g.Payload()); err != nil {
		return nil, err
	}

	payload, err := c.user.Receive()
	if err != nil {
		return nil, err
	}
	login, err := mysqlwire.ParseLogin(payload, g.Capabilities)
	if err == nil && isWideCollation(login.Collation) {
		return nil, mysqlwire.BadHandshake.With("the database takes no statements in UCS-2, UTF-16 or UTF-32: " +
			"set the program's character set to utf8mb4")
	}
	return login, err
}

// isWideCollation reports whether a collation belongs to ucs2, utf16, utf16le or utf32. A server aborts the
// handshake for these.
func isWideCollation(id byte) bool {
	return slices.Contains([]byte{35, 54, 55, 56, 60, 61, 62, 90}, id) || 101 <= id && id <= 124 ||
		128 <= id && id <= 151 || 159 <= id && id <= 183
}

// loginFailed reports a failed login unless the user caused it, and returns the error to show to the user.
func (c *connection) loginFailed(err error) error {
	refused, _ := errors.AsType[*mysqlwire.Error](err)
	// Not wrapped, so that it is not mistaken for a normal close.
	text := sqllog.Clip(err.Error(), sqllog.MaxDetail)
	account := c.account.name
	if all := c.Route.Accounts(); c.server.greeting == nil && len(all) > 0 {
		// The server refused this host before its greeting. That affects every account, so report the first.
		account = all[0]
	}
	if account != "" && !isAboutDatabase(refused) {
		c.LoginFailed(account, "", riskOf(refused))
	}

	switch {
	// Replace the server's message, which would suggest that the user's own password is wrong.
	case riskOf(refused) != probe.Harmless, isExpired(refused):
		return told{errors.New("the database refused the login: " + text),
			refused.With(c.Refusal(gateway.ErrSetup))}
	case refused != nil:
		return told{errors.New("the database refused the login: " + text), refused}
	case gateway.IsTLSFault(err), errors.Is(err, errMethod):
		return fmt.Errorf("%w: %s", gateway.ErrSetup, text)
	}
	return errors.New("log in to the database: " + text)
}

// isAboutDatabase reports whether the server accepted the password but refused the database that the user
// requested. e may be nil.
func isAboutDatabase(e *mysqlwire.Error) bool {
	const noAccess, unknown, badName = 1044, 1049, 1102
	return e != nil && (e.Number == noAccess || e.Number == unknown || e.Number == badName)
}

// isExpired reports whether the account's password has expired. e may be nil.
func isExpired(e *mysqlwire.Error) bool {
	const inSandbox, atLogin = 1820, 1862
	return e != nil && (e.Number == inSandbox || e.Number == atLogin)
}

// riskOf returns the risk of repeating a login that failed with e. e may be nil.
func riskOf(e *mysqlwire.Error) probe.Risk {
	const deniedWithoutPassword = 1698
	if e != nil && (e.Number == mysqlwire.AccessDenied.Number || e.Number == deniedWithoutPassword) {
		return probe.LocksAccount
	}
	return probe.Harmless
}
