package postgres_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/postgres"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
)

// database is a fake PostgreSQL server that accepts logins and records what it receives.
type database struct {
	only   string   // the only database that pg_hba.conf allows; empty allows all
	salts  []string // the SCRAM salt for each connection; without any, the server asks for a cleartext password
	answer string   // the response to the password
	result string   // the response to a query

	got []string
}

func (d *database) serve(conn net.Conn) {
	defer conn.Close()
	b := pgproto3.NewBackend(conn, conn)
	say := func(text string) { _, _ = io.WriteString(conn, text) }

	first, _ := b.ReceiveStartupMessage()
	start, ok := first.(*pgproto3.StartupMessage)
	if !ok {
		say("N")
		return
	}

	name := start.Parameters["database"]
	d.got = append(d.got, name)
	if d.only != "" && d.only != name {
		say(failure("28000", "no pg_hba.conf entry"))
		return
	}

	if len(d.salts) == 0 {
		say(msg('R', u32(3)))
	} else {
		say(msg('R', u32(10)+"SCRAM-SHA-256\x00\x00"))
		_ = b.SetAuthType(pgproto3.AuthTypeSASL)
		m, _ := b.Receive()
		_, nonce, _ := strings.Cut(string(m.(*pgproto3.SASLInitialResponse).Data), ",r=")
		say(msg('R', u32(11)+"r="+nonce+"x,s="+challenge(d.salts[0])))
		d.salts = d.salts[1:]
		_ = b.SetAuthType(pgproto3.AuthTypeSASLContinue)
	}

	if _, err := b.Receive(); err != nil {
		return
	}
	d.got = append(d.got, "PASSWORD")
	say(d.answer)

	for {
		m, err := b.Receive()
		if err != nil {
			return
		}
		d.got = append(d.got, strings.TrimPrefix(fmt.Sprintf("%T", m), "*pgproto3."))
		if _, isQuery := m.(*pgproto3.Query); isQuery {
			say(cmp.Or(d.result, row+complete("SELECT 1")+ready))
		}
	}
}

func challenge(salt string) string { return base64.StdEncoding.EncodeToString([]byte(salt)) + ",i=1" }

func TestProbeClassifiesLoginFailures(t *testing.T) {
	t.Parallel()
	works, wrong := loggedIn+ready, failure("28P01", "password authentication failed")
	paused := probe.Hints{Refused: []string{challenge("old")}}
	const refusedPassword = "locks: it refuses the password of the role reader, from the secret its-secret"
	for name, c := range map[string]struct {
		db        database
		hints     probe.Hints
		listed    []string // postgres.databases
		tls       *tls.Config
		want, got string
	}{
		"it works": {db: database{answer: works}, want: "OK", got: "postgres PASSWORD Query Terminate"},
		"the statement fails": {db: database{answer: works, result: failure("53200", "out of memory")},
			want: "harmless: the role reader can log in, but SELECT 1 fails", got: "postgres PASSWORD Query Terminate"},
		"a pooler lacks the database": {db: database{answer: works, result: failure("08P01", "no such database")},
			want: "unproved", got: "postgres PASSWORD Query Terminate"},
		"no database": {db: database{answer: loggedIn + failure("3D000", "")}, want: "OK", got: "postgres PASSWORD"},
		"a wrong password": {db: database{answer: wrong}, hints: probe.Hints{Failed: "of a user"},
			want: refusedPassword, got: "postgres PASSWORD"},
		// The pooler's error messages are taken from PgBouncer 1.18.
		"a pooler refuses the password": {db: database{answer: failure("08P01", "password authentication failed")},
			want: refusedPassword, got: "postgres PASSWORD"},
		"an unfamiliar error": {db: database{answer: failure("XX000", "no")}, want: refusedPassword, got: "postgres PASSWORD"},
		"a mistyped database at a pooler": {db: database{answer: failure("08P01", "no such database: shoq")},
			hints: probe.Hints{Failed: "shoq"}, want: "unproved", got: "postgres PASSWORD reader PASSWORD shoq PASSWORD"},
		"a pooler has lost the database": {db: database{answer: failure("08P01", "no such database: reader")},
			hints: probe.Hints{Worked: "reader"}, want: "harmless: it admits", got: "reader PASSWORD postgres PASSWORD"},
		"a pooler's server is down": {db: database{answer: failure("08P01", "client_login_timeout (server down)")},
			want: "harmless: it refuses the role reader: client_login_timeout", got: "postgres PASSWORD"},
		"a pooler is full": {db: database{answer: failure("08P01", "no more connections allowed (max_client_conn)")},
			want: "harmless: it refuses the role reader: no more", got: "postgres PASSWORD"},
		"too many clients": {db: database{answer: failure("53300", "too many clients")},
			want: "harmless: it refuses the role reader: too many", got: "postgres PASSWORD"},
		"no right to log in": {db: database{answer: loggedIn + failure("28000", "not permitted")},
			want: "harmless: it refuses the role reader: not permitted", got: "postgres PASSWORD"},
		"no TLS":              {tls: &tls.Config{ServerName: "db"}, want: "harmless: TLS fails: it does not offer TLS"},
		"an unknown database": {db: database{only: "orders"}, want: "unproved", got: "postgres reader"},
		"a user is refused, too": {db: database{only: "none"}, hints: probe.Hints{Failed: "of a user"},
			want: "harmless: it admits the role reader to none", got: "postgres reader of a user"},
		"the database of a user": {db: database{only: "orders", answer: wrong}, hints: probe.Hints{Failed: "orders"},
			want: refusedPassword, got: "postgres reader orders PASSWORD"},
		"a database that has worked": {db: database{only: "none"}, hints: probe.Hints{Worked: "orders"},
			want: "harmless: it admits the role reader to none", got: "orders postgres reader"},
		"a listed database": {db: database{only: "sales", answer: works}, listed: []string{"orders", "sales"},
			hints: probe.Hints{Worked: "removed"}, want: "OK", got: "orders sales PASSWORD Query Terminate"},
		"no listed database is admitted": {db: database{only: "postgres"}, listed: []string{"orders"},
			hints: probe.Hints{Worked: "removed", Failed: "hr"}, want: "harmless: it admits the role reader to none", got: "orders"},
		"a mistyped listed database": {db: database{answer: loggedIn + failure("3D000", "")}, listed: []string{"ordres"},
			want: "harmless: it admits the role reader to none", got: "ordres PASSWORD"},
		"a pooler lacks the listed database": {db: database{answer: works, result: failure("08P01", "no such database")},
			listed: []string{"orders"}, want: "harmless: it admits the role reader to none", got: "orders PASSWORD Query Terminate"},
		"the same salt": {db: database{salts: []string{"old"}}, hints: paused, want: "unchanged", got: "postgres"},
		"a new salt": {db: database{salts: []string{"new", "new"}, answer: wrong}, hints: paused,
			want: "with " + challenge("new") + " " + refusedPassword, got: "postgres postgres PASSWORD"},
		"a salt each time": {db: database{salts: []string{"a", "b"}}, hints: paused, want: "unchanged",
			got: "postgres postgres"},
		"no salt any more": {hints: paused, want: "unchanged", got: "postgres"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var serving sync.WaitGroup
			err := postgres.Probe(t.Context(), &probe.Trial{Account: "reader", Hints: c.hints, TLS: c.tls,
				Route: &resource.Route{Postgres: &resource.Postgres{Accounts: map[string]string{"reader": "its-secret"},
					Databases: c.listed}},
				Secret:    func(string) (string, error) { return "swordfish", nil },
				SetSecret: phrase.SetSecret,
				Dial: func(context.Context) (net.Conn, error) {
					serving.Wait()
					near, far := net.Pipe()
					serving.Go(func() { c.db.serve(far) })
					return near, nil
				}})
			serving.Wait()
			if got := strings.Join(c.db.got, " "); !strings.HasPrefix(verdict(err), c.want) || got != c.got {
				t.Errorf("probe result = %s and the database received %q, want %s and %q", verdict(err), got, c.want, c.got)
			}

			f, failed := errors.AsType[*probe.Failure](err)
			if failed && c.want == refusedPassword && !strings.Contains(f.Remedy, "VALID UNTIL") {
				t.Errorf("remedy = %s, want it to mention VALID UNTIL", f.Remedy)
			}
		})
	}
}

func verdict(err error) string {
	f, failed := errors.AsType[*probe.Failure](err)
	switch {
	case err == nil:
		return "OK"
	case errors.Is(err, probe.ErrUnchanged):
		return "unchanged"
	case errors.As(err, new(*probe.Unproved)):
		return "unproved"
	case !failed:
		return err.Error()
	case f.Risk == probe.Harmless:
		return "harmless: " + f.Cause
	case f.Challenge != "":
		return "with " + f.Challenge + " locks: " + f.Cause
	}
	return "locks: " + f.Cause
}

func TestFailedLoginIsProbedUnlessUserCausedIt(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		answer, code, reads string
		probed              bool
	}{
		"a wrong password": {failure("28P01", "authentication failed"), "28P01", gateway.ErrSetup.Error(), true},
		"a wrong database": {loggedIn + msg('E', "SFATAL\x00C3D000\x00Mno such database\x00\x00"), "3D000", "no such database", false},
	} {
		run(t, name, func(h *harness) {
			asked := make(chan probe.Login, 10)
			h.stream.Logins = probe.NewMonitor(probe.Config{Now: time.Now, Changed: func() bool { return false },
				Find: func(l probe.Login) *probe.Target {
					asked <- l
					return nil
				}})
			go h.stream.Logins.Run(h.t.Context())

			h.serve().user.sends(startup(0, "user", "reader"))
			h.db.sends(msg('R', u32(3)))
			h.db.sends(c.answer)
			h.wantFatalError(c.code, c.reads)

			elapse(time.Minute)
			if (len(asked) > 0) != c.probed || c.probed && (<-asked).Account != "reader" {
				h.t.Errorf("probes requested = %d, want a probe of the account reader: %t", len(asked), c.probed)
			}
		})
	}
}
