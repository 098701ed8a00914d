package mysql_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysql"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// runProbe probes the login at the fake server. It returns nil if the probe succeeds.
func runProbe(t *testing.T, g *mysql.Gateway, f *fakeServer, config *tls.Config) *probe.Failure {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()

	trial := &probe.Trial{Account: "reader", Dial: f.dial, TLS: config,
		Route:     &resource.Route{MySQL: &resource.MySQL{Accounts: map[string]string{"reader": "shop-reader"}}},
		Secret:    func(string) (string, error) { return password, nil },
		SetSecret: func(name string) string { return "set " + name }}
	if config != nil && config.MinVersion == tls.VersionTLS13 {
		trial.Upstream.MinTLS = "1.3"
	}

	err := g.Probe(ctx, trial)
	failed, _ := errors.AsType[*probe.Failure](err)
	if err != nil && failed == nil {
		t.Fatal(err)
	}
	return failed
}

// certificateFor returns a server's TLS configuration for host, and the roots that trust its certificate.
func certificateFor(host string) (*tls.Config, *x509.CertPool) {
	cert := certtest.SelfSigned(&x509.Certificate{DNSNames: []string{host}, NotAfter: time.Now().AddDate(100, 0, 0)})
	roots := x509.NewCertPool()
	roots.AddCert(cert.Certificate)
	return &tls.Config{Certificates: []tls.Certificate{*cert.TLS()}}, roots
}

func TestProbeExplainsLoginFailures(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		server       *fakeServer
		says, advice string
	}{
		{&fakeServer{answer: failure(1820, "You must SET PASSWORD")}, "has expired", "set shop-reader"},
		{&fakeServer{answer: failure(1226, "max_questions")}, "SELECT 1 fails: max_questions", "log"},
		{&fakeServer{refusal: failure(1129, "blocked")}, "refuses connections from the proxy", "flush-hosts"},
		{&fakeServer{refusal: failure(1130, "not allowed")}, "not allowed", "for the proxy's address"},
		{&fakeServer{password: "other"}, "refuses the password", "set shop-reader"},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := runProbe(t, &mysql.Gateway{}, tc.server, nil)
			if f == nil || !strings.Contains(f.Cause, tc.says) || !strings.Contains(f.Remedy, tc.advice) {
				t.Errorf("probe failure = %+v, want cause %q and remedy %q", f, tc.says, tc.advice)
			}
		})
	}
}

func TestProbeSendsPlaceholderLoginToUnverifiedServer(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		server, roots := certificateFor("db")
		cache, refuses := tls.NewLRUClientSessionCache(1), errors.New("refused")
		for name, config := range map[string]*tls.Config{
			"trusted":      {ServerName: "db", RootCAs: roots, ClientSessionCache: cache},
			"another name": {ServerName: "other", RootCAs: roots, ClientSessionCache: cache},
			"another CA":   {ServerName: "db", RootCAs: x509.NewCertPool(), ClientSessionCache: cache},
			"no name":      {RootCAs: roots},
			"an own check": {InsecureSkipVerify: true,
				VerifyConnection: func(tls.ConnectionState) error { return refuses }},
		} {
			g, f := &mysql.Gateway{}, &fakeServer{tls: server}
			want := []string{"denied iapmesh-declined with 0 bytes"}
			if name == "trusted" {
				want = []string{"login reader", "SELECT 1"}
			}

			for range 2 { // the second probe may resume a TLS session
				failed := runProbe(t, g, f, config)
				if (failed == nil) != (name == "trusted") || failed != nil && failed.Risk != probe.AbortsLogin {
					t.Errorf("%s: probe failure = %+v, want none if trusted, and otherwise the risk AbortsLogin", name, failed)
				}
			}
			if got := f.seen(""); !slices.Equal(got, slices.Repeat(want, 2)) {
				t.Errorf("%s: the server received %q, want %q twice", name, got, want)
			}
		}
	})
}

func TestAbortedHandshakesStayBelowMaxConnectErrors(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		server, roots := certificateFor("db")
		server.MaxVersion = tls.VersionTLS12
		g, f := &mysql.Gateway{}, &fakeServer{tls: server}
		config := &tls.Config{ServerName: "db", RootCAs: roots, MinVersion: tls.VersionTLS13}

		// Probe every 10 s at first, and then less and less often for a year.
		var last *probe.Failure
		for began := time.Now(); time.Since(began) < 365*24*time.Hour; {
			last = runProbe(t, g, f, config)
			elapse(10*time.Second + time.Since(began)/20)
		}
		aborted, declined := len(f.seen("aborted")), len(f.seen("denied iapmesh-declined"))
		if aborted < 20 || aborted > 80 || declined < 100 || !strings.Contains(last.Cause, "protocol version") {
			t.Errorf("%d aborted handshakes, %d declined logins, last failure %+v; want 20 to 80, at least 100, and a protocol version error",
				aborted, declined, last)
		}

		config.MinVersion = tls.VersionTLS12
		if failed := runProbe(t, g, f, config); failed != nil {
			t.Errorf("probe after fixing the TLS version = %+v, want success", failed)
		}
	})
}

func TestBurstOfAbortedLoginsBrieflyPausesNewLogins(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := &mysql.Gateway{}
		var pool []*proxiedConn
		for range 50 {
			l := newProxiedConn(t, func(l *proxiedConn) { l.gateway = g })
			l.server.sends(greeting(mysqlwire.NativePassword))
			l.user.sends(login("reader", classic))
			pool = append(pool, l)
		}
		for _, l := range pool {
			l.server.conn.Close()
			<-l.served
		}

		if runProbe(t, g, &fakeServer{}, nil) == nil {
			t.Error("the probe succeeded right after the failed logins, want a pause")
		}
		elapse(11 * time.Second)
		if failed := runProbe(t, g, &fakeServer{}, nil); failed != nil {
			t.Errorf("probe after the pause = %+v, want success", failed)
		}
	})
}

func TestIdentityQueryClearsItsSQLWarning(t *testing.T) {
	t.Parallel()
	for capabilities, warning := range map[mysqlwire.Capabilities]string{
		classic:              "\xfe\x01\x00\x02\x00",
		mysqlwire.Understood: "\xfe\x00\x00\x02\x00\x01\x00",
	} {
		synctest.Test(t, func(t *testing.T) {
			a, _ := twoServers()
			l := newProxiedConn(t, func(l *proxiedConn) { l.stream.Dial = a.dial })
			l.authenticates(capabilities)
			l.server.received()

			row := identityRow(capabilities == classic, "4711", "a", clientPort)
			last := len(row) - len(packets(0, eof))
			l.server.sends(row[:last] + packets(row[last+3], warning))
			if got := l.server.received(); got != query("SELECT 1") {
				t.Fatalf("after a warning, the database received %q, want SELECT 1 to clear it", got)
			}

			l.server.sends(packets(1, ok))
			l.user.sends(query("UPDATE"))
			l.end(errors.New("revoked"))
			<-l.served
			wantKills(t, a, "KILL 4711")
		})
	}
}

func TestInitConnectFailureIsShownToUser(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := newProxiedConn(t)
		l.authenticates(classic)
		l.server.sends(packets(1, failure(1184, "init_connect command failed")))
		l.server.conn.Close()
		l.wantFinalError(1184, "init_connect")
	})
}

// watchLogins returns an option that sends to asked every login that the monitor is asked to probe.
func watchLogins(asked chan probe.Login) func(*proxiedConn) {
	return func(l *proxiedConn) {
		l.stream.Logins = probe.NewMonitor(probe.Config{Now: time.Now, Changed: func() bool { return false },
			Find: func(login probe.Login) *probe.Target {
				asked <- login
				return nil
			}})
		go l.stream.Logins.Run(l.t.Context())
	}
}

func TestRefusedHostIsReported(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		asked := make(chan probe.Login, 10)
		l := newProxiedConn(t, watchLogins(asked))
		l.server.sends(packets(0, failure(1130, "Host is not allowed")))
		l.wantFinalError(1130, "Host is not allowed")
		if len(asked) == 0 || (<-asked).Account != "reader" {
			t.Error("the monitor was not asked to probe the account reader after the refusal")
		}
	})
}

func TestExpiredPasswordDoesNotLetUserSetNewOne(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		asked := make(chan probe.Login, 10)
		l := newProxiedConn(t, watchLogins(asked))
		l.authenticates(classic)
		l.user.sends(query("SET PASSWORD = PASSWORD('mine')"))
		l.server.sends(packets(1, failure(1064, "syntax error")))
		l.server.sends(packets(1, failure(1820, "You must SET PASSWORD")))

		l.wantFinalError(1820, "the mesh cannot log in")
		if got := l.server.received(); strings.Contains(got, "mine") || len(asked) == 0 {
			t.Errorf("the database received %q and %d probes were requested, want no SET PASSWORD and at least one probe",
				got, len(asked))
		}
	})
}

func TestSlowAuditLogDeclinesTheLogin(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := newProxiedConn(t)
		l.budgetWait.Store(int64(30 * time.Second))
		l.server.sends(greeting(mysqlwire.NativePassword))
		l.user.sends(login("reader", classic))

		elapse(9500 * time.Millisecond)
		if got := parseLogin(t, l.server.received()); got.User != "iapmesh-declined" {
			t.Errorf("the database received the login %+v, want iapmesh-declined", got)
		}
		l.wantFinalError(1105, "waited too long")
	})
}
