package postgres

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/policy"
)

const maxGreeting = 256 << 10

// open handles the user's startup messages. Unless they are a cancel request, it logs in to the database and
// sets c.server.
func (c *connection) open() error {
	ctx, stop := context.WithTimeout(c.Permit.Context(), loginWithin)
	defer stop()
	_ = c.Client.SetDeadline(time.Now().Add(loginWithin))
	defer context.AfterFunc(ctx, func() { _ = c.Client.SetReadDeadline(time.Now()) })()

	for asked := 0; ; asked++ {
		code, f, err := c.requests.in.first()
		if err != nil {
			return err
		}
		switch {
		case (code == pgwire.TLSRequest || code == pgwire.GSSRequest) && f.ended() && asked < 2:
			if _, err := c.Client.Write([]byte{'N'}); err != nil { // decline, since the tunnel is already encrypted
				return err
			}
		case code == pgwire.CancelRequest && len(f.rest) > 4 && len(f.rest) <= MaxCancelKey:
			return c.serveCancel(ctx, f.rest)
		case code>>16 == 3:
			return c.start(ctx, code, f)
		default:
			return &refusal{pgwire.NotSupported, fmt.Sprintf("protocol %d.%d is not supported; use 3.0 or 3.2",
				code>>16, code&0xffff)}
		}
	}
}

// readSettings parses a StartupMessage. It returns protocol extension options separately; none are supported.
func readSettings(f *fields) (settings map[string]string, options []string, err error) {
	settings = map[string]string{}
	for name := f.text(); name != ""; name = f.text() {
		if value := f.text(); strings.HasPrefix(name, "_pq_.") {
			options = append(options, name)
		} else {
			settings[name] = value
		}
	}
	if !f.ended() {
		return nil, nil, &refusal{pgwire.ProtocolViolation, "the startup message is malformed"}
	}
	if value, ok := settings["replication"]; ok && !slices.Contains([]string{"0", "false", "off", "no"}, value) {
		return nil, nil, &refusal{pgwire.NotSupported, "replication is not possible through this route"}
	}
	return settings, options, nil
}

// start handles a StartupMessage. It builds a new message for the database, so that the database cannot parse
// a different role or database than we authorized.
func (c *connection) start(ctx context.Context, asked uint32, f *fields) error {
	settings, options, err := readSettings(f)
	if err != nil {
		return err
	}

	role := settings["user"]
	database := cmp.Or(settings["database"], role) // the default of PostgreSQL and of poolers
	if err := c.Permit.Authorize(policy.Operation{Account: role, Database: database}); err != nil {
		return clientError{err, pgwire.Fatal(pgwire.NotAuthorized, c.Refusal(err))}
	}

	password, err := c.Secret(c.Route.Postgres.Accounts[role])
	if err != nil {
		return err
	}

	// Record the settings before logging in, because they change what statements mean and a login can fire a
	// trigger.
	var text []string
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		text = append(text, sqllog.Setting(name, settings[name]))
	}
	events := sqllog.Text(sqllog.Connect, nil, "settings", strings.Join(text, " "))
	if err := c.recorder.Events(ctx, events...); err != nil {
		return err
	}

	g := &greeting{version: pgwire.Protocol30, auth: &authentication{}}
	if asked >= pgwire.Protocol32 {
		g.version = pgwire.Protocol32
	}
	server, err := c.login(ctx, settings, password, g)
	database = database[:min(len(database), maxName)]
	if err != nil {
		return c.loginFailed(err, role, database, g)
	}

	c.LoggedIn(role, database)
	if err := c.recorder.Event(sqllog.LoggedIn, processOf(g.key)); err != nil {
		return err
	}

	var b []byte
	if g.version != asked || len(options) > 0 {
		body := binary.BigEndian.AppendUint32(nil, g.version)
		body = binary.BigEndian.AppendUint32(body, uint32(len(options)))
		for _, name := range options {
			body = append(append(body, name...), 0)
		}
		b = pgwire.Append(b, 'v', body)
	}
	b = pgwire.Append(b, 'R', make([]byte, 4)) // AuthenticationOk

	c.key = g.key
	c.queue.pooled = c.gateway.isPooler(c.Upstream.URL, c.key)
	// Register the cancel key before the user receives it.
	c.gateway.open.Store(cancelKey{c.Route.Name, string(c.key)}, c)

	if _, err := c.Client.Write(append(b, g.kept...)); err != nil {
		return err
	}
	c.server = server
	return errors.Join(c.Client.SetDeadline(time.Time{}), server.SetDeadline(time.Time{}))
}

// baseConnString overrides the settings that pgconn would otherwise read from the node's environment and
// files.
const baseConnString = "host=127.0.0.1 port=5432 user=- password=- passfile='' sslmode=disable " +
	"sslrootcert='' sslcert='' sslkey='' sslcertmode=allow sslnegotiation=postgres connect_timeout=0 " +
	"target_session_attrs=any channel_binding=prefer require_auth='' min_protocol_version=3.0 " +
	"max_protocol_version="

func (c *connection) login(
	ctx context.Context, settings map[string]string, password string, g *greeting,
) (net.Conn, error) {
	application := strings.TrimSpace(c.User + " " + settings["application_name"])
	settings["application_name"] = application[:min(len(application), maxName)]
	ahead := readAhead{c.Server, bufio.NewReaderSize(c.Server, 2*bufferSize)}
	server, err := startTLS(ctx, ahead, c.TLS)
	if err != nil {
		return nil, err
	}
	return server, g.logIn(ctx, server, settings, password, func(r io.Reader) reader {
		c.answers = answers{ahead: ahead, out: bufio.NewWriterSize(c.Client, bufferSize), queue: c.queue}
		c.answers.in = newReader(serverReader{r, &c.answers}, c.answers.idle)
		return c.answers.in
	})
}

// loginFailed reports a failed login unless the user caused it, and returns the error to show to the user.
func (c *connection) loginFailed(err error, role, database string, g *greeting) error {
	refused, _ := errors.AsType[*pgconn.PgError](err)
	if refused == nil || !g.auth.accepted || !isAboutDatabase(refused, g.auth) {
		c.LoginFailed(role, database, g.auth.risk(refused))
	}
	if refused != nil {
		err = fmt.Errorf("the database refused the login: %s", sqllog.Clip(refused.Error(), sqllog.MaxDetail))
		if g.auth.risk(refused) != probe.Harmless { // the server's message would blame the user's password
			return clientError{err, pgwire.Fatal(refused.Code, c.Refusal(gateway.ErrSetup))}
		}
		return clientError{err, g.last}
	}
	// Not wrapped, so it cannot be mistaken for a normal close.
	text := sqllog.Clip(err.Error(), sqllog.MaxDetail)
	if gateway.IsTLSFault(err) {
		return fmt.Errorf("%w: %s", gateway.ErrSetup, text)
	}
	return errors.New("log in to the database: " + text)
}

// logIn sends the StartupMessage and reads until the login completes, using the reader that open returns.
func (g *greeting) logIn(
	ctx context.Context, server net.Conn, settings map[string]string, password string,
	open func(io.Reader) reader,
) error {
	cfg, err := pgconn.ParseConfig(fmt.Sprint(baseConnString, "3.", g.version&0xffff))
	if err != nil {
		return err
	}

	cfg.User, cfg.Password = settings["user"], password
	cfg.Database, cfg.RuntimeParams = settings["database"], settings
	cfg.DialFunc = func(context.Context, string, string) (net.Conn, error) { return server, nil }
	cfg.BuildFrontend = func(r io.Reader, w io.Writer) *pgproto3.Frontend {
		g.in = open(r)
		return pgproto3.NewFrontend(g, w)
	}

	conn, err := pgconn.ConnectConfig(ctx, cfg)
	if err == nil {
		_, err = conn.Hijack()
	}
	return err
}

// greeting feeds pgconn one message at a time, so that pgconn does not read past the login. It keeps the
// messages that are later forwarded to the user, which excludes the authentication exchange.
type greeting struct {
	in      reader
	version uint32 // protocol version
	auth    *authentication
	kept    []byte
	key     []byte
	last    []byte // the most recent message
	rest    []byte // the unread part of last
}

func (g *greeting) Read(p []byte) (int, error) {
	for len(g.rest) == 0 {
		kind, size, err := g.in.next()
		if err == nil && int64(len(g.kept))+size > maxGreeting {
			err = errors.New("the answer is too long")
		}
		if err == nil {
			g.last, err = g.in.readMessage(size)
		}
		if err != nil {
			return 0, err
		}

		switch body := g.last[pgwire.HeaderSize:]; kind {
		case 'v': // NegotiateProtocolVersion: fall back to 3.0, the only version below 3.2
			g.version = pgwire.Protocol30
			continue
		case 'R':
			if err := g.auth.read(body); err != nil {
				return 0, err
			}
		case 'K':
			g.key = body
			fallthrough
		case 'S', 'N', 'Z':
			g.kept = append(g.kept, g.last...)
		}
		g.rest = g.last
	}

	n := copy(p, g.rest)
	g.rest = g.rest[n:]
	return n, nil
}

// startTLS negotiates TLS on a new database connection, unless the route is configured for plaintext.
func startTLS(ctx context.Context, conn net.Conn, config *tls.Config) (net.Conn, error) {
	deadline, _ := ctx.Deadline()
	if err := conn.SetDeadline(deadline); err != nil || config == nil {
		return conn, err
	}
	if _, err := conn.Write(pgwire.First(pgwire.TLSRequest, nil)); err != nil {
		return nil, err
	}
	var answer [1]byte // read only one byte, since the rest must go through TLS (CVE-2021-23222)
	if _, err := io.ReadFull(conn, answer[:]); err != nil {
		return nil, err
	}
	if answer[0] != 'S' {
		return nil, gateway.ErrNoTLS
	}
	secured := tls.Client(conn, config)
	return secured, secured.HandshakeContext(ctx)
}
